//! Checks of disks that fill up and are freed. The disks differ in size, and both the keys and another program use
//! their space. After each change and a period of writes, these rules must hold:
//!
//! ```text
//!   puts        are accepted if and only if a quorum of running voters has room for them
//!   deletes     succeed, and abandoned leases end, while a quorum has any space to speak of
//!   pauses      a member without room does not lead and takes no entries; one that could catch up is not paused
//! ```
//! The bounds restate docs/reference/failures.md. They do not use the replica's constants, so that a change there is noticed.

use checkers::{
    history::{Outcome, Record, Request},
    workload,
};
use proto::node::Room;
use replica::{DiskSpace, FreeSpace, Input, RaftStatus, Time};

use crate::{
    clients::PROBES,
    disk::CrashKind,
    swarm::{MS, S},
    world::{Index, World, trace_event},
};

const MIB: u64 = 1 << 20;
/// The space that each key is taken to use.
const KEY_BYTES: u64 = MIB / 2;
/// The free space below which a member has no room for puts, pauses beside a healthy quorum, and always pauses.
const PUT_BYTES: u64 = 40 * MIB;
const LOW_BYTES: u64 = 16 * MIB;
const LAST_BYTES: u64 = 2 * MIB;
/// The free space that deletes leave.
const DELETE_KEPT_BYTES: u64 = 4 * MIB;

const ROUNDS: u32 = 8;
const STEP: Time = Time::from_millis(20);
/// IDs of the abandoned leases start here, above those of the workloads.
const LEASES: i64 = 1 << 59;

/// The members' disks, and the keys that the check has written.
struct Disks {
    sizes: Vec<u64>,
    /// The bytes that another program uses on each disk.
    foreign: Vec<u64>,
    keys: Vec<String>,
}

impl World {
    pub fn check_full_disks(&mut self) {
        self.run_until(3 * S);
        self.end_faults();
        self.wait_for(20 * S, "the cluster is not ready", |world| {
            world.zones.is_set_up && world.is_idle()
        });
        let sizes = (0..self.members()).map(|_| MIB * self.rng.pick(&[70, 100, 400, 400]));
        let mut disks = Disks {
            sizes: sizes.collect(),
            foreign: vec![0; self.members()],
            keys: Vec::new(),
        };
        for _ in 0..ROUNDS {
            self.change_disks(&mut disks);
            self.judge.faults += 1;
            for _ in 0..self.rng.below(80) {
                self.write_to_disks(&mut disks);
                self.run_with_disks(&disks, STEP);
            }
            // This covers an election, a snapshot and the TTLs, one after another.
            self.run_with_disks(&disks, 9 * S);
            self.check_disk_rules(&disks);
        }
        disks.sizes.fill(1000 * MIB);
        disks.foreign.fill(0);
        (0..self.members()).for_each(|index| self.start(index));
        self.run_with_disks(&disks, 9 * S);
        self.check_disk_rules(&disks);
    }

    /// Fills or frees one disk or all of them, deletes the keys, or stops or starts a member.
    fn change_disks(&mut self, disks: &mut Disks) {
        let (index, choice) = (self.random_node(), self.rng.below(10));
        let left = MIB * self.rng.pick(&[0, 1, 10, 30]);
        trace_event!(self, "disk change {choice} at {index}, leaving {left} bytes");
        let fill = |world: &Self, disks: &mut Disks, index: Index| {
            disks.foreign[index] = disks.sizes[index].saturating_sub(world.state_bytes(index) + left);
        };
        match choice {
            0..=2 => fill(self, disks, index),
            3 => (0..self.members()).for_each(|index| fill(self, disks, index)),
            4 | 5 => disks.foreign[index] = 0,
            6 => disks.foreign.fill(0),
            7 => {
                for key in std::mem::take(&mut disks.keys) {
                    self.send_if_admitted(&workload::delete(key), |room| room.delete_bytes > 0);
                }
            }
            _ if self.running_members().len() < self.members() => {
                (0..self.members()).for_each(|index| self.start(index));
            }
            _ => self.go_down(index, CrashKind::Killed),
        }
    }

    /// Puts a new key, or grants a lease that is never renewed.
    fn write_to_disks(&mut self, disks: &mut Disks) {
        let number = self.clients.next;
        let request = if self.rng.permille(100) {
            Request::LeaseGrant {
                id: LEASES + number as i64,
                ttl_s: 2,
            }
        } else {
            let key = format!("disk/{number}");
            disks.keys.push(key.clone());
            workload::put(key, format!("{PROBES}.{number}"))
        };
        self.send_if_admitted(&request, |room| room.accepts_puts);
    }

    /// Sends `request` to a member that is not paused, if that member's API would admit it. Returns whether it did.
    fn send_if_admitted(&mut self, request: &Request, fits: impl Fn(Room) -> bool) -> bool {
        let mut active = self.running_members();
        active.retain(|index| self.status(*index).pause.is_none());
        let Some(index) = (!active.is_empty()).then(|| self.rng.pick(&active)) else {
            return false;
        };
        let is_admitted = fits(self.status(index).room);
        if is_admitted {
            self.send_request(index, None, PROBES + self.clients.next as u32, request, self.now);
        }
        is_admitted
    }

    /// Runs for `time`, while each member measures its disk every 100 ms on average.
    fn run_with_disks(&mut self, disks: &Disks, time: Time) {
        let end = self.now + time;
        while self.now < end {
            for index in self.running_members() {
                if self.rng.permille(200) {
                    let space = self.disk_space(disks, index);
                    let replica = &mut self.process(index).replica;
                    replica.hold_expiry(replica.status().room.delete_bytes == 0);
                    self.push(index, Input::DiskSpace(space));
                }
            }
            self.run_until(self.now + STEP);
        }
    }

