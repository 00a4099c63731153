//! Queries on the replicated membership table.

use std::time::Duration;

use crate::{
    STAGED_RESTORES_FROM,
    node::{Member, Membership, Restore, RestoreRecord, Staging, restore::Phase},
};

/// The lag above which a standby no longer counts as a current copy of its source.
pub const STANDBY_LAG_MAX: Duration = Duration::from_mins(1);

impl Membership {
    /// Returns the member with this ID.
    pub fn member(&self, id: u64) -> Option<&Member> {
        self.members.iter().find(|member| member.id == id)
    }

    /// Returns the voting members.
    pub fn voters(&self) -> impl Iterator<Item = &Member> {
        self.members.iter().filter(|member| !member.is_learner)
    }

    /// Returns the restore that has closed the cluster to writes, if there is one.
    pub fn unfinished_restore(&self) -> Option<&Restore> {
        let is_unfinished = |restore: &&Restore| !matches!(restore.phase(), Phase::Finished | Phase::Abandoned);
        self.restore.as_ref().filter(is_unfinished)
    }

    /// Returns whether a restore or a fill has deleted keys, so that the cluster needs a command to open again.
    pub fn is_cleared(&self) -> bool {
        self.restore.as_ref().is_some_and(Restore::is_cleared)
    }

    /// Returns whether the members are writing the changes of a committed restore.
    pub fn is_swapping(&self) -> bool {
        self.restore
            .as_ref()
            .is_some_and(|restore| restore.phase() == Phase::Swapping)
    }

    /// Returns whether records are being removed and inserted without events, so that no history may refer to them.
    pub fn is_replacing_records(&self) -> bool {
        self.is_cleared() || (self.is_swapping() && self.follows)
    }

    /// Returns how long ago a standby had all changes of its source. `None` for any other cluster, and for one whose
    /// version cannot record that.
    pub fn standby_lag(&self, now_ms: u64) -> Option<Duration> {
        let is_known = self.follows && self.version >= STAGED_RESTORES_FROM;
        is_known.then(|| Duration::from_millis(now_ms.saturating_sub(self.current_ms)))
    }

    /// Returns whether this is a standby whose lag exceeds [`STANDBY_LAG_MAX`].
    pub fn is_stale_standby(&self, now_ms: u64) -> bool {
        self.standby_lag(now_ms) > Some(STANDBY_LAG_MAX)
    }

    /// Returns the records of the latest restores that have reopened the cluster, oldest first.
    pub fn finished_restores(&self) -> impl DoubleEndedIterator<Item = &RestoreRecord> {
        self.restores.iter().filter(|record| record.revision > 0)
    }

    /// Returns the time that a new leader adds to each TTL, because the leases have just come from an etcd that still
    /// confirms renewals.
    pub fn lease_grace(&self) -> Duration {
        Duration::from_millis(self.transfers.as_ref().map_or(0, |transfers| transfers.lease_grace_ms))
    }

    /// Returns whether the member with this ID is in a drained zone.
    pub fn is_drained(&self, id: u64) -> bool {
        self.member(id)
            .is_some_and(|member| self.drained_zones.contains(&member.zone))
    }

    /// Returns how suitable the zone of member `id` is for the leader; lower is better. The preferred zones come first,
    /// in their order, then all other zones, and last the drained zones in the same order.
    pub fn leader_rank(&self, id: u64) -> usize {
        let unlisted = self.preferred_zones.len();
        let position = |member: &Member| self.preferred_zones.iter().position(|zone| *zone == member.zone);
        let rank = self.member(id).and_then(position).unwrap_or(unlisted);
        if self.is_drained(id) { unlisted + 1 + rank } else { rank }
    }
}

impl Restore {
    /// See [`Membership::is_cleared`].
    pub fn is_cleared(&self) -> bool {
        matches!(self.phase(), Phase::Clearing | Phase::Loading)
    }
}

impl Staging {
    /// Returns a lower bound for the number of swaps that a committed restore still needs. It is 0 only at the end.
    pub fn swaps_left(&self) -> u64 {
        let is_clearing = self.refill.as_ref().is_some_and(|refill| refill.is_clearing);
        self.chunks - self.swapped + u64::from(is_clearing)
    }
}

impl RestoreRecord {
    /// Returns this record without the fields that only root may see.
    #[must_use]
    pub fn redacted(&self) -> Self {
        Self {
            id: self.id,
            replaced_revision: self.replaced_revision,
            revision: self.revision,
            time_ms: self.time_ms,
            backup: self.backup,
            ..Self::default()
        }
    }
}

impl Member {
    /// Returns whether the member has ever served clients. A member publishes its client URLs when it starts serving.
    pub fn has_served(&self) -> bool {
        !self.client_urls.is_empty()
    }
}
