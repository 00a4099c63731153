//! Estimates the memory that users, roles and groups take, including tree nodes and the copies of names in indexes.

use proto::{authpb::Role, node::AuthUser};

use super::permissions::Permissions;

/// Memory of a user, role or group without its names and lists.
const RECORD_BYTES: usize = 400;
/// Memory of a list entry without its names and keys.
const ENTRY_BYTES: usize = 160;
/// Memory of a key range whose keys are shared with a role.
const INTERVAL_BYTES: usize = 96;

pub(super) fn user_bytes(row: &AuthUser) -> usize {
    let user = row.user.as_ref();
    RECORD_BYTES
        + user.map_or(0, |user| {
            2 * user.name.len() + user.password.len() + names_bytes(&user.roles)
        })
}

pub(super) fn role_bytes(role: &Role) -> usize {
    let permissions = role.key_permission.iter();
    let permissions = permissions.map(|granted| ENTRY_BYTES + granted.key.len() + granted.range_end.len());
    RECORD_BYTES + 2 * role.name.len() + permissions.sum::<usize>()
}

pub(super) fn group_bytes(role_names: &[String], permissions: &Permissions) -> usize {
    let lists = [&permissions.read, &permissions.write];
    // The end of a range for a single key is a copy of that key.
    let intervals = lists.into_iter().flat_map(super::KeyRanges::end_lengths);
    RECORD_BYTES + 2 * names_bytes(role_names) + intervals.map(|end| INTERVAL_BYTES + end).sum::<usize>()
}

fn names_bytes(names: &[String]) -> usize {
    names.iter().map(|name| ENTRY_BYTES / 2 + name.len()).sum()
}
