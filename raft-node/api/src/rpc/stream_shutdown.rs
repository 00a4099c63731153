//! Detects when the server must close a stream: either the member is shutting down, or the client requires a leader and
//! the member has been without a leader for too long. In both cases clients resume on another member.

use crate::member::Member;
use proto::Error;
use std::{future::pending, time::Duration};
use tokio::{
    sync::watch,
    time::{Instant, sleep_until},
};

/// The server-side conditions that close a stream.
pub struct StreamShutdown {
    stopping: watch::Receiver<bool>,
    /// The current leader's ID. Set only if the client requires a leader.
    leader: Option<watch::Receiver<u64>>,
    leaderless_since: Option<Instant>,
    require_leader_after: Duration,
}

impl StreamShutdown {
    /// Creates the conditions for a newly opened stream.
    pub fn new<M: Member>(member: &M, requires_leader: bool) -> Self {
        Self {
            stopping: member.stopping(),
            leader: requires_leader.then(|| member.leader()),
            leaderless_since: None,
            require_leader_after: member.limits().require_leader_after,
        }
    }

    /// Waits until the stream must close and returns the reason. This method is cancel safe.
    pub async fn wait(&mut self) -> Error {
        let leader = leaderless(&mut self.leader, &mut self.leaderless_since, self.require_leader_after);
        tokio::select! {
            // A dropped sender also means that the member has stopped.
            _ = self.stopping.wait_for(|&stopping| stopping) => Error::Stopped,
            () = leader => Error::NoLeader,
        }
    }
}

async fn leaderless(leader: &mut Option<watch::Receiver<u64>>, since: &mut Option<Instant>, after: Duration) {
    let Some(leader) = leader else { return pending().await };
    loop {
        let end = if *leader.borrow_and_update() == 0 {
            Some(*since.get_or_insert_with(Instant::now) + after)
        } else {
            *since = None;
            None
        };
        let expired = async {
            match end {
                Some(end) => sleep_until(end).await,
                None => pending().await,
            }
        };
        tokio::select! {
            () = expired => return,
            changed = leader.changed() => if changed.is_err() { pending::<()>().await },
        }
    }
}
