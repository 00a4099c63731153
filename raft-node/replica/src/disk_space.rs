//! A member's measurement of its disks, and the space that it needs to take entries.

use proto::node::{CatchUp, Room};

/// Free space below which a member always pauses. It is left for votes, and for the small files that a member rewrites.
pub const PAUSE_FREE_BYTES: u64 = 2 << 20;
/// Number of times that an entry is stored: in the log, in its key's record and in its event.
const ENTRY_COPIES: u64 = 3;

/// The space on a member's disks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DiskSpace {
    /// The writes that this member has space for.
    pub room: Room,
    pub state: FreeSpace,
    /// The log's disk, if it is not the state's.
    pub log: Option<FreeSpace>,
    /// The size of the state's files, which a snapshot would replace.
    pub state_bytes: u64,
    /// The size of a snapshot that has partly arrived. It is reused or deleted by the next one.
    pub incoming_bytes: u64,
    /// Whether a write has run out of space, and waits.
    pub is_stalled: bool,
}

/// The free space of one disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FreeSpace {
    pub bytes: u64,
    /// The free space below which the member pauses, if the cluster accepts puts without it. The member keeps this space
    /// in order to compact later.
    pub low_bytes: u64,
    /// The space that it keeps in addition, to flush and to delete its data.
    pub owed_bytes: u64,
}

impl DiskSpace {
    /// The space of a member that has not measured its disks, or cannot.
    pub const UNLIMITED: Self = Self {
        room: Room::UNLIMITED,
        state: FreeSpace {
            bytes: u64::MAX,
            low_bytes: 0,
            owed_bytes: 0,
        },
        log: None,
        state_bytes: 0,
        incoming_bytes: 0,
        is_stalled: false,
    };

    /// Returns the pause of a member with this space, or `None` if it can take entries. `cluster` is the room of a quorum,
    /// and `backlog` is what this member has yet to receive.
    pub(crate) fn pause(&self, cluster: Room, backlog: CatchUp, is_paused: bool) -> Option<Pause> {
        // Returns the space to keep on `disk`, with its low mark multiplied by `halves` / 2. Without a quorum that
        // accepts puts, this member is needed to commit the deletes, and may use up that space.
        let kept = |disk: FreeSpace, halves: u64| {
            if cluster.accepts_puts {
                disk.low_bytes.max(PAUSE_FREE_BYTES) / 2 * halves + disk.owed_bytes
            } else {
                PAUSE_FREE_BYTES / 2 * halves
            }
        };
        let missing = |state_bytes: u64, halves: u64| {
            let on_log_disk = self.log.map_or(0, |log| kept(log, halves).saturating_sub(log.bytes));
            state_bytes.saturating_sub(self.state.bytes).max(on_log_disk)
        };
        let for_replay = |halves| {
            let log_bytes = backlog.log_bytes?;
            Some(missing(ENTRY_COPIES * log_bytes + kept(self.state, halves), halves))
        };
        // A member resumes at 1.5 times the space at which it pauses, so that it does not flap.
        if for_replay(if is_paused { 3 } else { 2 }) == Some(0) && !self.is_stalled {
            return None;
        }
        // The old state stays until the snapshot is installed. The margin afterwards is wider than that for a replay, so
        // that one snapshot does not lead to another.
        let margin = kept(self.state, 4)
            .saturating_sub(self.state_bytes)
            .max(2 * PAUSE_FREE_BYTES);
        let for_snapshot = missing((backlog.snapshot_bytes + margin).saturating_sub(self.incoming_bytes), 3);
        // A size of 0 means that no leader offers a snapshot.
        let for_snapshot = (backlog.snapshot_bytes > 0).then_some(for_snapshot);
        // The last resort is to delete the old state first. Recording that takes a little space too.
        let freed_bytes = self.state_bytes + self.incoming_bytes;
        let needed_bytes = (backlog.snapshot_bytes + kept(self.state, 4)).saturating_sub(freed_bytes);
        let may_discard = backlog.held_index > 0 && cluster.accepts_puts;
        let for_discard = missing(needed_bytes.max(PAUSE_FREE_BYTES), 3);
        let wants_snapshot = for_snapshot == Some(0) && !self.is_stalled;
        let needs_discard = for_discard == 0 && !wants_snapshot && !self.is_stalled;
        let ways = [for_replay(3), for_snapshot, may_discard.then_some(for_discard)];
        Some(Pause {
            missing_bytes: ways.into_iter().flatten().min().unwrap_or(0),
            wants_snapshot,
            discards_state: needs_discard && may_discard,
            awaits_discard: needs_discard && !may_discard && cluster.accepts_puts && for_snapshot.is_some(),
        })
    }
}

