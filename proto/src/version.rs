//! The version of a cluster: what all of its members can read. Whatever an earlier release cannot read (a new kind of
//! command, row or snapshot) waits for it, so that members are upgraded one by one, and go back as long as one of them runs
//! the earlier release.
//!
//! | version | what it allows |
//! |---|---|
//! | 1 | everything of the first release |
//! | 2 | `RaiseVersion`; deletes that name events which are out of the others' reach |
//! | 3 | changes of the members; users and roles |
//! | 4 | members compare their states, and go on without one that differs; large values are apart from their rows |
//! | 5 | `Follow`; only a cluster that was made to follow another one has it, so that others can go back to the release before |

/// What a cluster is raised to when all of its members can run it.
pub const CLUSTER_VERSION: u32 = 4;

/// The newest one that this build can run.
pub const NEWEST_VERSION: u32 = FOLLOWS_FROM;

/// The newest version of a [`CommandBatch`](crate::node::CommandBatch) that this build can apply.
pub const COMMAND_VERSION: u32 = 5;

/// Since then the members of a cluster can change.
pub const MEMBERS_CHANGE_FROM: u32 = 3;

/// Since then there are users and roles: an earlier release would do whatever anybody asks for.
pub const AUTH_FROM: u32 = 3;

/// Since then the alarm CORRUPT of one member stops that one: in an earlier release it stops all.
pub const INTEGRITY_FROM: u32 = 4;

/// A cluster that follows another one, or did, has this version.
pub const FOLLOWS_FROM: u32 = 5;
