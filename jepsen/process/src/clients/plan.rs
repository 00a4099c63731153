//! What the clients of a run know about the cluster.

use std::{
    sync::{Arc, atomic::AtomicU32},
    time::Duration,
};

use dipper_client::Client;
use requests::{Clock, Connection};

use super::client::Access;

/// The cluster's properties and the settings for generating load.
#[derive(Clone, Debug)]
pub struct Plan {
    pub clock: Clock,
    pub access: Access,
    pub members: usize,
    pub starts: Vec<Arc<AtomicU32>>,
    pub ids: Vec<u64>,
    pub clients: usize,
    /// Pause between two requests of one client.
    pub pause: Duration,
    pub call_deadline: Duration,
}

impl Plan {
    /// Returns the connection of a `client` that is pinned to `member`.
    pub fn connection(&self, member: usize, client: Client) -> Connection {
        Connection {
            starts: Arc::clone(&self.starts[member]),
            ..Connection::new(member, client)
        }
    }
}
