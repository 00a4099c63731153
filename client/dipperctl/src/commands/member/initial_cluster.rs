//! Builds the `--initial-cluster` value for a member that joins a cluster.

use dipper_client::etcdserverpb::Member;

/// Formats the `--initial-cluster` value (`name=url,...`), using `name` for the member with ID `new`.
pub fn initial_cluster<'a>(members: impl Iterator<Item = &'a Member>, new: u64, name: &str) -> String {
    let entries = members.flat_map(|member| {
        let name = if member.id == new { name } else { &member.name };
        member.peer_ur_ls.iter().map(move |url| format!("{name}={url}"))
    });
    entries.collect::<Vec<_>>().join(",")
}
