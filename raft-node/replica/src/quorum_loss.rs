//! The decisions of a recovery from a lost quorum, in which one member continues alone with its data: which member
//! `dipperctl recover` chooses, and when `--force-new-cluster` takes effect.

use std::time::Duration;

use proto::node::{DeclaredMember, Leaderless, Lineage, Member, Membership, RunningMember};

use crate::{
    auto::is_at,
    elections::unanimous::{Standing, unanimous_term},
    limits,
    replication::history::{Kinship, kinship},
};

/// The reason why no member may be made the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Refusal {
    /// This member has a leader.
    HasLeader(u64),
    /// The reachable voters are enough to elect this member.
    QuorumReachable(u64),
    /// No reachable member has data.
    NoData,
    /// The member that the operator named is unreachable or has no data.
    NotASurvivor(u64),
    /// Each of these members may have writes that the other lacks, so the operator must name one.
    Conflict(u64, u64),
    /// An unfinished recovery chose this member, which is unreachable now. It may be about to serve.
    AlreadyChosen(u64),
    /// Automatic membership does not declare this member.
    Undeclared(u64),
}

/// Returns the ID of the member that must continue alone. `survivors` are the reachable members of one cluster, and
/// `named` is the operator's choice.
pub fn choose_survivor(survivors: &[RunningMember], named: Option<u64>) -> Result<u64, Refusal> {
    check_quorum_is_lost(survivors)?;
    let holders = || survivors.iter().filter_map(Holder::of);
    if let Some(id) = named {
        let is_holder = holders().any(|holder| holder.id == id);
        return is_holder.then_some(id).ok_or(Refusal::NotASurvivor(id));
    }
    let is_unreachable = |id: &u64| *id != 0 && !survivors.iter().any(|survivor| survivor.id == *id);
    if let Some(chosen) = survivors.iter().map(|survivor| survivor.chosen).find(is_unreachable) {
        return Err(Refusal::AlreadyChosen(chosen));
    }
    let newest = holders().max_by_key(|holder| {
        (
            holder.lineage.forced_ms,
            holder.lineage.end(),
            holder.is_voter(),
            holder.id,
        )
    });
    let newest = newest.ok_or(Refusal::NoData)?;
    match holders().find(|other| !newest.lineage.supersedes(other.lineage)) {
        Some(other) => Err(Refusal::Conflict(newest.id, other.id)),
        None => Ok(newest.id),
    }
}

/// Fails unless the `chosen` member is `declared`, or membership is manual. Members look only at their list, so they would
/// neither join another member nor give way to it.
pub fn check_is_declared(chosen: &Member, declared: &[DeclaredMember]) -> Result<(), Refusal> {
    let is_it = |declared: &DeclaredMember| chosen.name == declared.name || is_at(chosen, declared);
    let is_found = declared.is_empty() || declared.iter().any(is_it);
    is_found.then_some(()).ok_or(Refusal::Undeclared(chosen.id))
}

/// Fails if the `survivors` have a leader, or can elect one without an operator.
pub fn check_quorum_is_lost(survivors: &[RunningMember]) -> Result<(), Refusal> {
    if let Some(led) = survivors.iter().find(|survivor| survivor.is_healthy) {
        return Err(Refusal::HasLeader(led.id));
    }
    let holders = || survivors.iter().filter_map(Holder::of);
    let can_win = |candidate: &Holder<'_>| {
        let is_related = |voter: &Holder<'_>| {
            let is_connected = !voter.table.removed.contains(&candidate.id);
            is_connected && kinship(voter.lineage, candidate.lineage, false) == Kinship::Complete
        };
        let would_vote = |voter: &Holder<'_>| {
            let is_voter = candidate.table.voters().any(|listed| listed.id == voter.id);
            is_voter && !voter.is_fenced && is_related(voter) && candidate.lineage.end() >= voter.lineage.end()
        };
        let has_quorum =
            !candidate.is_fenced && holders().filter(would_vote).count() > candidate.table.voters().count() / 2;
        let standings = holders()
            .filter(is_related)
            .map(|holder| (holder.id, holder.standing()));
        let is_unanimous = unanimous_term(candidate.id, candidate.table, &standings.collect()).is_some()
            && holders().all(|other| candidate.lineage.supersedes(other.lineage));
        let is_removed = holders().any(|other| other.table.removed.contains(&candidate.id));
        candidate.is_voter() && !is_removed && (has_quorum || is_unanimous)
    };
    holders()
        .find(can_win)
        .map_or(Ok(()), |candidate| Err(Refusal::QuorumReachable(candidate.id)))
}

/// A survivor that has data.
struct Holder<'a> {
    id: u64,
    table: &'a Membership,
    lineage: &'a Lineage,
    is_fenced: bool,
}

impl<'a> Holder<'a> {
    fn of(survivor: &'a RunningMember) -> Option<Self> {
        Some(Self {
            id: survivor.id,
            // The table of a joining member is empty until it has its first snapshot.
            table: survivor.table.as_ref().filter(|table| !table.members.is_empty())?,
            lineage: survivor.lineage.as_ref()?,
            is_fenced: survivor.is_fenced,
        })
    }

    /// Returns what the member announces for a unanimous election. A report does not name the witnesses of a rollback.
    fn standing(&self) -> Standing {
        let witnesses = Vec::from_iter(self.is_fenced.then_some(self.id));
        Standing {
            state: Leaderless { term: 0, witnesses },
            lineage: self.lineage.clone(),
        }
    }

    fn is_voter(&self) -> bool {
        self.table.voters().any(|voter| voter.id == self.id)
    }
}

/// A data directory's record of the `--force-new-cluster` flag. A start without the flag clears it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum ForceRecord {
    None,
    /// The flag was first refused at this Unix time in milliseconds, because a quorum was reachable.
    Refused(u64),
    /// The flag is ignored for as long as it stays set.
    Spent,
}

impl ForceRecord {
    /// Returns the record for a start at `now_ms`, which must be stored before the start changes anything else. The start
    /// forces a new cluster only if the flag `is_set` and the result is not [`Self::Spent`].
    ///
    /// The flag refers to the data that the directory has when the flag first appears. It is therefore spent by a start
    /// without data, whatever data the member receives later.
    #[must_use]
    pub fn at_start(self, is_set: bool, has_data: bool, now_ms: u64) -> Self {
        let is_recent = |at: u64| at <= now_ms && Duration::from_millis(now_ms - at) < limits::FORCE_PENDING_MAX;
        match self {
            _ if !is_set => Self::None,
            _ if !has_data && kv::mutants::is("force-rearmed") => Self::None,
            _ if !has_data => Self::Spent,
            Self::Refused(at) if !is_recent(at) => Self::Spent,
            unchanged => unchanged,
        }
    }

    /// Returns the record after the flag was refused at `now_ms`.
    #[must_use]
    pub fn refused(self, now_ms: u64) -> Self {
        if self == Self::None {
            Self::Refused(now_ms)
        } else {
            self
        }
    }
}
