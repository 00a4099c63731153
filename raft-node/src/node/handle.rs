//! The handle through which async code uses the member's Raft thread, state and peers.

use std::{
    collections::BTreeMap,
    future::Future,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use api::{
    client_limits::Limit,
    member::{Identity, Limits, Role},
};
use host::data_dir::Held;
use kv::Principal;
use proto::{
    Error,
    node::{Command, Member, RunningMember},
};
use replica::{Answer, Input, MemberId, Time};
use slog::Logger;
use tokio::{
    sync::SetOnce,
    time::{Instant, sleep, timeout_at},
};

use super::{
    blocking::BlockingPool,
    others::{Peer, fan_out},
};
use crate::{
    driver::{Outcome, Published, RaftInbox, View, Waiter},
    ending::End,
    inbox::{
        Bounded,
        Priority::{Urgent, Weight},
        Wake,
    },
    limits,
    peer::{Credentials, PeerNet},
};

/// Interval between checks whether the Raft loop has run.
const REPORT_POLL_EVERY: Duration = Duration::from_millis(5);

/// A handle to the running member. It holds no state of any single task or request handler.
pub struct Node {
    pub identity: Identity,
    pub limits: Limits,
    pub inbox: Arc<RaftInbox>,
    /// The origin of the replica's clock.
    pub clock: std::time::Instant,
    pub published: Arc<Published>,
    /// Set once this member's name and client URLs are in the replicated member list. As in etcd, reads wait until
    /// then.
    pub introduced: SetOnce<()>,
    pub peers: Arc<PeerNet>,
    pub credentials: Credentials,
    pub pool: BlockingPool,
    pub logger: Logger,
}

impl Node {
    /// Converts a deadline to the replica's clock.
    pub fn time(&self, deadline: Instant) -> Time {
        deadline.into_std().saturating_duration_since(self.clock)
    }

    async fn request(
        &self,
        deadline: Instant,
        input: impl FnOnce(Waiter, Time) -> Input<Waiter>,
    ) -> Result<Outcome, Error> {
        if self.published.ending.loss().is_some() {
            return Err(Error::NoLeader);
        }
        // Accept requests even while stopping. The client may have sent this request before it saw the connection
        // close, and an error would leave it unsure whether the write was applied. This cannot delay shutdown
        // indefinitely: streams are closed, new connections are refused, and the drain timeout limits the remaining
        // requests.
        let (reply, outcome) = Waiter::new();
        let input = input(reply, self.time(deadline));
        // Do not wake the Raft thread yet. This runtime wakes it before parking, so a batch of requests costs one
        // wakeup.
        let wake = match input {
            Input::Propose { .. } => Wake::Batched(Weight(1)),
            Input::Read { .. } | Input::LeaseRenew { .. } => Wake::Batched(Urgent),
            _ => Wake::Inline(Urgent),
        };
        let pushed = self.inbox.push(input, Bounded, wake);
        pushed.map_err(|_| Limit::RAFT.refuse())?;
        // No timer is needed: the replica fails the request at its deadline.
        outcome.await.map_err(|_| Error::Stopped)
    }

    pub async fn query(
        &self,
        deadline: Instant,
        input: impl FnOnce(Waiter, Time) -> Input<Waiter>,
    ) -> Result<Answer, Error> {
        match self.request(deadline, input).await? {
            Outcome::Answered(Answer::Failed(error)) => Err(error),
            Outcome::Answered(answer) => Ok(answer),
            Outcome::Written(_) => unreachable!("a query is never applied"),
        }
    }

    pub async fn write(&self, command: Command, deadline: Instant) -> Result<kv::Response, Error> {
        let propose = |waiter, deadline| Input::Propose {
            command,
            waiter,
            deadline,
        };
        self.request(deadline, propose).await?.written()
    }

    /// Waits until the member list has this member's name and client URLs.
    async fn introduced(&self, deadline: Instant) -> Result<(), Error> {
        if self.introduced.initialized() {
            return Ok(());
        }
        let introduced = timeout_at(deadline, self.introduced.wait()).await;
        introduced.map(drop).map_err(|_| Error::Timeout)
    }

    /// Replicates a command that this member issues itself.
    pub async fn propose_own(&self, mut command: Command) -> Result<kv::Response, Error> {
        (command.user, command.auth_revision) = (Principal::MEMBER.name, Principal::MEMBER.revision);
        let deadline = Instant::now() + self.limits.request_timeout;
        self.write(command, deadline).await
    }

    /// Returns whether this member is paused, and its state is discarded or may be hours older than the leader's.
    pub fn is_left_behind(&self) -> bool {
        let status = self.published.status.load();
        let follows = status.has_leader() && !status.is_leader();
        status.raft.pause.is_some() && (follows || self.latest().membership().members.is_empty())
    }

    /// Returns whether the peer `id` is connected and takes entries. A paused peer counts as down.
    pub fn is_peer_up(&self, id: u64) -> bool {
        let is_paused = self.published.status.load().raft.paused_peers.contains(&MemberId(id));
        !is_paused && self.peers.connected_for(id).is_some()
    }

    /// Returns the latest published view of the state.
    pub fn latest(&self) -> Arc<View> {
        self.published.view.load_full()
    }

    /// Returns a view that includes every write that was committed before the call.
    pub async fn read_index(&self, deadline: Instant) -> Result<Arc<View>, Error> {
        self.query(deadline, |waiter, deadline| Input::Read { waiter, deadline })
            .await?;
        self.introduced(deadline).await?;
        Ok(self.latest())
    }

    /// Runs `read`, which may touch the disk, on the bounded blocking pool. It starts before the future is polled.
    pub fn blocking<T: Send + 'static, F: FnOnce() -> T + Send + 'static>(
        &self,
        read: F,
    ) -> impl Future<Output = Result<T, Error>> + Send + use<T, F> {
        let run = self.pool.try_permit().map(|permit| {
            self.pool.runtime.spawn_blocking(move || {
                let result = read();
                drop(permit);
                result
            })
        });
        async move {
            let run = run.ok_or_else(|| Limit::DISK_READS.refuse())?;
            run.await.map_err(|_| Error::Stopped)
        }
    }

    /// Waits until the member serves clients. Returns `false` if it shuts down first.
    pub async fn wait_until_serving(&self) -> bool {
        let mut serving = self.published.serving.subscribe();
        serving.wait_for(|serving| *serving).await.is_ok()
    }

    pub fn role(&self) -> Role {
        if !self.published.has_no_vote.load(Ordering::Relaxed) {
            return Role::Voter;
        }
        // Confirm the flag against the state machine, because Raft learns of a promotion slightly later.
        Role::of(self.latest().membership(), self.identity.member_id)
    }

    /// Returns what this member holds, for automatic membership and for the recovery from a lost quorum.
    pub fn report(&self) -> RunningMember {
        let (status, view) = (self.published.status.load(), self.latest());
        RunningMember {
            cluster_id: self.identity.cluster_id,
            id: self.identity.member_id,
            table: Some((**self.published.members.borrow()).clone()),
            applied: view.applied().index,
            is_healthy: status.raft.serving && status.has_leader() && !self.is_left_behind(),
            // The status has no lineage until the first iteration of the Raft loop.
            lineage: Some(status.raft.lineage()).filter(|lineage| !lineage.terms.is_empty()),
            is_fenced: status.raft.is_fenced,
            revision: view.revision(),
            ..RunningMember::default()
        }
    }

    /// Returns the history that this member holds, or `None` before the first iteration of the Raft loop.
    pub fn held(&self) -> Option<Held> {
        let report = self.report();
        Some(Held {
            cluster_id: report.cluster_id,
            lineage: report.lineage?,
            revision: report.revision,
            is_diverged: self.published.ending.has(|end| matches!(end, End::Diverged(_))),
        })
    }

    /// Waits briefly for the first iteration of the Raft loop, which a peer's refusal can precede.
    pub async fn until_reported(&self) {
        let deadline = Instant::now() + limits::STOP_DRAIN;
        while self.held().is_none() && Instant::now() < deadline {
            sleep(REPORT_POLL_EVERY).await;
        }
    }

    /// Fetches `path` from the member `id`.
    pub async fn request_from_peer(&self, id: u64, path: String) -> Option<String> {
        let (member, credentials) = (self.latest().membership().member(id)?.clone(), self.credentials.clone());
        let election_timeout = self.limits.election_timeout;
        let request = move || {
            let peer = Peer {
                member: &member,
                credentials: &credentials,
                election_timeout,
            };
            peer.page(&path).ok()
        };
        self.pool.runtime.spawn_blocking(request).await.ok()?
    }

    /// Runs `request` for all peers concurrently, so that a hung peer does not delay the requests to the other peers.
    pub async fn request_from_peers<T: Send + 'static>(
        &self,
        request: impl Fn(&Peer<'_>) -> Result<T, String> + Send + Sync + 'static,
    ) -> BTreeMap<u64, Result<T, String>> {
        let (own, credentials) = (self.identity.member_id, self.credentials.clone());
        let mut others = self.latest().membership().members.clone();
        others.retain(|member| member.id != own);
        let election_timeout = self.limits.election_timeout;
        let to_member = move |member: &Member| {
            request(&Peer {
                member,
                credentials: &credentials,
                election_timeout,
            })
        };
        let collect = move || {
            let responses = fan_out(others, to_member);
            responses.map(|(member, response)| (member.id, response)).collect()
        };
        self.pool.runtime.spawn_blocking(collect).await.unwrap_or_default()
    }
}
