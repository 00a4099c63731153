//! Detects when the server must close a stream: the member is shutting down, it steers the stream's client away, it
//! no longer trusts the client's CA, or the client requires a leader and the member has been without one for too long. In
//! all cases clients resume on another connection.

use super::{call::Context, table::Rpc};
use crate::member::Member;
use proto::Error;
use std::{future::pending, pin::Pin, sync::Arc, time::Duration};
use tokio::{
    sync::watch,
    time::{Instant, sleep_until},
};

type Signal = Pin<Box<dyn Future<Output = ()> + Send + Sync>>;

/// The server-side conditions that close a stream.
pub struct StreamShutdown {
    /// Resolves on shutdown or eviction, and is `None` afterwards. It is kept between calls of `wait`, which would
    /// otherwise subscribe to both signals again for each message.
    leave: Option<Signal>,
    /// The reason to give for that.
    left: Error,
    /// The current leader's ID. Set only if the client requires a leader.
    leader: Option<watch::Receiver<u64>>,
    leaderless_since: Option<Instant>,
    require_leader_after: Duration,
}

impl StreamShutdown {
    /// Creates the conditions for a newly opened stream of `rpc`.
    pub(crate) fn new<M: Member>(context: &Context<M>, rpc: Rpc, requires_leader: bool) -> Self {
        let member = &context.member;
        let (closed, evicted) = (member.lifecycle().closed(), evicted(context, rpc, requires_leader));
        let leave = async move {
            tokio::select! {
                () = closed => {}
                () = evicted => {}
            }
        };
        Self {
            leave: Some(Box::pin(leave)),
            left: context.library.stream_error(),
            leader: requires_leader.then(|| member.leader()),
            leaderless_since: None,
            require_leader_after: member.limits().require_leader_after,
        }
    }

    /// Waits until the stream must close and returns the reason. This method is cancel safe.
    pub async fn wait(&mut self) -> Error {
        let Some(leave) = &mut self.leave else {
            return self.left.clone();
        };
        let leader = leaderless(&mut self.leader, &mut self.leaderless_since, self.require_leader_after);
        tokio::select! {
            () = leave => {
                self.leave = None;
                self.left.clone()
            }
            () = leader => Error::NoLeader,
        }
    }
}

/// Returns a future that resolves when the connection's steering, or the removal of its CA, ends a stream of `rpc`.
pub(crate) fn evicted<M>(context: &Context<M>, rpc: Rpc, requires_leader: bool) -> Signal {
    // An operator's view of this member's requests has no reason to move.
    let steering = context.steering.as_ref().filter(|_| rpc != Rpc::Top);
    let evicted = steering.map(|steering| steering.stream_ends(context.library, rpc, requires_leader));
    let connection = Arc::clone(&context.connection);
    Box::pin(async move {
        let distrusted = connection.distrusted.wait();
        match evicted {
            Some(evicted) => tokio::select! {
                () = evicted => {}
                &() = distrusted => {}
            },
            None => *distrusted.await,
        }
    })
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
