//! Injected bugs, which prove that the checks can detect real ones.
//!
//! Bugs in the real code are in `kv::mutants`, and are enabled by name for the simulation's thread. Bugs in a simulated
//! layer (disk, network, driver loop, client) exist only in the simulator's model of that layer. They show that the
//! checks would detect such a bug. The real layer's own tests must show that the real layer is free of the bug.

/// The bug that is injected into a simulated cluster.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Mutant {
    #[default]
    None,
    /// A named bug in `kv` or `raft-node`.
    Core(&'static str),
    /// The log thread retries a failed fsync and trusts the result.
    SyncRetried,
    /// The directory is not synced after the log file is replaced.
    DirectoryNotSynced,
    /// Recovery stops at the first corrupt record and ignores MARK.
    PointInTimeRecovery,
    /// Leases use the wall clock.
    LeaseByWallClock,
    /// A client retries a transaction whose outcome is unknown.
    ClientRetries,
    /// Snapshot files are accepted without verifying checksums.
    SnapshotUnchecked,
    /// The log thread reports a write as durable before the fsync.
    PersistedBeforeSync,
    /// The network delivers a forwarded write twice.
    ForwardTwice,
    /// A crash loses synced data.
    SyncIsLost,
    /// One member skips an entry.
    EntryIsSkipped,
}

impl Mutant {
    /// Returns the first seed whose kind of run can expose the bug.
    pub fn first_seed(self) -> u64 {
        match self {
            Self::Core(
                "watermarks-ignored" | "silence-means-empty" | "histories-not-compared" | "lost-writes-discarded",
            ) => super::AUTO_SEEDS,
            Self::Core("timing-ignores-round-trips" | "placement-without-backoff") => super::ZONE_SEEDS,
            Self::Core("stalls-restart-election-timer" | "lease-starts-ignore-lag") => super::STALL_SEEDS,
            _ => 0,
        }
    }
}

/// An injected bug with its id, description and layer.
#[derive(Clone, Copy, Debug)]
pub struct Seeded {
    pub number: &'static str,
    pub what: &'static str,
    pub layer: &'static str,
    pub mutant: Mutant,
}

const fn seeded(number: &'static str, what: &'static str, layer: &'static str, mutant: Mutant) -> Seeded {
    Seeded {
        number,
        what,
        layer,
        mutant,
    }
}

