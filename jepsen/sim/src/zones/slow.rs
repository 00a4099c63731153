//! Checks of members that are slow but alive. Each run slows down the leader, a follower or all members in one way,
//! under a fixed rate of writes, and then heals them.
//!
//! ```text
//!   leadership  leaves a leader with a much slower disk or process within 10 s, in one term, and moves for no other reason
//!   behind      only a single slow member is ever behind; it is so in time, and without a break
//!   healing     no member stays behind, and a preferred zone leads again
//! ```
//! The bounds restate docs/reference/failures.md. They do not use the replica's constants, so that a change there is noticed.

use proto::node::{PeerFrame, peer_frame::Body};
use replica::{Time, decode_message};

use super::operator::prefer;
use crate::{
    swarm::{MS, S},
    world::{Index, World, trace_event},
};

/// A way in which a member is slow.
#[derive(Clone, Copy, Debug)]
pub enum Slowness {
    /// An fsync takes this many ms.
    Disk(u32),
    /// Its links take this many ms each way.
    Link(u32),
    /// Its links take this many ms to send an entry, and all other frames queue behind the entries.
    Narrow(u32),
    /// Its links lose this percentage of frames, which TCP resends after 200 ms.
    Loss(u64),
    /// Its process, or its apply thread, repeatedly stops for this many ms.
    Pause(u32),
    Apply(u32),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Victim {
    Leader,
    PreferredLeader,
    Follower,
    All,
}

/// When something has to happen, in ms from the start of the fault.
#[derive(Clone, Copy, Debug)]
enum Due {
    Never,
    /// The fault is close to a threshold.
    Maybe,
    By(u32),
}

const VICTIMS: [Victim; 4] = [Victim::Leader, Victim::PreferredLeader, Victim::Follower, Victim::All];
/// Each fault, when leadership leaves the only member that has it, and when that member is behind.
const FAULTS: [(Slowness, Due, Due); 17] = [
    (Slowness::Disk(100), Due::By(6_000), Due::Never),
    (Slowness::Disk(2_000), Due::By(500), Due::By(1_300)),
    (Slowness::Link(100), Due::Never, Due::Never),
    (Slowness::Narrow(150), Due::Never, Due::By(2_500)),
    (Slowness::Pause(200), Due::By(10_000), Due::Never),
    (Slowness::Apply(3_000), Due::By(10_000), Due::By(1_300)),
    (Slowness::Disk(15), Due::Never, Due::Never),
    (Slowness::Disk(40), Due::Maybe, Due::Never),
    (Slowness::Disk(400), Due::By(500), Due::Maybe),
    (Slowness::Link(20), Due::Never, Due::Never),
    (Slowness::Pause(80), Due::Never, Due::Never),
    (Slowness::Narrow(10), Due::Never, Due::Never),
    (Slowness::Loss(1), Due::Never, Due::Never),
    (Slowness::Loss(40), Due::Never, Due::Never),
    (Slowness::Pause(20), Due::Never, Due::Never),
    (Slowness::Apply(30), Due::Never, Due::Never),
    (Slowness::Apply(700), Due::By(6_000), Due::Never),
];

const PERIOD: Time = Time::from_secs(25);
const STEP: Time = Time::from_millis(10);
const STEPS_PER_WRITE: u32 = 5;
/// Time for which a process or an apply thread runs between two stops.
const RUNS_FOR: Time = Time::from_millis(20);

impl Due {
    fn allows(self, has_happened: bool, elapsed: Time) -> bool {
        match self {
            Self::Never => !has_happened,
            Self::Maybe => true,
            Self::By(ms) => has_happened || elapsed < ms * MS,
        }
    }
}

impl World {
    pub fn check_slow_members(&mut self, case: u64) {
        let victim = VICTIMS[case as usize % VICTIMS.len()];
        let (slowness, leaves, behind) = FAULTS[case as usize / VICTIMS.len() % FAULTS.len()];
        let (leaves, behind) = match (victim, slowness) {
            (Victim::All, _) => (Due::Never, Due::Never),
            (Victim::Follower, _) => (Due::Never, behind),
            (_, Slowness::Narrow(_)) => (leaves, leaves),
            _ => (leaves, behind),
        };
        let leader = self.settle_for(victim);
        let slow = (leader + usize::from(victim == Victim::Follower)) % self.members();
        for (index, node) in self.nodes.iter_mut().enumerate() {
            node.slowness = (index == slow || victim == Victim::All).then_some(slowness);
        }
        trace_event!(self, "{slowness:?} at {victim:?} {slow}");
        self.judge.faults += 1;
        let (began, term, mut was_behind) = (self.now, self.status(leader).term, false);
        self.write_for(PERIOD, slow, |world| {
            let (elapsed, terms) = (world.now - began, world.highest_term() - term);
            let is_behind = world.status(slow).is_behind;
            let flaps = std::mem::replace(&mut was_behind, is_behind) && !is_behind;
            for (holds, problem) in [
                (terms <= 1, "too many elections"),
                (leaves.allows(terms > 0, elapsed), "wrong leader"),
                (behind.allows(is_behind, elapsed), "wrong state of the slow member"),
                (!flaps, "the slow member flaps"),
                (
                    world.count_behind() == usize::from(is_behind),
                    "another member is behind",
                ),
            ] {
                assert!(
                    holds,
                    "{problem} after {elapsed:?} of {slowness:?} at {victim:?} {slow}: {}",
                    world.describe()
                );
            }
        });
        self.heal_slow_members(slow);
        let terms = self.highest_term() - term;
        let terms_max = 1 + u64::from(victim == Victim::PreferredLeader);
        assert!(terms <= terms_max, "{terms} elections after {slowness:?} at {victim:?}");
    }

