//! Handles this member's own removal: leaving the cluster after draining clients, and detecting that it was removed.

use std::{sync::Arc, time::Duration};

use api::{lifecycle::Lifecycle, transport::Traffic};
use arc_swap::ArcSwapOption;
use host::data_dir::Held;
use proto::{
    Error,
    node::{Command, Member, Membership, Reconfigure, command::Op, reconfigure::Change},
};
use replica::auto::may_record_removal;
use slog::{info, warn};
use tokio::{
    sync::watch,
    time::{Instant, sleep, timeout},
};

use super::{Node, auto::Repeated, stopping::fail_readiness};
use crate::{config::Config, ending::End, limits};

/// Interval between a draining member's attempts to remove itself.
const LEAVE_EVERY: Duration = Duration::from_millis(200);
/// Interval between the attempts of a dismissed member that is still serving clients.
const LEAVE_SERVING_EVERY: Duration = Duration::from_secs(1);
/// Interval between checks whether the other clients have disconnected.
const DRAIN_POLL_EVERY: Duration = Duration::from_millis(5);

/// Maximum wait for a member's response to the offer of a delay.
const OFFER_TIMEOUT: Duration = Duration::from_secs(1);
/// The path on the peer port that lets a member delay its removal. The longest delay in milliseconds follows it.
pub(super) const DELAY_PAGE: &str = "/removal-delay/";

/// Whether a dismissed member has left its cluster.
#[derive(Debug)]
pub enum Left {
    /// Its removal is committed. It holds this history.
    Yes(Option<Held>),
    /// The cluster may still need its vote.
    No,
}

/// This member's side of its own removal.
pub struct Removal {
    node: Arc<Node>,
    lifecycle: Arc<Lifecycle>,
    /// Whether membership is automatic.
    is_automatic: bool,
    /// The time until which this member may delay its removal. The member that removes it says so.
    leaves_by: watch::Sender<Option<Instant>>,
}

impl Removal {
    pub fn new(node: Arc<Node>, lifecycle: Arc<Lifecycle>, config: &Config) -> Self {
        Self {
            node,
            lifecycle,
            is_automatic: config.auto.is_some(),
            leaves_by: watch::Sender::new(None),
        }
    }