    fn check_disk_rules(&mut self, disks: &Disks) {
        let (running, quorum) = (self.running_members(), self.members() / 2 + 1);
        let free: Vec<u64> = (0..self.members()).map(|index| self.free_bytes(disks, index)).collect();
        let facts = |world: &Self| {
            let member = |index: &Index| {
                let (status, free_mib) = (world.status(*index), free[*index] / MIB);
                let RaftStatus {
                    role,
                    last_index,
                    room,
                    pause,
                    ..
                } = status;
                format!("{index}: {role:?} at {last_index}, {free_mib} MiB free, {room:?}, {pause:?}")
            };
            let members: Vec<String> = running.iter().map(member).collect();
            format!("at {:?}: {members:#?}", world.now)
        };
        let Some(leader) = running.iter().copied().find(|index| self.leads(*index)) else {
            // The member with the newest log may be one that cannot write.
            let is_explained = running.len() < quorum || running.iter().any(|index| free[*index] < 2 * LAST_BYTES);
            return assert!(is_explained, "there is no leader: {}", facts(self));
        };
        let is_paused = |index: Index| self.status(index).pause.is_some();
        let count_with = |bytes| {
            let has_room = |index: &&Index| !is_paused(**index) && free[**index] > bytes;
            running.iter().filter(has_room).count()
        };
        let accepts_puts = count_with(PUT_BYTES) >= quorum;
        let accepts_deletes = count_with(DELETE_KEPT_BYTES) >= quorum;
        let floor = if accepts_puts { LOW_BYTES } else { LAST_BYTES };
        let (state_bytes, led) = (self.state_bytes(leader), self.status(leader));
        for &index in &running {
            let (status, free) = (self.status(index), free[index]);
            let can_replay = status.last_index >= led.truncated && free >= floor / 2 * 3;
            let can_install = led.applied > status.last_index
                && free > state_bytes + 2 * LAST_BYTES
                && free + self.state_bytes(index) > state_bytes + 2 * floor;
            let has_successor = running
                .iter()
                .any(|other| !is_paused(*other) && self.is_current(*other, leader));
            for (holds, problem) in [
                (status.room.accepts_puts == accepts_puts, "misjudges puts"),
                ((status.room.delete_bytes > 0) == accepts_deletes, "misjudges deletes"),
                (is_paused(index) || free >= floor, "has not paused"),
                (!is_paused(index) || !(can_replay || can_install), "has not resumed"),
                (!is_paused(index) || status.is_behind, "keeps its clients"),
                (!is_paused(index) || index != leader || !has_successor, "still leads"),
            ] {
                assert!(holds, "member {index} {problem}: {}", facts(self));
            }
        }
        let paused = running.iter().copied().filter(|index| is_paused(*index));
        let paused: Vec<_> = paused.map(|index| (index, self.status(index).last_index)).collect();
        self.zones.counts.pauses += paused.len() as u64;
        if accepts_deletes {
            let leases = self.process(leader).store().view().leases();
            assert!(leases.is_empty(), "leases {leases:?} do not end: {}", facts(self));
            let has_succeeded = self.succeeds(disks, &workload::delete("disk/none"));
            assert!(has_succeeded, "a delete fails: {}", facts(self));
        }
        if accepts_puts {
            let put = workload::put("probe", format!("{PROBES}.{}", self.clients.next));
            assert!(self.succeeds(disks, &put), "a put fails: {}", facts(self));
        }
        for (index, last_index) in paused.into_iter().filter(|(index, _)| free[*index] < 2 * LAST_BYTES) {
            let has_grown = self.status(index).last_index > last_index;
            assert!(!has_grown, "member {index} takes entries: {}", facts(self));
        }
    }

    /// Returns whether `request` succeeds within 500 ms.
    fn succeeds(&mut self, disks: &Disks, request: &Request) -> bool {
        let (process, records) = (PROBES + self.clients.next as u32, self.judge.history.len());
        let is_sent = self.send_if_admitted(request, |_| true);
        self.run_with_disks(disks, 500 * MS);
        let is_success = |record: &Record| matches!(record, Record::Operation(done) if done.process == process && matches!(done.outcome, Outcome::Ok(_)));
        is_sent && self.judge.history[records..].iter().any(is_success)
    }

    fn disk_space(&self, disks: &Disks, index: Index) -> DiskSpace {
        let free = self.free_bytes(disks, index);
        DiskSpace {
            room: Room {
                accepts_puts: free > PUT_BYTES,
                delete_bytes: free.saturating_sub(DELETE_KEPT_BYTES),
            },
            state: FreeSpace {
                bytes: free,
                low_bytes: LOW_BYTES,
                owed_bytes: 0,
            },
            state_bytes: self.state_bytes(index),
            ..DiskSpace::UNLIMITED
        }
    }

    fn free_bytes(&self, disks: &Disks, index: Index) -> u64 {
        disks.sizes[index].saturating_sub(disks.foreign[index] + self.state_bytes(index))
    }

    /// Returns the size of a running member's state, and 0 for any other member.
    fn state_bytes(&self, index: Index) -> u64 {
        let process = self.nodes[index].process.as_ref();
        process.map_or(0, |process| process.store().view().keys_total() * KEY_BYTES)
    }

    fn is_current(&self, index: Index, leader: Index) -> bool {
        self.status(index).last_index == self.status(leader).last_index
    }

    fn running_members(&self) -> Vec<Index> {
        (0..self.members())
            .filter(|index| self.nodes[*index].process.is_some())
            .collect()
    }
}
