//! The bounds of the searches.
//!
//! Every search starts from a healthy cluster, of which every host has a volume snapshot. The faults happen in the order
//! of the stages, one per stage, on any hosts. The members take the most urgent of their steps, and any of them may win an
//! election. The remedies come in any order, whenever the members are at rest. Any other order of steps and remedies is a
//! *reordering*. A longer delay is a crash, a cut link or a stalled poll.

use self::Moment::{Any, AtRest};
use crate::faults::Kind::{
    self, ClearFlag, Copy, Crash, Cut, Declare, Interrupt, Mistype, Move, Partition, Recover, RecoverNamed, Restore,
    SetFlag, Stall, Wait, Wipe, Write,
};

#[derive(Clone, Copy)]
pub struct Scenario {
    pub name: &'static str,
    pub voters: usize,
    pub(crate) stages: &'static [Stage],
    pub(crate) search: Search,
}

/// One fault: when it may happen, and its possible kinds.
pub type Stage = (Moment, &'static [Kind]);

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Moment {
    /// Between any two steps.
    Any,
    /// When the members have no step left.
    AtRest,
}

#[derive(Clone, Copy)]
pub enum Search {
    /// Visits every state within the limit on reorderings.
    Exhaustive { reorderings: u8 },
    /// Takes random walks, with any reorderings, until they have visited this many states.
    Random { states: usize },
}

impl Scenario {
    pub fn is_exhaustive(&self) -> bool {
        matches!(self.search, Search::Exhaustive { .. })
    }
}

const fn exhaustive(name: &'static str, voters: usize, reorderings: u8, stages: &'static [Stage]) -> Scenario {
    let search = Search::Exhaustive { reorderings };
    Scenario {
        name,
        voters,
        stages,
        search,
    }
}

const fn random(name: &'static str, voters: usize, states: usize, stages: &'static [Stage]) -> Scenario {
    let search = Search::Random { states };
    Scenario {
        name,
        voters,
        stages,
        search,
    }
}

const WRITE: Stage = (AtRest, &[Write]);
const ANY_FAULT: Stage = (
    Any,
    &[
        Write,
        Crash,
        Wipe,
        Copy,
        Restore,
        Partition,
        Cut,
        Stall,
        Declare,
        Mistype,
        Move,
        SetFlag,
        ClearFlag,
        Wait,
        Recover,
        RecoverNamed,
        Interrupt,
    ],
);
/// The faults that decide whether writes are lost.
const DISK_FAULT: Stage = (Any, &[Write, Crash, Wipe, Copy, Restore, Partition, SetFlag, Recover]);

/// Copies of different ages are restored, and the cluster takes a new write.
const SNAPSHOTS: &[Stage] = &[WRITE, (Any, &[Copy]), WRITE, (Any, &[Restore]), WRITE];
/// A member has the flag, loses its data or is refused for long, and later starts without a quorum.
const LEFTOVER_FLAG: &[Stage] = &[
    (AtRest, &[SetFlag]),
    (AtRest, &[Wipe, Wait]),
    WRITE,
    (AtRest, &[Crash, Restore]),
];
/// A member is forced while the others may be serving, and any hosts crash meanwhile.
const FORCED: &[Stage] = &[(AtRest, &[Partition]), (Any, &[SetFlag]), WRITE, (Any, &[Crash])];
/// A recovery is interrupted, and the operator tries again.
const RECOVER: &[Stage] = &[
    WRITE,
    (Any, &[Wipe, Crash]),
    (AtRest, &[Recover, RecoverNamed]),
    (Any, &[Crash, Interrupt]),
    (AtRest, &[Recover]),
];
/// Copies from before and after a recovery are restored.
const RECOVER_AND_RESTORE: &[Stage] = &[
    (AtRest, &[Wipe]),
    (AtRest, &[Recover]),
    (AtRest, &[Copy]),
    WRITE,
    (AtRest, &[Restore]),
];
const RECOVER_WHILE_SHRINKING: &[Stage] = &[
    (AtRest, &[Declare]),
    (Any, &[Crash]),
    (AtRest, &[Recover]),
    (Any, &[Crash]),
];
const SHRINK: &[Stage] = &[(AtRest, &[Declare]), (Any, &[Crash])];
const STALE_POLLS: &[Stage] = &[(AtRest, &[Wipe, Move, Mistype]), (Any, &[Stall]), (Any, &[Wipe, Crash])];

/// The scenarios that run as ordinary tests.
pub const SMALL: &[Scenario] = &[
    exhaustive("snapshots-3", 3, 0, SNAPSHOTS),
    exhaustive("leftover-flag-3", 3, 0, LEFTOVER_FLAG),
    exhaustive("forced-3", 3, 0, FORCED),
    exhaustive("recover-once-3", 3, 0, RECOVER.split_at(3).0),
    exhaustive("recover-and-restore-3", 3, 0, RECOVER_AND_RESTORE),
    exhaustive(
        "wipe-3",
        3,
        0,
        &[WRITE, (AtRest, &[Crash, Partition]), (AtRest, &[Wipe])],
    ),
    exhaustive("shrink-3", 3, 0, SHRINK),
    exhaustive("stale-poll-3", 3, 0, STALE_POLLS.split_at(2).0),
    exhaustive("one-fault-3", 3, 1, &[WRITE, ANY_FAULT]),
    exhaustive("one-fault-5", 5, 0, &[WRITE, ANY_FAULT]),
    random("random-3", 3, 60_000, &[ANY_FAULT; 12]),
    random("random-5", 5, 20_000, &[ANY_FAULT; 12]),
];

/// The scenarios that `make suite NAME=model` adds.
pub const LARGE: &[Scenario] = &[
    exhaustive("two-faults-3", 3, 0, &[WRITE, (AtRest, ANY_FAULT.1), ANY_FAULT]),
    exhaustive(
        "reordered-3",
        3,
        2,
        &[(Any, &[Write]), (Any, &[Crash, Wipe, Restore, Partition])],
    ),
    exhaustive("recover-twice-3", 3, 0, RECOVER),
    exhaustive("recover-while-shrinking-3", 3, 0, RECOVER_WHILE_SHRINKING),
    exhaustive("stale-poll-and-fault-3", 3, 0, STALE_POLLS),
    exhaustive(
        "snapshots-5",
        5,
        0,
        &[WRITE, (AtRest, &[Copy]), WRITE, (AtRest, &[Restore])],
    ),
    exhaustive("forced-5", 5, 0, &[(AtRest, &[Partition]), (AtRest, &[SetFlag]), WRITE]),
    exhaustive("recover-5", 5, 0, &[WRITE, (Any, &[Wipe]), (AtRest, &[Recover])]),
    random("long-random-3", 3, 600_000, &[ANY_FAULT; 12]),
    random("long-random-5", 5, 300_000, &[ANY_FAULT; 12]),
    random("disks-3", 3, 600_000, &[DISK_FAULT; 10]),
    random("disks-5", 5, 300_000, &[DISK_FAULT; 10]),
];
