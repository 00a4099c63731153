//! Decides which writes the cluster has disk space for, and whether this member pauses.
//!
//! Each member reports its room to the leader, which tells all of them the room of a quorum. A write is refused only if
//! that room is too small. A member that cannot keep up with the quorum pauses: it takes no entries until its backlog
//! fits (`disk_space.rs`).
//!
//! If a snapshot fits only in place of the member's state, the member discards that state, provided that a quorum of the
//! others holds all its entries. It keeps its log, term and vote, so Raft sees no change. With its empty state, it looks
//! like a joining member to everything else.

use std::collections::BTreeMap;

use proto::node::{CatchUp, ClusterSpace, MemberSpace, Room};

use crate::{
    consensus::Raft,
    disk_space::{DiskSpace, Pause},
    limits,
    member_id::MemberId,
    status::RaftStatus,
    time::{ProcessStall, Time},
};

/// The backlog of a member that has every entry, or knows of no leader.
const NO_BACKLOG: CatchUp = CatchUp {
    log_bytes: Some(0),
    snapshot_bytes: 0,
    held_index: 0,
};

/// The fate of this member's state machine.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum StateFate {
    Kept,
    /// The driver is about to discard it. The log no longer changes.
    Doomed,
    /// It is empty, so no entry can be applied to it. Only a snapshot after the log's end replaces it.
    Discarded,
}

/// This member's disk space, and its knowledge of the other members' space.
pub struct Space {
    own: DiskSpace,
    pause: Option<Pause>,
    state: StateFate,
    /// The time since which only discarding the state would let this member resume.
    outgrown_since: Option<Time>,
    /// The room of a quorum. It is `None` before the first leader.
    quorum: Option<Room>,
    backlog: CatchUp,
    /// The followers' reports to this leader.
    followers: BTreeMap<MemberId, Follower>,
    /// The followers that are paused or unreachable.
    absent: Vec<MemberId>,
}

/// A follower as its leader knows it.
struct Follower {
    report: Option<MemberSpace>,
    /// The time of the report, or that since which the leader has waited for the first. Other frames do not count: a
    /// member that cannot write a new term still relays reads.
    heard_at: Time,
}

impl Space {
    pub fn new() -> Self {
        Self {
            own: DiskSpace::UNLIMITED,
            pause: None,
            state: StateFate::Kept,
            outgrown_since: None,
            quorum: None,
            backlog: NO_BACKLOG,
            followers: BTreeMap::new(),
            absent: Vec::new(),
        }
    }

    /// Returns the space of a member that starts with a discarded state.
    pub fn without_state() -> Self {
        Self {
            pause: Some(Pause::default()),
            state: StateFate::Discarded,
            ..Self::new()
        }
    }

    pub fn state(&self) -> StateFate {
        self.state
    }

    pub fn record_own(&mut self, space: DiskSpace) {
        self.own = space;
    }

    pub fn is_paused(&self) -> bool {
        self.pause.is_some()
    }

    /// Returns the room by which this member admits writes.
    pub fn room(&self) -> Room {
        self.quorum.unwrap_or_else(|| self.own_room())
    }

    /// Pauses or resumes this member. A member that is `cut_off` cannot rely on a quorum without it, and may be needed
    /// for an election.
    pub fn decide(&mut self, raft: &Raft, is_cut_off: bool, now: Time) {
        if self.state == StateFate::Doomed {
            return;
        }
        let cluster = self.quorum.filter(|_| !is_cut_off).unwrap_or_default();
        // A member that accepts puts may lag for other reasons, and catches up like any other.
        let mut backlog = if self.is_short() { self.backlog } else { NO_BACKLOG };
        let is_held = raft.last_index() < backlog.held_index && raft.persisted() == raft.last_index();
        if !is_held || raft.leader().is_none() || self.state == StateFate::Discarded {
            backlog.held_index = 0;
        }
        if self.state == StateFate::Discarded {
            backlog.log_bytes = None;
        }
        self.pause = self.own.pause(cluster, backlog, self.is_paused());

        let is_outgrown = self.pause.is_some_and(|pause| pause.discards_state);
        self.outgrown_since = is_outgrown.then(|| self.outgrown_since.unwrap_or(now));
        if self
            .outgrown_since
            .is_some_and(|since| now >= since + limits::DISCARD_STATE_AFTER)
        {
            self.state = StateFate::Doomed;
        } else if let Some(pause) = &mut self.pause {
            pause.discards_state = false;
        }
    }

    /// Records that a snapshot has replaced this member's backlog.
    pub fn snapshot_arrived(&mut self) {
        self.backlog = NO_BACKLOG;
        self.state = StateFate::Kept;
        self.outgrown_since = None;
        self.pause = self.pause.map(|_| Pause::default());
    }

    pub fn report(&self, status: &mut RaftStatus) {
        status.room = self.room();
        status.pause = self.pause;
        status.absent_followers.clone_from(&self.absent);
    }

    fn is_short(&self) -> bool {
        !self.own_room().accepts_puts
    }

    fn own_room(&self) -> Room {
        if self.is_paused() {
            Room::default()
        } else {
            self.own.room
        }
    }
}

