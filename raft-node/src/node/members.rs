//! Handles this member's own removal: leaving the cluster after draining clients, and detecting that it was removed.

use std::{sync::Arc, time::Duration};

use host::{Cause, FatalError};
use proto::{
    Error,
    node::{Command, Member, Membership, Reconfigure, RunningMember, command::Op, reconfigure::Change},
};
use slog::{info, warn};
use tokio::time::{Instant, sleep, timeout};

use super::Node;
use crate::limits;

/// Interval between a draining member's attempts to remove itself.
const LEAVE_EVERY: Duration = Duration::from_millis(200);
/// Interval between checks whether the other clients have disconnected.
const DRAIN_POLL_EVERY: Duration = Duration::from_millis(5);

/// The reason why a member must exit, other than a stop signal.
#[derive(Debug)]
pub enum ExitReason {
    /// A fatal error occurred.
    Fatal(FatalError),
    /// The member was removed from the cluster. The string describes how the member found out.
    Removed(String),
    /// The member must drain and leave the cluster.
    Dismissed,
    /// The member's state is corrupt. The other members continue without it.
    Corrupt(String),
}

impl ExitReason {
    /// Returns whether the member has found its own data damaged.
    pub fn is_damage(&self) -> bool {
        match self {
            Self::Fatal(fatal) => fatal.cause == Some(Cause::DamagedFile),
            Self::Corrupt(_) => true,
            Self::Removed(_) | Self::Dismissed => false,
        }
    }
}

impl Node {
    /// Returns what this member holds, for automatic membership and for the recovery from a lost quorum.
    pub fn report(&self) -> RunningMember {
        let (status, view) = (self.published.status.load(), self.latest());
        RunningMember {
            cluster_id: self.identity.cluster_id,
            id: self.identity.member_id,
            table: Some((**self.published.members.borrow()).clone()),
            applied: view.applied().index,
            is_healthy: status.raft.serving && status.has_leader(),
            // The status has no lineage until the first iteration of the Raft loop.
            lineage: Some(status.raft.lineage()).filter(|lineage| !lineage.terms.is_empty()),
            is_fenced: status.raft.is_fenced,
            revision: view.revision(),
            ..RunningMember::default()
        }
    }

    fn own<'a>(&self, members: &'a Membership) -> Option<&'a Member> {
        members.member(self.identity.member_id)
    }

    /// Resolves `REMOVAL_CONFIRM_TIMEOUT` after this member has applied its own removal. The delay keeps the member
    /// voting: a peer that crashed may have forgotten that the removal is committed, and may need this member's vote.
    pub async fn removal_grace_elapsed(&self) {
        let mut members = self.published.members.subscribe();
        let is_removed = |members: &Arc<Membership>| members.removed.contains(&self.identity.member_id);
        if members.wait_for(is_removed).await.is_err() {
            std::future::pending::<()>().await;
        }
        sleep(limits::REMOVAL_CONFIRM_TIMEOUT).await;
    }

    /// Resolves when this member is marked as draining and must leave the cluster.
    pub async fn dismissed(&self) {
        let mut members = self.published.members.subscribe();
        let is_dismissed = |members: &Arc<Membership>| self.own(members).is_some_and(|own| own.is_dismissed);
        if members.wait_for(is_dismissed).await.is_err() {
            std::future::pending::<()>().await;
        }
    }

    /// Proposes this member's removal until it is committed. Then waits up to `REMOVAL_CONFIRM_TIMEOUT` for a peer to
    /// confirm the removal, so that this member can still vote in the meantime.
    pub async fn remove_itself(&self) {
        while let Err(error) = self.propose_own_removal().await {
            warn!(self.logger, "cannot leave the cluster yet"; "error" => %error);
            sleep(LEAVE_EVERY).await;
        }
        let mut removed = self.published.removed.subscribe();
        drop(timeout(limits::REMOVAL_CONFIRM_TIMEOUT, removed.wait_for(Option::is_some)).await);
        info!(self.logger, "left the cluster");
    }

    /// Removes this draining member on behalf of a client that is connected to it.
    ///
    /// The server cannot finish draining while the client's request is open, so [`Self::remove_itself`] would run too
    /// late.
    pub(super) async fn leave_on_request(&self) -> Result<(), Error> {
        // Wait until shutdown begins. By then, this member has transferred leadership.
        drop(self.stopping.subscribe().wait_for(|stopping| *stopping).await);
        // Let the other clients disconnect first, because their requests would fail once this member is removed.
        let has_other_clients = || {
            self.traffic
                .load()
                .as_ref()
                .is_some_and(|traffic| traffic.connections() > 1)
        };
        let drained_by = Instant::now() + limits::LEAVE_DRAIN_MAX;
        while has_other_clients() && Instant::now() < drained_by {
            sleep(DRAIN_POLL_EVERY).await;
        }
        self.propose_own_removal().await
    }

    /// Makes one attempt to remove this member. `Ok` means that the removal is committed.
    async fn propose_own_removal(&self) -> Result<(), Error> {
        let own = self.identity.member_id;
        if self.latest().membership().removed.contains(&own) {
            return Ok(());
        }
        let change = Some(Change::Remove(own));
        let command = Command::from(Op::Reconfigure(Reconfigure { change }));
        let mut removed = self.published.removed.subscribe();
        tokio::select! {
            // Peers stop replicating to a removed member, so it may never apply its own removal.
            _ = removed.wait_for(Option::is_some) => Ok(()),
            result = self.propose_own(command) => match result {
                Ok(_) | Err(Error::MemberNotFound) => Ok(()),
                Err(error) => Err(error),
            },
        }
    }
}
