//! Checks that a cluster makes progress although all members stall again and again, and their apply threads take
//! seconds for each checkpoint of long leases. Neither fault ends before the last step.
//!
//! ```text
//!   the cluster starts, or loses power    every member completes a write
//!   the leader is cut off                 it steps down, and a successor is elected
//!   a member is replaced                  the learner is added and promoted, and a voter is removed
//!   a short lease is abandoned            it expires
//!   the long leases are renewed           the renewals are acknowledged, and no lease ends early afterwards
//! ```

use checkers::{
    history::{Outcome, Record, Reply, Request},
    rng::Rng,
};
use prost::Message as _;
use proto::{
    LEASE_CLOCK_FROM,
    node::{Command, CommandBatch, Membership, RaiseVersion, command::Op, reconfigure::Change},
};
use replica::{Committed, Time};

use crate::{
    clients::PROBES,
    disk::CrashKind,
    liveness::put,
    member::ApplyTask,
    members::{MachineRole, add, reconfigure, voters},
    swarm::{MS, S, Swarm},
    users::by_root,
    world::{Index, MEMBERS_MAX, OpId, World, id_of, trace_event},
};

/// The IDs of the long leases, above those of the workloads and below those of the probes. The short ones follow.
const LONG_LEASES: std::ops::Range<i64> = 1 << 59..(1 << 59) + 3;
/// A TTL that outlasts the steps, and one that a new leader's grace of 5 minutes hardly covers.
const LASTING_TTL_S: i64 = 100_000;
const ENDING_TTL_S: i64 = 600;
const STEP_COUNT: usize = 6;
/// The shortest stall that a member notices, with a margin.
const STALL_MIN: Time = Time::from_millis(120);
const POLL: Time = Time::from_millis(10);

#[derive(Clone, Copy, Debug)]
enum Step {
    AllLosePower,
    LeaderIsCutOff,
    MemberIsReplaced,
    LeaseIsAbandoned,
    LongLeasesAreRenewed,
}

const STEPS: [Step; 5] = [
    Step::AllLosePower,
    Step::LeaderIsCutOff,
    Step::MemberIsReplaced,
    Step::LeaseIsAbandoned,
    Step::LongLeasesAreRenewed,
];

/// The pattern of a run's stalls.
#[derive(Clone, Copy, Debug)]
struct Stalls {
    length: Time,
    /// The longest time for which a member runs between two stalls. The shortest is half of that.
    gap_max: Time,
    are_simultaneous: bool,
}

impl Stalls {
    fn draw(election: Time, rng: &mut Rng) -> Self {
        // Stalls that outlast the election timeout rightly depose a leader, unless its followers stall with it.
        if rng.permille(250) {
            return Self {
                length: rng.between(election, 2 * election),
                gap_max: rng.between(election, 4 * election),
                are_simultaneous: true,
            };
        }
        Self {
            length: STALL_MIN + rng.between(MS, election / 5),
            gap_max: rng.between(election / 2, election),
            are_simultaneous: rng.permille(500),
        }
    }
}

impl Swarm {
    /// Makes the cluster free of other faults, and draws the time that a checkpoint of long leases takes to apply.
    pub fn prepare_for_stalls(&mut self, rng: &mut Rng) {
        let (heartbeat_ms, election_ms) = rng.pick(&[(30, 500), (100, 1_000), (300, 3_000)]);
        self.heartbeat = heartbeat_ms * MS;
        self.election = election_ms * MS;
        self.members = rng.pick(&[3, 3, 3, 5]);
        self.newcomers = 2;
        self.harms.clear();
        self.loss = 0;
        self.spike = 0;
        self.clients = 2;
        self.think = 2 * S;
        self.catch_up = rng.pick(&[5, 1_000]);
        self.checkpoint_apply = rng.pick(&[0, 3, 6, 6, 12]) * S;
        // Over minutes, a drift would exceed the checkers' tolerance.
        self.skew_ppm = 0;
    }
}

impl World {
    pub fn check_stalls(&mut self) {
        let stalls = Stalls::draw(self.swarm.election, &mut self.rng);
        trace_event!(self, "{stalls:?}");
        let mut run = Run {
            world: self,
            stalls,
            next_stalls: [Time::ZERO; MEMBERS_MAX],
        };
        run.write_everywhere();
        let version = LEASE_CLOCK_FROM;
        let raise = by_root(Op::RaiseVersion(RaiseVersion { version }));
        run.change_table(&raise, |table| table.version >= version);
        LONG_LEASES.for_each(|id| run.grant(id, LASTING_TTL_S));
        for _ in 0..STEP_COUNT {
            let step = run.world.rng.pick(&STEPS);
            run.take(step);
        }
        for id in LONG_LEASES {
            let revoke = |_| Request::LeaseRevoke { id };
            run.retry(revoke, |world, _| world.judge.ended_at(id).is_some());
        }
        // Waiting for a lease to end costs as much as the rest of the run.
        if run.world.rng.permille(250) {
            run.outlive_a_long_lease();
        }
        self.swarm.checkpoint_apply = Time::ZERO;
    }

