//! Cluster versions. A command, record or snapshot format that an earlier release cannot read is used only once the
//! cluster version allows it. This permits rolling upgrades. A rollback stays possible until the last member has been
//! upgraded, and for as long as a member has `--hold-cluster-version`.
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
//! | 11 | records of moves on both clusters; a grace period for the leases that came from etcd; raising the revision of a source that is reopened; staged restores, and the record of restores |
//!
//! A member runs only beside this release and the last, so every peer supports [`OLDEST_PEER_VERSION`]. A cluster is
//! still below that version when it is new or restored, or when all its members have skipped a release.
//!
//! The constants for versions up to 8 only decide what a restore, or the replay of an old log, leaves in the state. A
//! member that this build has opened can still run the last release, and send that state to an even older peer.

/// The newest cluster version that this build supports. A cluster is raised to it once all members support it.
pub const CLUSTER_VERSION: u32 = TRANSFERS_FROM;

/// The newest cluster version that [`LAST_RELEASE`] supports. A peer that supports less is refused.
pub const OLDEST_PEER_VERSION: u32 = 10;

/// The only other release whose members run beside those of this build.
pub const LAST_RELEASE: &str = "0.7.0";

/// The features of [`CLUSTER_VERSION`], for operators. Doctor lists them while `--hold-cluster-version` delays them.
pub const NEWEST_FEATURES: &[&str] = &[
    "the record of a move, by which move --remove-copy and --resume recognize the destination",
    "the grace period of the leases that a move brings from etcd",
    "raising the revision of a whole cluster that move --abandon --force reopens",
    "restores that prepare while the cluster serves, and the record of restores",
];

/// The version of a restored cluster. It never changes, because the members of one cluster may be restored by different
/// releases and must have the same state.
pub const RESTORED_VERSION: u32 = 4;

/// The newest version of a [`CommandBatch`](crate::node::CommandBatch) that this build can apply.
pub const COMMAND_VERSION: u32 = 10;

/// First cluster version in which a CORRUPT alarm stops only the affected member instead of all members.
pub const INTEGRITY_FROM: u32 = 4;

/// The version of a cluster that follows, or once followed, another cluster.
pub const FOLLOWS_FROM: u32 = 5;

/// First cluster version whose state has compressed values.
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

/// First cluster version in which a standby takes its source's users and counts abandoned moves, and in which the alarm
/// of a move stops its source.
pub const STANDBY_STEPS_FROM: u32 = 10;

/// First cluster version in which a move of prefixes can have a timeout, or a destination that is in use.
pub const ARRIVALS_FROM: u32 = 10;

/// First cluster version in which a write that spans moved keys leaves them out, although their old copy exists, and in
/// which a confirmed move is followed by a revision.
pub const LEAVES_OUT_FROM: u32 = 10;

/// First cluster version in which both clusters keep a record of a move, and leases can have a grace period.
pub const TRANSFERS_FROM: u32 = 11;

/// First cluster version in which a restore is staged while the cluster serves, and is recorded.
pub const STAGED_RESTORES_FROM: u32 = 11;
