//! Decides whether a peer that is missing from the local member table may connect.
//!
//! If the membership changed while this member was down, the leader or the only possible candidate may be a peer that
//! this member does not know. Only that peer can bring this member up to date. So this member accepts an unknown peer
//! whose member table could be a later version of the local table. Raft stays safe, because a member counts votes and
//! acknowledgements only from its own configuration.
//!
//! Member IDs are never reused, and a removed ID stays in the table forever. A later table therefore contains every ID
//! of an earlier table, either as a current member or as a removed member.

use proto::node::{MemberIds, Membership};

use crate::member_id::MemberId;

/// Returns the current and removed member IDs in `table`. A member sends these IDs to a peer that does not know it.
pub fn member_ids(table: &Membership) -> MemberIds {
    MemberIds {
        members: table.members.iter().map(|member| member.id).collect(),
        removed: table.removed.clone(),
    }
}

/// Returns whether `peer` joined the cluster in a membership change that this member has not seen yet. `own_id` and
/// `own` are this member's ID and member table. `theirs` holds the IDs in the peer's member table.
pub fn joined_later(own_id: MemberId, own: &Membership, peer: MemberId, theirs: &MemberIds) -> bool {
    if kv::mutants::is("unknown-members-refused") {
        return false;
    }
    let (own_id, peer) = (own_id.0, peer.0);
    let is_new = own.member(peer).is_none() && !own.removed.contains(&peer);
    let has_both = theirs.members.contains(&peer) && theirs.members.contains(&own_id);
    let is_kept = |id: &u64| theirs.members.contains(id) || theirs.removed.contains(id);
    let is_successor = own.members.iter().all(|member| is_kept(&member.id))
        && own.removed.iter().all(|id| theirs.removed.contains(id));
    // If this member is the only voter, it cannot have missed a committed membership change. After
    // `--force-new-cluster`, this check also keeps out the members of the former cluster.
    let is_only_voter = own.voters().map(|voter| voter.id).eq([own_id]);
    is_new && has_both && is_successor && !is_only_voter
}

#[cfg(test)]
mod tests {
    use proto::node::Member;

    use super::*;

    fn table(members: &[u64], removed: &[u64]) -> Membership {
        let member = |id: &u64| Member {
            id: *id,
            ..Member::default()
        };
        Membership {
            members: members.iter().map(member).collect(),
            removed: removed.to_vec(),
            ..Membership::default()
        }
    }

    #[test]
    fn unknown_peer_is_admitted_only_if_its_member_table_is_newer() {
        let trio = table(&[1, 2, 3], &[9]);
        for (case, own, peer, theirs, is_admitted) in [
            ("added", &trio, 4, table(&[1, 2, 3, 4], &[9]), true),
            ("all peers replaced", &trio, 5, table(&[1, 4, 5], &[9, 2, 3]), true),
            ("own table is empty", &table(&[], &[]), 4, table(&[1, 4], &[2]), true),
            ("already known", &trio, 2, table(&[1, 2, 3], &[9]), false),
            ("removed", &trio, 9, table(&[1, 2, 3, 9], &[]), false),
            ("has no table yet", &trio, 4, table(&[], &[]), false),
            ("not in its own table", &trio, 4, table(&[1, 2, 3], &[9]), false),
            ("never knew member 3", &trio, 4, table(&[1, 2, 4], &[9]), false),
            ("missed a removal", &trio, 4, table(&[1, 2, 3, 4], &[]), false),
            ("has removed this member", &trio, 4, table(&[2, 3, 4], &[9, 1]), false),
            ("forced", &table(&[1], &[2, 3]), 4, table(&[1, 4, 5], &[2, 3]), false),
        ] {
            let has_joined = joined_later(MemberId(1), own, MemberId(peer), &member_ids(&theirs));
            assert_eq!(has_joined, is_admitted, "{case}");
        }
    }
}
