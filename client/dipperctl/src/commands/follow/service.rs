//! Runs `follow` as a service: with metrics, with new connections when a certificate changes, and until a signal stops it.

use std::{fs, time::Duration};

use tokio::time::sleep;

use crate::{
    args::{global::Global, parse::ListenAddress},
    failure::Failure,
    output::print_note,
    support::{
        interrupts::{Interrupts, clean_up_and_exit},
        metrics_server, standby_health,
    },
};

const RELOAD_INTERVAL: Duration = Duration::from_secs(2);

/// Runs `follow` until it fails, and starts it again whenever the TLS files of `clusters` change. Its argument says whether
/// it runs for the first time.
pub async fn run(
    listen_metrics: Option<ListenAddress>,
    clusters: [&Global; 2],
    follow: impl AsyncFn(bool) -> Result<(), Failure>,
) -> Result<(), Failure> {
    let mut interrupts = Interrupts::new()?;
    let repeat = async {
        let mut is_first = true;
        loop {
            let loaded = tls_files(clusters);
            tokio::select! {
                result = Box::pin(follow(is_first)) => return result,
                () = replaced(clusters, loaded) => print_note("The TLS files have changed. Connecting again"),
            }
            is_first = false;
        }
    };
    tokio::select! {
        result = repeat => result,
        failure = metrics_server::serve(listen_metrics, standby_health::routes()) => Err(failure),
        () = interrupts.next() => {
            clean_up_and_exit(None);
            Ok(())
        }
    }
}

fn tls_files(clusters: [&Global; 2]) -> Vec<Option<Vec<u8>>> {
    let paths = clusters.into_iter().flat_map(Global::tls_files);
    paths.map(|path| fs::read(path).ok()).collect()
}

/// Resolves when the files differ from the `loaded` ones, and are usable. A certificate and its key are replaced one by one.
async fn replaced(clusters: [&Global; 2], loaded: Vec<Option<Vec<u8>>>) {
    let mut previous = loaded.clone();
    loop {
        sleep(RELOAD_INTERVAL).await;
        let present = tls_files(clusters);
        if present != loaded && present == previous && clusters.iter().all(|cluster| cluster.client().is_ok()) {
            return;
        }
        previous = present;
    }
}
