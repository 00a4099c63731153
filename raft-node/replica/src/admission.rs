//! Decides whether a member may connect although it is missing from the local member table.
//!
//! A member that was down while the membership changed may find that the leader, or the only possible candidate, is a
//! member that it has never heard of. Only that unknown member can bring it up to date. It therefore accepts a peer
//! whose member table could be a later version of its own table. Raft stays safe, because a member counts only the
//! votes and acknowledgements of its own configuration.
//!
//! Member ids are never reused, and a removed id stays in the table forever. A later table therefore still holds every
//! id of an earlier one, as a member or as removed.

use proto::node::{MemberIds, Membership};

/// Returns the ids in `table`, which a member presents to a peer that does not know it.
pub fn member_ids(table: &Membership) -> MemberIds {
    MemberIds {
        members: table.members.iter().map(|member| member.id).collect(),
        removed: table.removed.clone(),
    }
}

/// Returns whether `peer` joined the cluster after the version of the member table that member `own_id` has. `own` is
/// that table, and `theirs` holds the IDs in the peer's table.
pub fn joined_later(own_id: u64, own: &Membership, peer: u64, theirs: &MemberIds) -> bool {
    if kv::mutants::is("unknown-members-refused") {
        return false;
    }
    let is_new = own.member(peer).is_none() && !own.removed.contains(&peer);
    let has_both = theirs.members.contains(&peer) && theirs.members.contains(&own_id);
    let is_kept = |id: &u64| theirs.members.contains(id) || theirs.removed.contains(id);
    let is_successor = own.members.iter().all(|member| is_kept(&member.id))
        && own.removed.iter().all(|id| theirs.removed.contains(id));
    // If this member is the only voter, no membership change can have committed without it. This check also protects a
    // member after --force-new-cluster from the rest of its former cluster.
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
            assert_eq!(joined_later(1, own, peer, &member_ids(&theirs)), is_admitted, "{case}");
        }
    }
}