/// A follower's side.
impl Space {
    /// Returns this member's report for a Raft message to the leader. A member with space reports only in its
    /// responses to heartbeats.
    pub fn to_leader(&self, raft: &Raft, is_heartbeat_response: bool) -> Option<MemberSpace> {
        (is_heartbeat_response || self.is_short()).then(|| MemberSpace {
            room: Some(self.own_room()),
            is_paused: self.is_paused(),
            wants_snapshot: self.pause.is_some_and(|pause| pause.wants_snapshot),
            last_index: raft.last_index(),
        })
    }

    /// Records the contents of the leader's heartbeat.
    pub fn record_leader(&mut self, space: Option<ClusterSpace>) {
        self.quorum = space.and_then(|space| space.room);
        // A new leader cannot tell the backlog before this member's first report.
        let earlier = if self.is_paused() { self.backlog } else { NO_BACKLOG };
        self.backlog = space.map_or(NO_BACKLOG, |space| space.backlog.unwrap_or(earlier));
    }
}

/// The leader's side.
impl Space {
    /// Forgets the followers' reports, because the leader has changed.
    pub fn forget_followers(&mut self) {
        self.followers.clear();
        self.absent.clear();
    }

    /// Records a follower's report.
    pub fn record_follower(&mut self, id: MemberId, space: MemberSpace, now: Time) {
        let follower = Follower {
            report: Some(space),
            heard_at: now,
        };
        self.followers.insert(id, follower);
    }

    /// Returns the report of follower `id` if it is paused.
    pub fn paused_follower(&self, id: MemberId) -> Option<&MemberSpace> {
        self.report_of(id).filter(|follower| follower.is_paused)
    }

    /// Computes the room of a quorum. A voter that has not reported for `silence_max` has none.
    pub fn measure_quorum(&mut self, raft: &Raft, silence_max: Time, now: Time) {
        self.backlog = NO_BACKLOG;
        self.followers.retain(|id, _| raft.progress(*id).is_some());
        let followers = raft.all_progress().map(|(id, _)| id).filter(|id| *id != raft.id());
        for id in followers {
            self.followers.entry(id).or_insert(Follower {
                report: None,
                heard_at: now,
            });
        }
        let is_reachable = |id| {
            self.followers
                .get(&id)
                .is_some_and(|follower| now < follower.heard_at + silence_max)
        };
        let is_absent = |id: &MemberId| !is_reachable(*id) || self.paused_follower(*id).is_some();
        self.absent = self.followers.keys().copied().filter(is_absent).collect();
        let voters = raft.voters();
        let quorum = voters.len() / 2 + 1;
        let reachable = voters.into_iter().filter(|id| *id == raft.id() || is_reachable(*id));
        let reported = |id| Some(self.report_of(id)?.room.unwrap_or(Room::UNLIMITED));
        let room_of = |id| {
            if id == raft.id() {
                Some(self.own_room())
            } else {
                reported(id)
            }
        };
        let rooms: Vec<Option<Room>> = reachable.map(room_of).collect();
        // The loss of the quorum is no lack of space.
        if rooms.len() < quorum {
            return;
        }
        // After an election, the earlier result stays until the first reports contradict it.
        let least = room_of_quorum(&rooms, Room::default(), quorum);
        let most = room_of_quorum(&rooms, Room::UNLIMITED, quorum);
        let earlier = self.room();
        self.quorum = Some(Room {
            accepts_puts: earlier.accepts_puts.clamp(least.accepts_puts, most.accepts_puts),
            delete_bytes: earlier.delete_bytes.clamp(least.delete_bytes, most.delete_bytes),
        });
    }

    /// Returns the contents of a heartbeat to follower `id`. `held_index` returns [`CatchUp::held_index`].
    pub fn to_follower(&self, id: MemberId, raft: &Raft, held_index: impl FnOnce() -> u64) -> ClusterSpace {
        let is_short = |follower: &&MemberSpace| follower.room.is_some_and(|room| !room.accepts_puts);
        let backlog = self.report_of(id).filter(is_short).map(|follower| {
            let log = raft.log();
            let mebibytes = log.mebibytes().until(u64::MAX) - log.mebibytes().until(follower.last_index);
            // Any entry in flight may be the one that completes a MiB.
            let log_bytes = (mebibytes.saturating_sub(1) as u64) << 20;
            // The report may be older than the follower's last acknowledgement.
            let can_replay = follower.last_index.max(raft.matched(id)) >= log.truncated().index;
            CatchUp {
                log_bytes: can_replay.then_some(log_bytes),
                snapshot_bytes: self.own.state_bytes.max(1),
                held_index: held_index(),
            }
        });
        ClusterSpace {
            room: Some(self.room()),
            backlog,
        }
    }

    pub fn discount(&mut self, stall: ProcessStall) {
        for follower in self.followers.values_mut() {
            stall.discount(&mut follower.heard_at);
        }
    }

    fn report_of(&self, id: MemberId) -> Option<&MemberSpace> {
        self.followers.get(&id)?.report.as_ref()
    }
}

/// Returns the room that at least `quorum` of `rooms` have, if each missing one is `unknown`.
fn room_of_quorum(rooms: &[Option<Room>], unknown: Room, quorum: usize) -> Room {
    let rooms = rooms.iter().map(|room| room.unwrap_or(unknown));
    let mut delete_bytes: Vec<u64> = rooms.clone().map(|room| room.delete_bytes).collect();
    delete_bytes.sort_unstable();
    Room {
        accepts_puts: rooms.filter(|room| room.accepts_puts).count() >= quorum,
        delete_bytes: delete_bytes[delete_bytes.len() - quorum],
    }
}