    /// Returns the extra time that a member's apply thread needs for its next task.
    pub fn checkpoint_cost(&mut self, index: Index) -> Time {
        let cost = self.swarm.checkpoint_apply;
        match self.process(index).apply_queue.front() {
            Some(ApplyTask::Entries(entries)) if !cost.is_zero() && entries.iter().any(starts_leases) => cost,
            _ => Time::ZERO,
        }
    }

    /// Returns the outcome of the request of `process`, which has ended.
    fn outcome_of(&self, process: u32) -> &Outcome {
        let outcome = self.judge.history.iter().rev().find_map(|record| match record {
            Record::Operation(operation) if operation.process == process => Some(&operation.outcome),
            _ => None,
        });
        outcome.expect("the history holds every request that has ended")
    }
}

fn starts_leases(committed: &Committed<OpId>) -> bool {
    let batch = CommandBatch::decode(committed.entry.data.clone()).unwrap_or_default();
    let mut ops = batch.commands.iter().filter_map(|command| command.op.as_ref());
    ops.any(|op| matches!(op, Op::CheckpointLeases(checkpoint) if !checkpoint.ids.is_empty()))
}

/// A world whose members stall whenever time passes.
struct Run<'a> {
    world: &'a mut World,
    stalls: Stalls,
    next_stalls: [Time; MEMBERS_MAX],
}

/// The steps.
impl Run<'_> {
    fn take(&mut self, step: Step) {
        trace_event!(self.world, "{step:?}");
        self.world.judge.faults += 1;
        match step {
            Step::AllLosePower => {
                for index in self.world.sound() {
                    self.world.go_down(index, CrashKind::PowerLost);
                    self.world.start(index);
                }
            }
            Step::LeaderIsCutOff => self.cut_off_leader(),
            Step::MemberIsReplaced => self.replace_member(),
            Step::LeaseIsAbandoned => {
                let id = LONG_LEASES.end + self.world.clients.next as i64;
                self.grant(id, 2);
                self.until("a lease does not expire", |world| world.judge.ended_at(id).is_some());
            }
            Step::LongLeasesAreRenewed => LONG_LEASES.for_each(|id| self.renew(id)),
        }
        self.write_everywhere();
    }

    fn cut_off_leader(&mut self) {
        let leader_of = |world: &World| world.sound().into_iter().find(|index| world.leads(*index));
        self.until("no leader is elected", |world| leader_of(world).is_some());
        let leader = leader_of(self.world).expect("a leader was just found");
        for other in 0..self.world.members() {
            self.world.cut[leader][other] = 1;
            self.world.cut[other][leader] = 1;
        }
        self.until("a leader without a quorum stays", |world| !world.leads(leader));
        self.until("no successor is elected", |world| leader_of(world).is_some());
        self.world.cut = Default::default();
    }

    fn replace_member(&mut self) {
        let Some(spare) = self.world.nodes.iter().position(|node| node.role == MachineRole::Spare) else {
            return;
        };
        let new = id_of(spare);
        let old = self.world.rng.pick(&voters(self.world.judge.tables().last()));
        self.change_table(&reconfigure(add(new, true)), |table| table.member(new).is_some());
        self.change_table(&reconfigure(Change::Promote(new)), |table| voters(table).contains(&new));
        self.change_table(&reconfigure(Change::Remove(old)), |table| table.member(old).is_none());
    }

    /// Renews a lease, replaces the leader that acknowledged that, and waits for the lease to end. The judge checks
    /// that it does not end early.
    fn outlive_a_long_lease(&mut self) {
        let (id, ttl) = (LONG_LEASES.end, Time::from_secs(ENDING_TTL_S.unsigned_abs()));
        self.grant(id, ENDING_TTL_S);
        self.run_for(40 * S);
        self.renew(id);
        self.cut_off_leader();
        // This stops the clients.
        self.world.is_faulty = false;
        self.run_for(ttl);
        // Stalls that outlast the election timeout do not age a lease.
        let has_ended = |world: &World| world.judge.ended_at(id).is_some();
        self.until_within("a long lease does not expire", self.with_stalls(2 * ttl), has_ended);
    }
}