    /// Returns the time that slow members add to a `frame`, or to a ping.
    pub fn slow_link_delay(&mut self, from: Index, to: Index, frame: Option<&PeerFrame>) -> Time {
        match self.nodes[from].slowness.or(self.nodes[to].slowness) {
            Some(Slowness::Link(ms)) => ms * MS,
            Some(Slowness::Loss(percent)) if self.rng.permille(10 * percent) => 200 * MS,
            Some(Slowness::Narrow(ms)) => {
                let entries = match frame.and_then(|frame| frame.body.as_ref()) {
                    Some(Body::Raft(bytes)) => decode_message(bytes).map_or(0, |message| message.entries.len()),
                    _ => 0,
                };
                let busy_until = &mut self.zones.busy_until[from][to];
                *busy_until = self.now.max(*busy_until) + ms * MS * entries as u32;
                *busy_until - self.now
            }
            _ => Time::ZERO,
        }
    }

    /// Ends the workloads, sets the preferred zones that `victim` needs, and returns the leader.
    fn settle_for(&mut self, victim: Victim) -> Index {
        self.run_until(3 * S);
        self.end_faults();
        self.wait_for(20 * S, "the cluster is not ready", |world| {
            world.zones.is_set_up && world.is_idle()
        });
        let leader = self.settle();
        let preferred = (victim == Victim::PreferredLeader).then(|| self.zone_of(leader));
        self.apply_zone_change(prefer(preferred.as_slice()));
        let phase = self.rng.between(2 * S, 3 * S);
        self.run_until(self.now + phase);
        leader
    }

    fn heal_slow_members(&mut self, slow: Index) {
        for node in &mut self.nodes {
            node.slowness = None;
        }
        // Frames that are already queued keep their arrival times.
        let drained = self.zones.busy_until.iter().flatten().fold(self.now, |a, b| a.max(*b));
        self.run_until(drained);
        // The last slow fsync takes up to 4 s.
        self.write_for(8 * S, slow, |_| {});
        assert_eq!(self.count_behind(), 0, "a healed member is still behind");
        self.settle();
        self.wait_for(8 * S, "requests are still pending", Self::is_idle);
    }

    /// Writes for `time` through the members other than `slow`, and calls `check` after each step.
    fn write_for(&mut self, time: Time, slow: Index, mut check: impl FnMut(&Self)) {
        for step in 0..time.div_duration_f32(STEP) as u32 {
            for index in 0..self.members() {
                self.stop_again(index);
            }
            if step.is_multiple_of(STEPS_PER_WRITE) {
                let offset = 1 + self.rng.below(self.members() as u64 - 1) as usize;
                self.write_at((slow + offset) % self.members());
            }
            self.run_until(self.now + STEP);
            check(self);
        }
    }

    /// Stops the process or the apply thread of a slow member, if it has had its time to run.
    fn stop_again(&mut self, index: Index) {
        let node = &mut self.nodes[index];
        match node.slowness {
            Some(Slowness::Pause(ms)) if node.paused_until + RUNS_FOR <= self.now => {
                let long = self.rng.between(ms * MS * 9 / 10, ms * MS);
                self.pause(index, long);
            }
            Some(Slowness::Apply(ms)) if node.apply_stalls_until + RUNS_FOR <= self.now => {
                node.apply_stalls_until = self.now + self.rng.between(ms * MS * 2 / 3, ms * MS);
            }
            _ => {}
        }
    }

    fn count_behind(&self) -> usize {
        (0..self.members())
            .filter(|index| self.status(*index).is_behind)
            .count()
    }

    fn highest_term(&self) -> u64 {
        (0..self.members()).fold(0, |term, index| term.max(self.status(index).term))
    }
}
