//! Detects a corrupt state, and decides whether the cluster can keep serving.
//!
//! ```text
//!   every 256th entry    hash the replicated state and keep the hash      members compare their hashes
//!   periodically         scan all live keys and sum their hashes          must equal the sum that apply maintains
//! ```
//! The first check finds members that applied the same entries differently. The second finds rows that changed after
//! they were written.
//!
//! A member with a divergent state gets a CORRUPT alarm. The other members keep serving as long as they form a quorum.
//! In etcd, and in Dipper before cluster version [`INTEGRITY_FROM`], a single CORRUPT alarm stops the whole cluster.

use std::{
    collections::{BTreeSet, VecDeque},
    ops::ControlFlow,
};

use proto::{INTEGRITY_FROM, STANDBY_STEPS_FROM, etcdserverpb::AlarmType, move_alarm, node::Membership};

use crate::{
    engine::{Family, Snapshot},
    format::record::RecordRef,
    history::values,
};

/// Number of entries between two recorded hashes.
const HASH_INTERVAL: u64 = 256;
/// Maximum number of recorded hashes. At full load, they cover about 30 s of entries.
const HASHES_MAX: usize = 128;
/// Number of bytes that `View::verify_rows` scans between two pauses.
const STEP_BYTES: usize = 4 << 20;

/// An entry index and the state hash after that entry.
pub type IndexedHash = (u64, u64);

/// Recently recorded state hashes.
#[derive(Debug, Default)]
pub(crate) struct Hashes(VecDeque<IndexedHash>);

impl Hashes {
    pub(crate) fn is_due(index: u64) -> bool {
        index.is_multiple_of(HASH_INTERVAL)
    }

    /// Returns the hashes, oldest first.
    pub(crate) fn iter(&self) -> impl Iterator<Item = IndexedHash> {
        self.0.iter().copied()
    }

    pub(crate) fn extend(&mut self, hashes: Vec<IndexedHash>) {
        self.0.extend(hashes);
        let old = self.0.len().saturating_sub(HASHES_MAX);
        self.0.drain(..old);
    }
}

/// Returns whether the CORRUPT alarms stop the whole cluster.
pub(crate) fn stops_cluster(alarms: impl Iterator<Item = (i32, u64)>, membership: &Membership) -> bool {
    let corrupt = alarms.filter(|(alarm, _)| *alarm == AlarmType::Corrupt as i32);
    let corrupt: BTreeSet<u64> = corrupt.map(|(_, member)| member).collect();
    if corrupt.is_empty() || membership.version < INTEGRITY_FROM {
        return !corrupt.is_empty();
    }
    let voters = membership.members.iter().filter(|member| !member.is_learner);
    let (healthy, others): (Vec<_>, Vec<_>) = voters.partition(|voter| !corrupt.contains(&voter.id));
    let is_of_move = |id: &u64| move_alarm::is_of_move(*id) && membership.member(*id).is_none();
    let is_moved = membership.version >= STANDBY_STEPS_FROM && corrupt.iter().any(is_of_move);
    // An alarm for member ID 0 means that the corrupt members could not be identified.
    is_moved || corrupt.contains(&0) || healthy.len() <= others.len()
}

/// Scans all live keys and sums their hashes. Calls `pause` after every [`STEP_BYTES`].
pub(crate) fn sum_of_latest_rows(snapshot: &impl Snapshot, mut pause: impl FnMut()) -> u64 {
    let (mut sum, mut from) = (0_u64, Vec::new());
    loop {
        let (mut read, mut next) = (0, None);
        snapshot.visit_once(Family::Cur, &from, |key, row| {
            if read >= STEP_BYTES {
                next = Some(key.to_vec());
                return ControlFlow::Break(());
            }
            sum = sum.wrapping_add(values::rehash(snapshot, key, row));
            read += key.len() + row.len().max(RecordRef::read(row).value.len());
            ControlFlow::Continue(())
        });
        let Some(next) = next else { return sum };
        from = next;
        // Pause between scans, because an open scan keeps the files that compactions replace.
        pause();
    }
}

#[cfg(test)]
mod tests {
    use proto::node::Member;

    use super::*;

    #[test]
    fn cluster_serves_while_healthy_voters_form_a_quorum() {
        let members = |voters: u64| {
            let learner = Member {
                id: 9,
                is_learner: true,
                ..Member::default()
            };
            let voter = |id| Member {
                id,
                ..Member::default()
            };
            Membership {
                version: INTEGRITY_FROM,
                members: (1..=voters).map(voter).chain([learner]).collect(),
                ..Membership::default()
            }
        };
        let stops = |corrupt: &[u64], membership: &Membership| {
            let alarms = corrupt.iter().map(|member| (AlarmType::Corrupt as i32, *member));
            stops_cluster(alarms.chain([(AlarmType::Nospace as i32, 1)]), membership)
        };
        let three = members(3);
        assert!(!stops(&[], &three) && !stops(&[2], &three) && !stops(&[9], &three) && !stops(&[77], &three));
        assert!(stops(&[1, 2], &three) && stops(&[0], &three));
        assert!(stops(&[1], &members(1)) && stops(&[1], &members(2)) && stops(&[1, 2], &members(4)));
        let earlier = Membership {
            version: INTEGRITY_FROM - 1,
            ..three
        };
        assert!(stops(&[2], &earlier) && !stops(&[], &earlier));
    }
}
