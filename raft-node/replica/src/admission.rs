//! Decides whether a member may connect although it is missing from the local member table.
//!
//! A member that was down while the membership changed may find that the leader, or the only possible candidate, is a
//! member that it has never heard of. It can learn of that member only from that member. So it accepts a peer whose
//! table can be a later state of its own. Raft stays safe, because a member counts only the votes and acknowledgements
//! of its own configuration.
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

/// Returns whether `peer`, whose table holds `theirs`, was added after the table `own` of member `own_id`.
pub fn joined_later(own_id: u64, own: &Membership, peer: u64, theirs: &MemberIds) -> bool {
    if kv::mutants::is("unknown-members-refused") {
        return false;
    }
    let is_new = own.member(peer).is_none() && !own.removed.contains(&peer);
    let has_both = theirs.members.contains(&peer) && theirs.members.contains(&own_id);
    let is_kept = |id: &u64| theirs.members.contains(id) || theirs.removed.contains(id);
    let is_successor = own.members.iter().all(|member| is_kept(&member.id))
        && own.removed.iter().all(|id| theirs.removed.contains(id));
    // No change commits without the only voter. This also shields a member after --force-new-cluster from the rest of
    // its former cluster.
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
    fn only_a_member_of_a_later_table_is_admitted() {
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
