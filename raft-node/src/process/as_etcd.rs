//! Behaviour that scripts and tools written for etcd depend on: its version line and default data directory when the
//! program is called `etcd`, and its log line for a removed member under any name.

use std::path::Path;

use host::data_dir::holds_member;
use slog::{Logger, warn};

use crate::config::{Config, Parsed};

/// Adapts the parsed command line if this program was called `etcd`.
pub fn adapt(mut parsed: Parsed) -> Parsed {
    let program = std::env::args_os().next().unwrap_or_default();
    if Path::new(&program).file_name().is_none_or(|name| name != "etcd") {
        return parsed;
    }
    match &mut parsed {
        Parsed::Version(text) => {
            let (etcd, dipper) = (proto::ETCD_VERSION, env!("CARGO_PKG_VERSION"));
            *text = format!("etcd Version: {etcd}\ndipper Version: {dipper}\n");
        }
        Parsed::Run { config, .. } | Parsed::Check { config, .. } => use_etcds_default_directory(config),
        Parsed::Help(_) | Parsed::CheckWith { .. } => {}
    }
    parsed
}

/// Defaults the data directory to `NAME.etcd`. Otherwise the member would overlook etcd's data there and start empty. A
/// member that already has data in `NAME.dipper` keeps it.
fn use_etcds_default_directory(config: &mut Config) {
    let flag = config.flags.get("data-dir").map(Path::new);
    // The default is a pattern, so only a value that was given equals the resulting path.
    if flag != Some(&config.data_dir) && !holds_member(&config.data_dir) {
        config.data_dir = format!("{}.etcd", config.name).into();
    }
}

/// Logs etcd's line for a removed member. Start scripts wait for it, and then add the member again.
pub fn log_removed(logger: &Logger) {
    warn!(logger, "server error"; "error" => "the member has been permanently removed from the cluster");
}
