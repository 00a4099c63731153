//! Holds the member table, and passes a new one to raft-rs once that is safe.

use std::sync::Arc;

use bytes::Bytes;
use proto::node::{Member, Membership};
use protobuf::Message as _;

use crate::{
    consensus::{Raft, codec::conf_state},
    member_id::MemberId,
    replication::durability::Durability,
};

/// A replica's view of the membership.
pub struct Members {
    table: Arc<Membership>,
    /// A table that the state machine has applied but raft-rs has not received yet.
    next: Option<Arc<Membership>>,
    /// Sequence number of the log write that persists the commit index of the last membership change.
    committed_in: u64,
    /// Member tables from entries before this index are outdated and are ignored.
    from: u64,
    /// Whether `table` has changed since it was last put in an output.
    has_changed: bool,
    is_self_removed: bool,
}

/// The differences between two member tables that matter outside of Raft.
pub struct TableChange {
    /// Whether leases expire again, because the cluster has stopped following another one, or a restore has ended.
    pub resumes_expiry: bool,
    /// Whether the preferred or the drained zones differ.
    pub changes_zones: bool,
}

impl Members {
    pub fn new(table: Arc<Membership>, applied: u64) -> Self {
        Self {
            table,
            next: None,
            committed_in: 0,
            from: applied,
            has_changed: false,
            is_self_removed: false,
        }
    }

    /// Records the member table as of entry `index`, from an applied change or an installed snapshot. It takes effect
    /// only when the commit of the change is durable. A removed member may exit after that point. If a crash then made
    /// this member forget the removal, this member would wait forever for the removed member's vote.
    pub fn offer(&mut self, index: u64, table: Arc<Membership>) {
        if index >= self.from {
            self.from = index;
            self.next = Some(table);
        }
    }

    /// Passes the offered table to raft-rs, if there is one and its commit is durable.
    pub fn adopt(&mut self, raft: &mut Raft, durability: &Durability) -> Option<TableChange> {
        let new = self.next.take_if(|_| durability.is_persisted(self.committed_in))?;
        let old = &self.table;
        let change = TableChange {
            // Both ends of a restore may lie between the two tables.
            resumes_expiry: new.recorded_custody().admits(proto::Access::Expire).is_ok()
                && (old.follows || old.restore != new.restore),
            changes_zones: old.preferred_zones != new.preferred_zones || old.drained_zones != new.drained_zones,
        };
        self.table = new;
        self.has_changed = true;
        if self.is_removed(raft.id()) {
            // Do not pass this member's own removal to raft-rs. raft-rs then keeps the previous configuration, so that
            // a removed leader can still transfer leadership.
            self.is_self_removed = true;
        } else {
            raft.reconfigure(&self.table.members);
        }
        Some(change)
    }

    pub fn table(&self) -> &Membership {
        &self.table
    }

    /// Returns whether this member has adopted its own removal since it started.
    pub fn is_self_removed(&self) -> bool {
        self.is_self_removed
    }

    /// Returns whether this member is joining a cluster. A joining member's table is empty until it installs a
    /// snapshot.
    pub fn is_joining(&self) -> bool {
        self.table.members.is_empty()
    }

    /// Returns whether an applied change has yet to be passed to raft-rs.
    pub fn are_changing(&self) -> bool {
        self.next.is_some()
    }

    pub fn is_removed(&self, id: MemberId) -> bool {
        self.table.removed.contains(&id.0)
    }

    /// Records that a snapshot ending at `index` replaces the state machine. Member tables from earlier entries are
    /// then ignored.
    pub fn skip_to(&mut self, index: u64) {
        self.from = index;
        self.next = None;
    }

    /// Records that log write `number` persists the commit index of a membership change.
    pub fn committed_in(&mut self, number: u64) {
        self.committed_in = number;
    }

    pub fn take_changed_table(&mut self) -> Option<Arc<Membership>> {
        std::mem::take(&mut self.has_changed).then(|| Arc::clone(&self.table))
    }

    #[cfg(test)]
    pub fn set_table(&mut self, table: Membership) {
        self.table = Arc::new(table);
    }
}

/// Returns the initial member table of a new cluster.
pub fn initial_membership(cluster_id: u64, members: Vec<Member>) -> Membership {
    let conf_state = conf_state(&members);
    Membership {
        cluster_id,
        members,
        // No member reads this field, but the state hash covers it, and founders of the last release write it.
        conf_state: Bytes::from(conf_state.write_to_bytes().expect("a ConfState can always be encoded")),
        ..Membership::default()
    }
}
