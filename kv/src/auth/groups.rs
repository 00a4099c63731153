//! Groups users that have exactly the same roles, and holds the combined permissions of each group.
//!
//! ```text
//!   user    group   roles
//!   ann     0       app
//!   bob     0       app
//!   eve     1       app, audit       a change to `app` recomputes 2 groups, however many users they have
//! ```
//! Groups are derived from the records of users and roles, and are not stored.

use super::{
    memory::group_bytes,
    permissions::{Permissions, Roles},
};
use bytes::Bytes;
use rpds::{RedBlackTreeMapSync, RedBlackTreeSetSync};
use std::sync::Arc;

const GROUP_EXISTS: &str = "a group exists until its last user leaves";

/// The ID of a group. IDs are reassigned at startup, so they differ between members and must not affect any result.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct GroupId(u64);

/// All groups that have at least one user.
#[derive(Clone, Debug, Default)]
pub(super) struct Groups {
    by_id: RedBlackTreeMapSync<GroupId, Group>,
    by_role_names: RedBlackTreeMapSync<Arc<[String]>, GroupId>,
    /// One entry for each role of each group.
    by_role: RedBlackTreeSetSync<(String, GroupId)>,
    next_id: GroupId,
    /// The estimated memory of all groups.
    pub(super) bytes: usize,
}

#[derive(Clone, Debug)]
struct Group {
    role_names: Arc<[String]>,
    permissions: Arc<Permissions>,
    users: RedBlackTreeSetSync<Bytes>,
}

impl Groups {
    /// Returns the combined permissions of a group's roles.
    pub(super) fn permissions(&self, id: GroupId) -> &Permissions {
        &self.by_id[&id].permissions
    }

    /// Returns the names of the users that have `role`, in no particular order.
    pub(super) fn users_with(&self, role: &str) -> Vec<Bytes> {
        let ids = self.ids_with(role).into_iter();
        ids.flat_map(|id| &self.by_id[&id].users).cloned().collect()
    }

    /// Adds a user to the group for `role_names`, which is created if necessary.
    pub(super) fn join(&mut self, user: Bytes, role_names: &[String], roles: &Roles) -> GroupId {
        let existing = self.by_role_names.get(role_names).copied();
        let id = existing.unwrap_or_else(|| self.create(role_names.into(), roles));
        self.by_id.get_mut(&id).expect(GROUP_EXISTS).users.insert_mut(user);
        id
    }

    /// Removes a user from a group, and deletes the group if it is then empty.
    pub(super) fn leave(&mut self, user: &[u8], id: GroupId) {
        let group = self.by_id.get_mut(&id).expect(GROUP_EXISTS);
        group.users.remove_mut(user);
        if group.users.is_empty() {
            self.bytes -= group_bytes(&group.role_names, &group.permissions);
            for role in group.role_names.iter() {
                self.by_role.remove_mut(&(role.clone(), id));
            }
            self.by_role_names.remove_mut(&group.role_names);
            self.by_id.remove_mut(&id);
        }
    }

    /// Recomputes the permissions of the groups that have `role`.
    pub(super) fn recompute_permissions(&mut self, role: &str, roles: &Roles) {
        for id in self.ids_with(role) {
            let group = self.by_id.get_mut(&id).expect(GROUP_EXISTS);
            self.bytes -= group_bytes(&group.role_names, &group.permissions);
            group.permissions = Arc::new(Permissions::of(&group.role_names, roles));
            self.bytes += group_bytes(&group.role_names, &group.permissions);
        }
    }

    fn create(&mut self, role_names: Arc<[String]>, roles: &Roles) -> GroupId {
        let id = self.next_id;
        self.next_id.0 += 1;
        for role in role_names.iter() {
            self.by_role.insert_mut((role.clone(), id));
        }
        self.by_role_names.insert_mut(Arc::clone(&role_names), id);
        let group = Group {
            permissions: Arc::new(Permissions::of(&role_names, roles)),
            role_names,
            users: RedBlackTreeSetSync::default(),
        };
        self.bytes += group_bytes(&group.role_names, &group.permissions);
        self.by_id.insert_mut(id, group);
        id
    }

    fn ids_with(&self, role: &str) -> Vec<GroupId> {
        let entries = (role.to_owned(), GroupId(0))..=(role.to_owned(), GroupId(u64::MAX));
        self.by_role.range(entries).map(|(_, id)| *id).collect()
    }
}