/// Requests, which are retried until they succeed.
impl Run<'_> {
    fn write_everywhere(&mut self) {
        for index in self.world.sound() {
            let deadline = self.deadline();
            while !matches!(self.request(index, unique_put, deadline), Outcome::Ok(_)) {}
        }
    }

    fn grant(&mut self, id: i64, ttl_s: i64) {
        let exists = Outcome::Failed(proto::Error::LeaseExist.text().to_owned());
        let is_granted = |_: &World, outcome: &Outcome| matches!(outcome, Outcome::Ok(_)) || *outcome == exists;
        self.retry(|_| Request::LeaseGrant { id, ttl_s }, is_granted);
    }

    fn renew(&mut self, id: i64) {
        let is_renewed =
            |_: &World, outcome: &Outcome| matches!(outcome, Outcome::Ok(Reply::LeaseKeepAlive { ttl_s: 1.., .. }));
        self.retry(|_| Request::LeaseKeepAlive { id }, is_renewed);
    }

    fn retry(&mut self, request: impl Fn(u32) -> Request, is_done: impl Fn(&World, &Outcome) -> bool) {
        let deadline = self.deadline();
        loop {
            let at = self.any_member();
            let outcome = self.request(at, &request, deadline);
            if is_done(self.world, &outcome) {
                return;
            }
        }
    }

    /// Sends the request that `request` builds from its process number, and returns its outcome. Fails at `deadline`.
    fn request(&mut self, at: Index, request: impl Fn(u32) -> Request, deadline: Time) -> Outcome {
        self.run_for(100 * MS);
        let (process, now) = (PROBES + self.world.clients.next as u32, self.world.now);
        let request = request(process);
        let problem = format!("member {at} does not complete {request:?}");
        assert!(now < deadline, "{problem}");
        let op = self.world.send_request(at, None, process, &request, now);
        self.until_within(&problem, deadline - now, |world| !world.clients.open.contains_key(&op));
        self.world.outcome_of(process).clone()
    }

    fn change_table(&mut self, command: &Command, is_done: impl Fn(&Membership) -> bool) {
        let deadline = self.deadline();
        while !is_done(self.world.judge.tables().last()) {
            assert!(self.world.now < deadline, "the cluster does not apply {:?}", command.op);
            let at = self.any_member();
            self.world.submit_operator_command(at, command.clone());
            self.run_for(S);
        }
    }

    fn any_member(&mut self) -> Index {
        let mut members = self.world.sound();
        members.retain(|index| self.world.nodes[*index].process.is_some());
        self.world.rng.pick(&members)
    }
}

fn unique_put(process: u32) -> Request {
    put(format!("{PROBES}.{process}"))
}

/// The passing of time.
impl Run<'_> {
    /// Returns the time by which the next goal must be reached. It allows for a few elections and for a few checkpoints.
    fn deadline(&self) -> Time {
        let swarm = &self.world.swarm;
        self.world.now + self.with_stalls(10 * S + 10 * swarm.election + 8 * swarm.checkpoint_apply)
    }

    /// Returns the time in which a member runs for `running`, on average.
    fn with_stalls(&self, running: Time) -> Time {
        let gap = self.stalls.gap_max * 3 / 4;
        running.mul_f64((gap + self.stalls.length).div_duration_f64(gap))
    }

    fn until(&mut self, problem: &str, is_done: impl Fn(&World) -> bool) {
        self.until_within(problem, self.deadline() - self.world.now, is_done);
    }

    fn until_within(&mut self, problem: &str, time: Time, is_done: impl Fn(&World) -> bool) {
        let deadline = self.world.now + time;
        while !is_done(self.world) {
            assert!(self.world.now < deadline, "{problem}");
            self.run_for(POLL);
        }
    }

    fn run_for(&mut self, time: Time) {
        let end = self.world.now + time;
        while self.world.now < end {
            self.begin_due_stalls();
            self.world.run_until(self.world.now + POLL);
        }
    }

    fn begin_due_stalls(&mut self) {
        let (Stalls { length, gap_max, .. }, now) = (self.stalls, self.world.now);
        for index in 0..self.world.members() {
            if self.next_stalls[index] > now {
                continue;
            }
            self.world.pause(index, length);
            self.next_stalls[index] = if self.stalls.are_simultaneous && index > 0 {
                self.next_stalls[0]
            } else {
                now + length + self.world.rng.between(gap_max / 2, gap_max)
            };
        }
    }
}
