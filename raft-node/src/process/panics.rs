//! Aborts the process on a panic, so that no thread keeps serving after another broke an invariant.

use std::sync::Arc;

use host::data_dir::pinned::with_configured_paths;
use kv::engine::FileError;

use super::stopping::mode;
use crate::{
    config::Config,
    ending::{End, Ending, Stop, plan},
};

/// Sets the panic hook. A panic is an [`End`] too, but the member cannot stop in order: it only writes the plan's mark.
pub fn abort_on_panic(config: &Config, ending: &Arc<Ending>) {
    let config = config.clone();
    let ending = Arc::clone(ending);
    let print = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        let message = panic.payload_as_str().unwrap_or_default();
        let readable = with_configured_paths(message);
        let end = ending.decide(match FileError::take_raised() {
            Some(FileError::Damaged(_)) => End::DamagedFile(readable.clone()),
            Some(FileError::Refused(_)) | None => End::Fatal(readable.clone()),
        });
        let plan = plan(&end, mode(&config));
        // The member acknowledges nothing more, so only this thread ends.
        if plan.stop == Stop::OnceCopied {
            return eprintln!("dipper: {}: {readable}", end.reason());
        }
        print(panic);
        if readable != message {
            eprintln!("dipper: {readable}");
        }
        // The backup storage's threads share no state with the member, and turn a panic into an error.
        if archive::is_storage_thread() {
            return;
        }
        if let Some(mark) = plan.mark
            && let Err(error) = config.auto_dir().mark(mark.phase())
        {
            eprintln!("dipper: {error}");
        }
        std::process::abort();
    }));
}
