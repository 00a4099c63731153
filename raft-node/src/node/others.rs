//! Sends HTTP requests to the peer ports of the other members.

use std::{
    sync::{Arc, mpsc},
    thread,
    time::Duration,
};

use proto::node::Member;

use crate::peer::{Credentials, http_get};

/// A peer to send requests to.
pub struct Peer<'a> {
    pub member: &'a Member,
    pub credentials: &'a Credentials,
    pub election_timeout: Duration,
}

impl Peer<'_> {
    /// Fetches `path` from the first peer URL that responds. Blocks, with the peer timeouts.
    pub fn page(&self, path: &str) -> Result<String, String> {
        let mut why = "it has no peer URLs".to_owned();
        for url in &self.member.peer_urls {
            match http_get(url, path, self.credentials, self.election_timeout) {
                Ok(page) => return Ok(page.body),
                Err(error) => why = error,
            }
        }
        Err(why)
    }
}

/// Runs `request` for each target on its own thread, and yields the results as they arrive. If the caller stops
/// iterating, the remaining requests still run to completion.
pub(super) fn fan_out<Target: Clone + Send + 'static, T: Send + 'static>(
    targets: Vec<Target>,
    request: impl Fn(&Target) -> T + Send + Sync + 'static,
) -> mpsc::IntoIter<(Target, T)> {
    // The channel has room for every result, so sending never blocks.
    let (results, received) = mpsc::sync_channel(targets.len());
    let request = Arc::new(request);
    for target in targets {
        let (request, results) = (Arc::clone(&request), results.clone());
        let run = move || {
            let result = request(&target);
            drop(results.send((target, result)));
        };
        // If no thread can be spawned, run the request on this thread. Skipping it would report a live peer as
        // unreachable.
        let thread = thread::Builder::new().name("ask".to_owned());
        if thread.spawn(run.clone()).is_err() {
            run();
        }
    }
    received.into_iter()
}