    fn own<'a>(&self, members: &'a Membership) -> Option<&'a Member> {
        members.member(self.node.identity.member_id)
    }

    /// Resolves `REMOVAL_CONFIRM_TIMEOUT` after this member has applied its own removal. The delay keeps the member
    /// voting: a peer that crashed may have forgotten that the removal is committed, and may need this member's vote.
    /// With automatic membership it never resolves, because a member that has recorded its removal cannot vote again.
    pub async fn grace_elapsed(&self) {
        let mut members = self.node.published.members.subscribe();
        if members.wait_for(|members| self.has_left(members, false)).await.is_err() {
            std::future::pending::<()>().await;
        }
        sleep(limits::REMOVAL_CONFIRM_TIMEOUT).await;
    }

    fn has_left(&self, members: &Membership, is_confirmed: bool) -> bool {
        let id = self.node.identity.member_id;
        may_record_removal(id, members, is_confirmed) || (!self.is_automatic && members.removed.contains(&id))
    }

    /// Lets member `id` delay its removal by up to `delay_max`, and returns the delay that it needs.
    pub(super) async fn offer_removal_delay(&self, id: u64, delay_max: Duration) -> Duration {
        if id == self.node.identity.member_id {
            return self.take_removal_delay(delay_max);
        }
        let request = self
            .node
            .request_from_peer(id, format!("{DELAY_PAGE}{}", delay_max.as_millis()));
        // A member that does not respond leaves without a delay.
        let page = timeout(OFFER_TIMEOUT, request).await.ok().flatten();
        Duration::from_millis(page.and_then(|page| page.parse().ok()).unwrap_or(0)).min(delay_max)
    }

    /// Responds to another member's request for `path`, which starts with [`DELAY_PAGE`].
    pub(super) fn delay_page(&self, path: &str) -> Option<String> {
        let delay_max = Duration::from_millis(path.strip_prefix(DELAY_PAGE)?.parse().ok()?);
        Some(self.take_removal_delay(delay_max).as_millis().to_string())
    }

    fn take_removal_delay(&self, delay_max: Duration) -> Duration {
        let wanted = self.lifecycle.has_load_balancer().then(|| self.lifecycle.delay().get());
        let delay = wanted.unwrap_or_default().min(delay_max);
        self.leaves_by.send_replace(Some(Instant::now() + delay));
        delay
    }

    /// Resolves when this member is marked as draining, its removal can be committed, and its load balancer has noticed.
    ///
    /// A member that starts with that mark has failed to leave before. It removes itself while it serves clients, so that
    /// repeated failures do not keep its client ports closed.
    pub async fn dismissed(&self) {
        let mut members = self.node.published.members.subscribe();
        let is_dismissed = |members: &Arc<Membership>| self.own(members).is_some_and(|own| own.is_dismissed);
        let has_failed = is_dismissed(&members.borrow());
        let mut logged = Repeated::default();
        while members.wait_for(is_dismissed).await.is_ok() {
            let obstacle = match self.obstacle_to_leaving() {
                Some(obstacle) => Some(obstacle.to_owned()),
                None if has_failed => self.propose_own_removal().await.err().map(|error| error.to_string()),
                None => {
                    let leaves_by = self.leaves_by.borrow().unwrap_or_else(Instant::now);
                    return fail_readiness(&self.node, &self.lifecycle, "removal", leaves_by).await;
                }
            };
            if let Some(obstacle) = obstacle.filter(|obstacle| logged.is_due(obstacle)) {
                warn!(self.node.logger, "cannot leave the cluster yet"; "error" => obstacle);
            }
            sleep(LEAVE_SERVING_EVERY).await;
        }
        std::future::pending::<()>().await;
    }

    fn obstacle_to_leaving(&self) -> Option<&'static str> {
        let members = Arc::clone(&self.node.published.members.borrow());
        let others = || {
            members
                .voters()
                .filter(|voter| voter.id != self.node.identity.member_id)
        };
        let connected = others().filter(|voter| self.node.is_peer_up(voter.id));
        if others().count() == 0 {
            Some("it is the last voter")
        } else if !self.node.published.status.load().has_leader() {
            Some("it has no leader")
        } else {
            (connected.count() <= others().count() / 2).then_some("a quorum of the other voters is unreachable")
        }
    }

    /// Proposes this member's removal until it is committed, for up to `LEAVE_MAX`. Then waits up to
    /// `REMOVAL_CONFIRM_TIMEOUT` for a peer to confirm the removal, so that this member can still vote in the meantime.
    pub async fn remove_itself(&self) -> Left {
        let propose = async {
            while let Err(error) = self.propose_own_removal().await {
                warn!(self.node.logger, "cannot leave the cluster yet"; "error" => %error);
                sleep(LEAVE_EVERY).await;
            }
        };
        let ending = &self.node.published.ending;
        if timeout(limits::LEAVE_MAX, propose).await.is_ok() {
            drop(timeout(limits::REMOVAL_CONFIRM_TIMEOUT, ending.wait_for(is_removal)).await);
        }
        if !self.has_left(self.node.latest().membership(), ending.has(is_removal)) {
            return Left::No;
        }
        info!(self.node.logger, "left the cluster");
        Left::Yes(self.node.held())
    }

    /// Removes this draining member on behalf of a client that is connected to it.
    ///
    /// The server cannot finish draining while the client's request is open, so [`Self::remove_itself`] would run too
    /// late.
    pub(super) async fn leave_on_request(&self, traffic: &ArcSwapOption<Traffic>) -> Result<(), Error> {
        // Wait until shutdown begins. By then, this member has transferred leadership.
        self.lifecycle.closed().await;
        // Let the other clients disconnect first, because their requests would fail once this member is removed.
        let has_other_clients = || traffic.load().as_ref().is_some_and(|traffic| traffic.connections() > 1);
        let drained_by = Instant::now() + limits::LEAVE_DRAIN_MAX;
        while has_other_clients() && Instant::now() < drained_by {
            sleep(DRAIN_POLL_EVERY).await;
        }
        self.propose_own_removal().await
    }

    /// Makes one attempt to remove this member. `Ok` means that the removal is committed.
    async fn propose_own_removal(&self) -> Result<(), Error> {
        let own = self.node.identity.member_id;
        if self.node.latest().membership().removed.contains(&own) {
            return Ok(());
        }
        let change = Some(Change::Remove(own));
        let command = Command::from(Op::Reconfigure(Reconfigure { change }));
        tokio::select! {
            // Peers stop replicating to a removed member, so it may never apply its own removal.
            _ = self.node.published.ending.wait_for(is_removal) => Ok(()),
            result = self.node.propose_own(command) => match result {
                Ok(_) | Err(Error::MemberNotFound) => Ok(()),
                Err(error) => Err(error),
            },
        }
    }
}

/// Returns whether `end` proves that this member has left the cluster. A removal is raised only once it is confirmed.
fn is_removal(end: &End) -> bool {
    matches!(end, End::Removed(_))
}
