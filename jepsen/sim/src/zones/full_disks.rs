//! Checks of disks that fill up and are freed. The disks differ in size, and both the keys and another program use
//! their space. After each change and a period of writes, these rules must hold:
//!
//! ```text
//!   puts        are accepted if and only if a quorum of running voters has room for them
//!   deletes     succeed, and abandoned leases end, while a quorum has any space to speak of
//!   pauses      a member without room does not lead and takes no entries; one that could catch up is not paused
//!   members     a change leaves a quorum of the voters that took entries when it was made
//!   discards    a member gives up its state only if a quorum of the others has stored a longer log
//! ```
//! The bounds restate docs/reference/failures.md. They do not use the replica's constants, so that a change there is noticed.

use checkers::{
    history::{Outcome, Record, Request},
    workload,
};
use proto::{
    DISCARD_STATE_FROM,
    node::{RaiseVersion, Room, command::Op, reconfigure::Change},
};
use replica::{DiskSpace, FreeSpace, Input, RaftStatus, Time};

use crate::{
    clients::PROBES,
    disk::CrashKind,
    engine::SimEngine,
    members::{reconfigure, voters},
    swarm::{MS, S},
    users::by_root,
    world::{Index, World, index_of, trace_event},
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
        let changes_members = self.swarm.newcomers > 0;
        if changes_members {
            self.enable_discards();
        }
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
            self.run_with_disks(&disks, self.settle_time());
            self.check_disk_rules(&disks);
            if changes_members && self.rng.permille(500) {
                self.change_members_beside_disks(&disks);
                self.check_disk_rules(&disks);
            }
        }
        disks.sizes.fill(1000 * MIB);
        disks.foreign.fill(0);
        (0..self.members()).for_each(|index| self.start(index));
        self.run_with_disks(&disks, 9 * S);
        self.check_disk_rules(&disks);
    }

    fn enable_discards(&mut self) {
        let (leader, version) = (self.agreed_leader().expect("the cluster is idle"), DISCARD_STATE_FROM);
        self.submit_operator_command(leader, by_root(Op::RaiseVersion(RaiseVersion { version })));
        self.wait_for(5 * S, "the version is not raised", World::allows_discards);
    }

    fn allows_discards(&self) -> bool {
        self.judge.tables().last().version >= DISCARD_STATE_FROM
    }

    /// Returns the time for an election, the wait before a discard, a snapshot and the TTLs, one after another.
    fn settle_time(&self) -> Time {
        if self.allows_discards() { 15 * S } else { 9 * S }
    }

    /// Asks for a random membership change, and checks that the cluster refuses one that would stop it.
    fn change_members_beside_disks(&mut self, disks: &Disks) {
        let (before, active, change) = (self.voter_indexes(), self.active_members(), self.draw_change());
        let is_too_small = before.len() <= 2 && matches!(change, Change::Remove(_));
        if active.is_empty() || is_too_small {
            return;
        }
        let has_paused = active.len() < self.running_members().len();
        let (at, changes) = (self.rng.pick(&active), self.judge.changes);
        trace_event!(self, "{at} is asked for {change:?}");
        self.submit_operator_command(at, reconfigure(change));
        let end = self.now + self.settle_time();
        while self.now < end && self.judge.changes == changes {
            self.run_with_disks(disks, STEP);
        }
        // A member can resume before the change, as when a new leader still has the entries that it missed.
        let active = [active, self.active_members()].concat();
        self.run_with_disks(disks, end.saturating_sub(self.now));
        self.zones.counts.changes_while_paused += u64::from(has_paused && self.judge.changes > changes);
        let after = self.voter_indexes();
        let working = after.iter().filter(|voter| active.contains(voter)).count();
        assert!(
            after == before || working > after.len() / 2,
            "the voters {before:?} became {after:?}, while only {active:?} took entries"
        );
    }

    /// Does what a real member does when its replica has decided to discard the state.
    fn discard_state(&mut self, index: Index) {
        let (log, voters) = (self.status(index).lineage(), self.voter_indexes());
        let holds = |other: &&Index| **other != index && self.nodes[**other].durable.last() > log.last_index;
        let holders = voters.iter().filter(holds).count();
        assert!(
            holders > voters.len() / 2,
            "member {index} discards its state, but only {holders} of {voters:?} hold its entries"
        );
        trace_event!(self, "{index} discards its state");
        self.zones.counts.discards += 1;
        self.go_down(index, CrashKind::Killed);
        let disk = &mut self.nodes[index].disk;
        disk.engine = SimEngine::new(self.swarm.engine_flush_every, self.rng.number());
        disk.discarded = Some(log);
        self.start(index);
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
            _ if self.running_members().len() < self.sound().len() => {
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
        let active = self.active_members();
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
                if self.status(index).pause.is_some_and(|pause| pause.discards_state) {
                    self.discard_state(index);
                }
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
        let (running, mut voters) = (self.running_members(), self.voter_indexes());
        let quorum = voters.len() / 2 + 1;
        voters.retain(|voter| running.contains(voter));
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
            let is_explained = voters.len() < quorum || running.iter().any(|index| free[*index] < 2 * LAST_BYTES);
            return assert!(is_explained, "there is no leader: {}", facts(self));
        };
        let is_paused = |index: Index| self.status(index).pause.is_some();
        let count_with = |bytes| {
            let has_room = |index: &&Index| !is_paused(**index) && free[**index] > bytes;
            voters.iter().filter(has_room).count()
        };
        let accepts_puts = count_with(PUT_BYTES) >= quorum;
        let accepts_deletes = count_with(DELETE_KEPT_BYTES) >= quorum;
        let floor = if accepts_puts { LOW_BYTES } else { LAST_BYTES };
        let (state_bytes, led) = (self.state_bytes(leader), self.status(leader));
        for &index in &running {
            let (status, free) = (self.status(index), free[index]);
            let has_state = self.running(index).is_some_and(|process| !process.store().is_empty());
            let can_replay = has_state && status.last_index >= led.truncated && free >= floor / 2 * 3;
            let can_discard = self.allows_discards() && accepts_puts && free > LAST_BYTES;
            let can_install = led.applied > status.last_index
                && (free > state_bytes + 2 * LAST_BYTES || can_discard)
                && free + self.state_bytes(index) > state_bytes + 2 * floor;
            let has_successor = voters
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
            .filter(|index| self.belongs(*index) && self.nodes[*index].process.is_some())
            .collect()
    }

    /// Returns the running members that are not paused.
    fn active_members(&self) -> Vec<Index> {
        let mut active = self.running_members();
        active.retain(|index| self.status(*index).pause.is_none());
        active
    }

    fn voter_indexes(&self) -> Vec<Index> {
        voters(self.judge.tables().last()).into_iter().map(index_of).collect()
    }
}