/// The state of a member that takes no entries for lack of disk space.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Pause {
    /// The space that must be freed before the member resumes. It is 0 while the member is about to.
    pub missing_bytes: u64,
    /// Whether the member catches up through a snapshot, because that fits and the missed entries do not.
    pub wants_snapshot: bool,
    /// Whether the snapshot fits only in place of the member's state. The driver must then delete the state, keep the log,
    /// and restart with [`crate::Replica::without_state`].
    pub discards_state: bool,
    /// Whether discarding the state would resume the member, but its leader does not allow that.
    pub awaits_discard: bool,
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Decides for a member with a state of 100 MiB and a low mark of 16 MiB. All sizes are in MiB.
    fn decide(free: u64, accepts_puts: bool, backlog: (Option<u64>, u64), is_paused: bool) -> Option<(u64, bool)> {
        let space = DiskSpace {
            state: FreeSpace {
                bytes: free << 20,
                low_bytes: 16 << 20,
                owed_bytes: 0,
            },
            state_bytes: 100 << 20,
            ..DiskSpace::UNLIMITED
        };
        let cluster = Room {
            accepts_puts,
            delete_bytes: 0,
        };
        let backlog = CatchUp {
            log_bytes: backlog.0.map(|mebibytes| mebibytes << 20),
            snapshot_bytes: backlog.1 << 20,
            held_index: 0,
        };
        let pause = space.pause(cluster, backlog, is_paused)?;
        Some((pause.missing_bytes >> 20, pause.wants_snapshot))
    }

    #[test]
    fn member_pauses_and_resumes_by_its_free_space_and_its_backlog() {
        const CURRENT: (Option<u64>, u64) = (Some(0), 100);
        for (free, accepts_puts, backlog, is_paused, expected) in [
            (16, true, CURRENT, false, None),
            (15, true, CURRENT, false, Some((9, false))),
            (23, true, CURRENT, true, Some((1, false))),
            (24, true, CURRENT, true, None),
            // The quorum needs this member.
            (2, false, CURRENT, false, None),
            (3, false, CURRENT, true, None),
            (1, false, CURRENT, false, Some((2, false))),
            // The missed entries must fit, or else a snapshot.
            (53, true, (Some(10), 100), true, Some((1, false))),
            (54, true, (Some(10), 100), true, None),
            (103, true, (None, 100), true, Some((1, false))),
            (104, true, (None, 100), true, Some((0, true))),
            (104, true, (Some(500), 100), true, Some((0, true))),
            // The others have deleted most keys, which frees this member's disk only through a snapshot.
            (15, true, (Some(0), 5), true, Some((0, true))),
            (15, true, (Some(0), 0), true, Some((9, false))),
        ] {
            let case = (free, accepts_puts, backlog, is_paused);
            assert_eq!(decide(free, accepts_puts, backlog, is_paused), expected, "{case:?}");
        }
    }

    #[test]
    fn state_is_discarded_only_if_nothing_else_fits_and_the_cluster_can_do_without_it() {
        // The state takes 100 MiB, and the member must have 32 MiB left after the snapshot.
        for (free, snapshot, held_index, accepts_puts, expected) in [
            (10, 78, 7, true, (0, true)),
            (10, 79, 7, true, (1, false)),
            (1, 20, 7, true, (1, false)),
            (82, 78, 7, true, (0, false)),
            (10, 78, 0, true, (72, false)),
            (10, 78, 7, false, (72, false)),
        ] {
            let space = DiskSpace {
                state: FreeSpace {
                    bytes: free << 20,
                    low_bytes: 16 << 20,
                    owed_bytes: 0,
                },
                state_bytes: 100 << 20,
                ..DiskSpace::UNLIMITED
            };
            let cluster = Room {
                accepts_puts,
                delete_bytes: 0,
            };
            let backlog = CatchUp {
                log_bytes: None,
                snapshot_bytes: snapshot << 20,
                held_index,
            };
            let pause = space.pause(cluster, backlog, true).unwrap();
            let case = (free, snapshot, held_index, accepts_puts);
            assert_eq!((pause.missing_bytes >> 20, pause.discards_state), expected, "{case:?}");
            assert_eq!(pause.awaits_discard, held_index == 0, "{case:?}");
        }
    }

    #[test]
    fn stalled_write_or_full_log_disk_pauses_a_member() {
        let backlog = CatchUp {
            log_bytes: Some(0),
            snapshot_bytes: 1,
            held_index: 0,
        };
        let stalled = DiskSpace {
            is_stalled: true,
            ..DiskSpace::UNLIMITED
        };
        let full_log = DiskSpace {
            log: Some(FreeSpace {
                bytes: 0,
                low_bytes: 0,
                owed_bytes: 0,
            }),
            ..DiskSpace::UNLIMITED
        };
        for (space, missing_bytes) in [(stalled, 0), (full_log, 3 << 20)] {
            let pause = Pause {
                missing_bytes,
                ..Pause::default()
            };
            assert_eq!(space.pause(Room::UNLIMITED, backlog, false), Some(pause));
        }
    }
}