/// All injected bugs, ordered by id.
pub const SEEDED: &[Seeded] = &[
    seeded(
        "m1",
        "acknowledged before its sync",
        "core: replica",
        Mutant::Core("ack-before-sync"),
    ),
    seeded(
        "m2",
        "a vote is not persisted",
        "core: replica",
        Mutant::Core("vote-not-persisted"),
    ),
    seeded(
        "m3",
        "the applied index in a batch of its own",
        "core: kv",
        Mutant::Core("applied-apart"),
    ),
    seeded(
        "m4",
        "a read without a read index",
        "core: replica",
        Mutant::Core("read-without-index"),
    ),
    seeded(
        "m5",
        "a read index's context is used again",
        "core: replica",
        Mutant::Core("read-context-reused"),
    ),
    seeded(
        "m6",
        "a read before the term's first commit",
        "core: replica",
        Mutant::Core("read-before-noop"),
    ),
    seeded(
        "m7",
        "reads are served while a snapshot is installed",
        "core: replica",
        Mutant::Core("serve-while-installing"),
    ),
    seeded(
        "m8",
        "a failed sync is retried",
        "simulated log thread",
        Mutant::SyncRetried,
    ),
    seeded(
        "m9",
        "a directory is not synced",
        "simulated disk",
        Mutant::DirectoryNotSynced,
    ),
    seeded(
        "m10",
        "point-in-time recovery without MARK",
        "simulated disk",
        Mutant::PointInTimeRecovery,
    ),
    seeded(
        "m11",
        "a deposed leader ends leases",
        "core: replica and kv",
        Mutant::Core("stale-leader-revokes"),
    ),
    seeded(
        "m12",
        "leases by the wall clock",
        "simulated driver",
        Mutant::LeaseByWallClock,
    ),
    seeded(
        "m13",
        "a watch drops events at a page's end",
        "core: kv",
        Mutant::Core("watch-drops"),
    ),
    seeded(
        "m14",
        "progress is told before its events",
        "core: watch cursor",
        Mutant::Core("progress-not-synced"),
    ),
    seeded(
        "m15",
        "a compaction takes the event at its revision",
        "core: kv",
        Mutant::Core("compaction-takes-one-more"),
    ),
    seeded(
        "m16",
        "a transaction compares after it has written",
        "core: kv",
        Mutant::Core("compare-after-write"),
    ),
    seeded(
        "m17",
        "permissions are checked at the top level only",
        "core: kv",
        Mutant::Core("nested-unchecked"),
    ),
    seeded(
        "m18",
        "a delete of nothing makes a revision",
        "core: kv",
        Mutant::Core("noop-delete-bumps"),
    ),
    seeded(
        "m19",
        "a client retries transactions",
        "simulated client",
        Mutant::ClientRetries,
    ),
    seeded(
        "m20",
        "a learner counts in the quorum",
        "core: replica",
        Mutant::Core("learner-votes"),
    ),
    seeded(
        "m21",
        "a change of members before the last one, and the term's first commit, are settled",
        "core: replica",
        Mutant::Core("changes-overlap"),
    ),
    seeded(
        "m22",
        "a snapshot without a checksum",
        "simulated transfer",
        Mutant::SnapshotUnchecked,
    ),
    seeded(
        "m23",
        "the order of a hash table in apply",
        "core: kv",
        Mutant::Core("unordered-apply"),
    ),
    seeded(
        "m24",
        "no pre-vote with a removed member",
        "core: replica",
        Mutant::Core("removed-are-heard"),
    ),
    seeded(
        "m25",
        "a lease expires while its renewal waits for apply",
        "core: replica",
        Mutant::Core("renewals-wait-for-apply"),
    ),
    seeded(
        "m26",
        "a returning member refuses a leader that joined later",
        "core: replica",
        Mutant::Core("unknown-members-refused"),
    ),
    seeded(
        "m27",
        "a late response to a read is dropped",
        "core: replica",
        Mutant::Core("late-responses-dropped"),
    ),
    seeded(
        "m28",
        "every member builds the responses to writes",
        "core: kv",
        Mutant::Core("every-member-builds-responses"),
    ),
    seeded(
        "m29",
        "a rolled-back member votes",
        "core: replica",
        Mutant::Core("watermarks-ignored"),
    ),
    seeded(
        "m30",
        "a silent member counts as empty",
        "core: replica",
        Mutant::Core("silence-means-empty"),
    ),
    seeded(
        "m31",
        "the timing ignores the measured round trips",
        "core: replica",
        Mutant::Core("timing-ignores-round-trips"),
    ),
    seeded(
        "m32",
        "leader placement retries without backoff",
        "core: replica",
        Mutant::Core("placement-without-backoff"),
    ),
    seeded(
        "m33",
        "entries with the same index and term pass for the same",
        "core: replica",
        Mutant::Core("histories-not-compared"),
    ),
    seeded(
        "m34",
        "data with writes that the cluster lacks is set aside for deletion",
        "core: replica",
        Mutant::Core("lost-writes-discarded"),
    ),
    seeded(
        "m35",
        "every stall restarts the election timer",
        "core: replica",
        Mutant::Core("stalls-restart-election-timer"),
    ),
    seeded(
        "m36",
        "a long lease's start ignores how long its checkpoint takes",
        "core: replica",
        Mutant::Core("lease-starts-ignore-lag"),
    ),
    seeded(
        "b1",
        "durable is said when written",
        "simulated log thread",
        Mutant::PersistedBeforeSync,
    ),
    seeded(
        "b2",
        "a forwarded write arrives twice",
        "simulated network",
        Mutant::ForwardTwice,
    ),
    seeded("b3", "a sync is lost", "simulated disk", Mutant::SyncIsLost),
    seeded(
        "b4",
        "a member leaves an entry out",
        "simulated driver",
        Mutant::EntryIsSkipped,
    ),
];

/// Returns the bug with this id, such as `m8`.
pub fn by_number(number: &str) -> Option<Mutant> {
    let seeded = SEEDED.iter().find(|seeded| seeded.number == number)?;
    Some(seeded.mutant)
}
