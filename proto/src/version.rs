//! Cluster versions. A command, record or snapshot format that an earlier release cannot read is used only once the
//! cluster version allows it. This permits rolling upgrades. A rollback stays possible until the last member has been
//! upgraded.
//!
//! | version | what it allows |
//! |---|---|
//! | 1 | everything of the first release |
//! | 2 | `RaiseVersion`; deletes that reference events outside the back-reference window |
//! | 3 | membership changes; users and roles |
//! | 4 | state comparison between members, isolating one that diverges; out-of-line values |
//! | 5 | `Follow`; a cluster that is created to follow another starts here |
//! | 6 | zones; `--zone` raises a cluster this far as soon as all members support it |
//! | 7 | compressed values, in log entries and in the state |
//! | 8 | events that refer to the out-of-line value that they replace; hashes in the records of such values |
//! | 9 | `CheckpointLeases`: the lease clock and the starts of long leases; `MoveStep`: moves of key prefixes |
//! | 10 | `RaiseRevision`: raising the revision of a running cluster; `RestoreStep`: restoring into one; moves that time out, or arrive in a cluster in use; peers must prove the join secret; a paused member may discard its state |
//!
//! Keepalive pongs on peer connections store nothing, so they do not wait for the cluster version. A member sends them
//! to any peer whose handshake reports support for version 6.

/// The newest cluster version that this build supports. A cluster is raised to it once all members support it.
pub const CLUSTER_VERSION: u32 = RAISE_REVISION_FROM;

/// The version of a restored cluster. It never changes, because the members of one cluster may be restored by different
/// releases and must have the same state.
pub const RESTORED_VERSION: u32 = 4;

/// The newest version of a [`CommandBatch`](crate::node::CommandBatch) that this build can apply.
pub const COMMAND_VERSION: u32 = 10;

/// First cluster version with membership changes.
pub const MEMBERS_CHANGE_FROM: u32 = 3;

/// First cluster version with users and roles. An earlier release would not enforce permissions.
pub const AUTH_FROM: u32 = 3;

/// First cluster version in which a CORRUPT alarm stops only the affected member instead of all members.
pub const INTEGRITY_FROM: u32 = 4;

/// First cluster version in which every leader's entries name the forwarded requests that they hold.
pub const ORIGINS_FROM: u32 = 4;

/// The version of a cluster that follows, or once followed, another cluster.
pub const FOLLOWS_FROM: u32 = 5;

/// First cluster version with zone labels, preferred leader zones and drained zones.
pub const ZONES_FROM: u32 = 6;

/// First cluster version with compressed values.
pub const COMPRESSION_FROM: u32 = 7;

/// First cluster version in which replacing an out-of-line value neither copies nor reads it.
pub const BLOB_REFERENCES_FROM: u32 = 8;

/// First cluster version in which long leases keep their age across leaders.
pub const LEASE_CLOCK_FROM: u32 = 9;

/// First cluster version in which key prefixes can move to another cluster. A cluster that is restored with such a move,
/// or as its destination, starts here.
pub const MOVES_FROM: u32 = 9;

/// First cluster version in which the peer port can require proof of the join secret.
pub const PEER_PROOFS_FROM: u32 = 10;

/// First cluster version in which a command can raise the revision.
pub const RAISE_REVISION_FROM: u32 = 10;

/// First cluster version in which a paused member may discard its state to make room for a snapshot.
pub const DISCARD_STATE_FROM: u32 = 10;

/// First cluster version in which a backup can be restored into the running cluster.
pub const RESTORE_STEPS_FROM: u32 = 10;

/// First cluster version in which a move of prefixes can have a timeout, or a destination that is in use.
pub const ARRIVALS_FROM: u32 = 10;
