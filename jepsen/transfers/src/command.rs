//! One running command. Each turn makes one probe or takes one step, so that other events fall between them.

use std::{fmt, time::Duration};

use dipper_client::Error;
use proto::{
    MovePhase, Prefixes,
    etcdserverpb::alarm_request::AlarmAction,
    node::{Custody, Follow, PrefixMove, Standby, command::Op, move_step},
};
use transfer::plan::{self, Intent, Outcome, Plan, Probe, Refusal, Request, Route, Side, Step};

use crate::{
    cluster::{GROUPS, move_step},
    copy::{BUMP, Failed},
    rules::{Broken, Cause, has_copy, served},
    world::World,
};

/// Number of names by which the trace tells commands apart.
const NAMES: u64 = 100_000;
const PAUSE_MAX: Duration = Duration::from_secs(4);
pub const LEASE_GRACE: Duration = Duration::from_secs(30);

/// The command line of an operator.
#[derive(Clone, Debug)]
pub struct Invocation {
    pub intent: Intent,
    pub source: usize,
    pub destination: usize,
    /// The group that moves, or `None` for all keys.
    pub group: Option<usize>,
    pub is_forced: bool,
    pub refills: bool,
    /// The cluster for which the credentials are wrong.
    pub rejected: Option<usize>,
}

pub struct Running {
    pub invocation: Invocation,
    plan: Plan,
    /// The probes of the source and the destination.
    probes: [Option<Probe>; 2],
    is_fresh: [bool; 2],
    /// Whether the destination served each group when it was last probed, and had done so since its opening.
    served: [(bool, bool); 2],
    /// Whether the source had a copy of each group when it was last probed.
    had_copy: [bool; 2],
    cause: Cause,
    /// The step that was chosen, and is taken in the next turn.
    step: Option<Step>,
    arrival: Option<PrefixMove>,
    /// The first refusal.
    pub refusal: Option<Refusal>,
}

impl Invocation {
    pub fn prefixes(&self) -> Prefixes {
        Prefixes::new(self.group.map(|group| GROUPS[group].into()))
    }

    fn groups(&self) -> impl Iterator<Item = usize> + use<> {
        let own = self.group;
        (0..GROUPS.len()).filter(move |group| own.is_none_or(|own| own == *group))
    }

    fn cluster(&self, side: Side) -> usize {
        match side {
            Side::Source => self.source,
            Side::Destination => self.destination,
        }
    }
}

impl fmt::Display for Invocation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let keys = self.group.map_or("all", |group| GROUPS[group]);
        let force = if self.is_forced { " by force" } else { "" };
        write!(
            f,
            "{:?} {keys} from {} to {}{force}",
            self.intent, self.source, self.destination
        )
    }
}

impl World {
    pub fn start(&mut self, invocation: Invocation) -> Running {
        let nonce = self.rng.number();
        self.note("start", format_args!("of {}: {invocation}", nonce % NAMES));
        let command = plan::Command {
            intent: invocation.intent,
            prefixes: invocation.prefixes(),
            source_endpoints: vec![invocation.source.to_string()],
            destination_endpoints: vec![invocation.destination.to_string()],
            pause_max: PAUSE_MAX,
            lease_grace: LEASE_GRACE,
            revision_bump: BUMP,
            is_forced: invocation.is_forced,
            allows_empty: false,
            refills: invocation.refills,
            is_dry_run: false,
            nonce,
        };
        Running {
            invocation,
            plan: Plan::new(command),
            probes: [None, None],
            is_fresh: [false; 2],
            served: [(false, false); 2],
            had_copy: [false; 2],
            cause: Cause {
                disasters: self.rules.disasters,
                ..Cause::default()
            },
            step: None,
            arrival: None,
            refusal: None,
        }
    }

    /// Gives a command one turn, and returns its outcome if it has ended.
    pub fn turn(&mut self, command: &mut Running) -> Result<Option<Outcome>, Broken> {
        let name = command.plan.command().nonce % NAMES;
        if let Some(step) = command.step.take() {
            match self.take(command, &step)? {
                Ok(()) => command.plan.succeed(),
                Err(why) => {
                    self.note("failure", format_args!("of {name}: {why}"));
                    command.plan.fail();
                }
            }
            command.is_fresh = [false; 2];
            return Ok(None);
        }
        let first = self.rng.below(2) as usize;
        if let Some(side) = [first, 1 - first].into_iter().find(|side| !command.is_fresh[*side])
            && command.plan.needs_probes()
        {
            command.probes[side] = Some(self.probe(command, [Side::Source, Side::Destination][side]));
            command.is_fresh[side] = true;
            return Ok(None);
        }
        let [Some(source), Some(destination)] = &command.probes else {
            unreachable!("a command begins with both probes");
        };
        match command.plan.next(source, destination) {
            Ok(Step::Done(outcome)) => {
                let kind = format!("{outcome:?}");
                let kind = kind.split(" {").next().unwrap_or_default();
                self.note(
                    &format!("{:?}: {kind}", command.invocation.intent),
                    format_args!("of {name}"),
                );
                return Ok(Some(outcome));
            }
            Ok(step) => {
                self.note("step", format_args!("of {name}: {step:?}"));
                self.judge(command, &step)?;
                command.step = Some(step);
            }
            Err(refusal) => {
                let kind = format!("{refusal:?}");
                let kind = kind.split(['(', ' ']).next().unwrap_or_default();
                self.note(&format!("refusal: {kind}"), format_args!("of {name}"));
                command.refusal.get_or_insert(refusal);
                command.plan.fail();
                command.is_fresh = [false; 2];
            }
        }
        Ok(None)
    }

    fn probe(&mut self, command: &mut Running, side: Side) -> Probe {
        let at = command.invocation.cluster(side);
        for group in 0..GROUPS.len() {
            if side == Side::Source {
                command.had_copy[group] = has_copy(&self.clusters[at].view(), group);
            } else {
                let is_served = served(&mut self.clusters[at], group, self.now_ms).is_some();
                command.served[group] = (is_served, self.rules.is_intact[at][group]);
            }
        }
        let error = Error::Timeout { cause: String::new() };
        if self.clusters[at].is_stopped(self.now_ms) || self.is_faulty(30) {
            Probe::Silent(error)
        } else if command.invocation.rejected == Some(at) || self.is_faulty(10) {
            Probe::Rejected(error)
        } else {
            Probe::Up(Box::new(self.clusters[at].observe(&command.plan.probed_prefixes())))
        }
    }

    /// Checks a step that destroys or gives up something against the state at the time of the probes, and records who
    /// answers for it.
    fn judge(&mut self, command: &mut Running, step: &Step) -> Result<(), Broken> {
        let invocation = &command.invocation;
        let is_silent = |side: usize| matches!(command.probes[side], Some(Probe::Silent(_)));
        let is_etcd = self.clusters[invocation.destination].is_etcd;
        let is_raced = self
            .rules
            .is_raced([invocation.source, invocation.destination], &command.cause);
        match (invocation.intent, step) {
            _ if is_raced => {}
            (Intent::End, Step::Send(..)) => {
                // The operator may also have named a cluster that is not the source.
                command.cause.is_vouched = invocation.is_forced || is_silent(0);
                let revision = self.clusters[invocation.destination].view().revision();
                command.cause.raises_from = is_silent(0).then_some(revision);
            }
            (Intent::Abandon, Step::Send(Side::Source, request))
                if invocation.is_forced && !command.cause.is_vouched =>
            {
                let is_plain = matches!(request, Request::Move(move_step::Step::Abandon(_)));
                if !is_plain && !is_silent(1) && !is_etcd && invocation.groups().any(|group| command.served[group].0) {
                    return Err("the source is reopened although its destination responds and serves the keys".into());
                }
                command.cause.is_vouched = !is_plain;
                let source = &self.clusters[invocation.source];
                let can_raise = !source.is_etcd && source.view().membership().version >= proto::TRANSFERS_FROM;
                let must_raise = !is_plain && is_silent(1) && (can_raise || invocation.group.is_some());
                command.cause.raises_from = must_raise.then(|| source.view().revision());
            }
            (_, Step::RemoveKeys(side, moved)) => {
                let group = GROUPS
                    .iter()
                    .position(|group| moved.prefixes == [*group])
                    .expect("one group moves");
                let own = self.clusters[invocation.cluster(*side)].view();
                let is_replaced = match (moved.phase(), side) {
                    (MovePhase::Arriving, Side::Source) => invocation.is_forced,
                    (MovePhase::Arriving, Side::Destination) => {
                        moved.completed_by().is_none() || command.had_copy[group] || invocation.is_forced
                    }
                    (_, Side::Source) => command.served[group].0 && (command.served[group].1 || invocation.is_forced),
                    (_, Side::Destination) => command.had_copy[group] && self.rules.is_intact[invocation.source][group],
                };
                if !is_replaced && has_copy(&own, group) {
                    return Err(format!(
                        "a copy of {} is deleted without a verified replacement",
                        GROUPS[group]
                    ));
                }
            }
            _ => {}
        }
        Ok(())
    }

    /// Takes a step, which may fail before, while or after it takes effect.
    fn take(&mut self, command: &mut Running, step: &Step) -> Result<Result<(), Failed>, Broken> {
        let invocation = command.invocation.clone();
        let (source, at) = (invocation.source, invocation.destination);
        let prefixes = invocation.prefixes();
        let state = self.clusters[source].view();
        if let Step::Send(side, _) | Step::RemoveKeys(side, _) = step {
            return self.send(command, *side, step);
        }
        let is_unreachable = [source, at].iter().any(|at| self.clusters[*at].is_stopped(self.now_ms));
        // A command that waits is interrupted, or its pause runs out, in the end.
        if self.is_faulty(30) || (is_unreachable && self.rng.permille(300)) {
            return Ok(Err("timeout".into()));
        }
        let is_readable = state.custody().admits(proto::Access::Read).is_ok();
        let finishes = !self.is_faulty(100);
        let standby = Standby {
            prefixes: prefixes.as_slice().to_vec(),
            source_id: self.clusters[source].id,
            source_endpoints: Vec::new(),
        };
        let before = self.clusters[at].observe(&prefixes);
        if matches!(step, Step::Fill { .. }) && !before.keeps_transfers() {
            // Before cluster version 11, a request to open a standby cannot name its fill, and would open the next one.
            self.late
                .retain(|(target, op, _)| *target != at || !matches!(op, Op::Follow(_)));
        }
        let mut destination = self.destination(at);
        let result = match step {
            Step::Wait(_) | Step::AwaitLeaseGrace => return Ok(Ok(())),
            _ if is_unreachable => Err("timeout".into()),
            Step::Check(_) if prefixes.is_empty() => Ok(()),
            Step::Check(_) => state
                .leases_within(&prefixes)
                .1
                .map_or(Ok(()), |error| Err(error.to_string())),
            Step::Fill { .. } | Step::Prepare | Step::CopyIn(_) if !is_readable => Err("the source is closed".into()),
            Step::Fill { previous_id } if *previous_id != before.fill_id() => Err("another fill has begun".into()),
            Step::Fill { .. } => destination.fill(&state, standby, finishes),
            Step::Prepare => (destination.compare(&state, &prefixes))
                .and_then(|()| destination.replay(&state, &prefixes, state.revision())),
            Step::CopyIn(arrival) => {
                command.arrival = Some(arrival.clone());
                let expected = destination.apply(move_step(move_step::Step::Expect(arrival.clone())));
                expected.and_then(|_| destination.load(&state, arrival, state.revision(), 0))
            }
            Step::CopyRest {
                route,
                move_id,
                revision,
            } => {
                let closed = state.moved().overlapping(&prefixes);
                match command.arrival.as_ref().filter(|_| *route == Route::Arrival) {
                    // The model can read the keys at that revision only while they are closed.
                    Some(_) if closed.is_none_or(|moved| moved.id != *move_id) => Err("reopened".into()),
                    Some(arrival) => destination.load(&state, arrival, *revision, *move_id),
                    None if state.revision() < *revision => Err("the source is behind".into()),
                    None => destination.replay(&state, &prefixes, *revision),
                }
            }
            Step::Send(..) | Step::RemoveKeys(..) | Step::Done(_) => unreachable!("these steps were handled before"),
        };
        if self.clusters[at].observe(&prefixes).fill_id() != before.fill_id() {
            // Before cluster version 11, a request to open a standby cannot name the fill that it is meant for.
            if before.custody.is_standby() && !before.keeps_transfers() {
                self.rules.destroy(at);
            }
            self.rules.is_restored[at] = self.rules.is_restored[source];
            self.rules.is_intact[at] = [false; 2];
        }
        Ok(result)
    }

    fn send(&mut self, command: &Running, side: Side, step: &Step) -> Result<Result<(), Failed>, Broken> {
        let invocation = &command.invocation;
        let at = invocation.cluster(side);
        let cause = Cause {
            other: Some(invocation.source + invocation.destination - at),
            ..command.cause.clone()
        };
        let op = match step.clone() {
            Step::RemoveKeys(_, moved) => move_step(move_step::Step::RemoveCopy(moved)),
            Step::Send(_, Request::Alarm(request)) => Op::Alarm(request),
            Step::Send(_, Request::Move(step)) => move_step(step),
            Step::Send(_, Request::Raise(request)) => Op::RaiseRevision(request),
            Step::Send(_, Request::Follow(request)) => Op::Follow(Follow {
                ends: request.ends,
                abandoned_moves: request.abandoned_moves,
                abandons_moves: request.abandons_moves,
                opening: request.opening.map(Box::new),
                ..Follow::default()
            }),
            _ => unreachable!("only requests are sent"),
        };
        if self.clusters[at].is_stopped(self.now_ms) || self.is_faulty(30) {
            return Ok(Err("lost".into()));
        }
        // The request that closes a whole source is sent only once.
        let is_repeated = !matches!(&op, Op::Alarm(request) if request.action() == AlarmAction::Activate);
        let is_late = self.is_faulty(80);
        if is_late {
            self.late.push((at, op.clone(), cause.clone()));
            if !is_repeated || self.rng.permille(600) {
                return Ok(Err("late".into()));
            }
        }
        let was_arriving = |world: &Self| {
            let view = world.clusters[at].view();
            view.moved()
                .overlapping(&invocation.prefixes())
                .is_some_and(|moved| moved.phase() == MovePhase::Arriving)
        };
        let opens = matches!(step, Step::Send(..)) && was_arriving(self);
        let result = self.apply(at, op, &cause)?;
        if let Some(group) = invocation.group.filter(|_| opens && !was_arriving(self))
            && command.had_copy[group]
            && !has_copy(&self.clusters[at].view(), group)
        {
            return Err(format!("an arrival of {} has opened without its keys", GROUPS[group]));
        }
        if self.is_faulty(30) {
            return Ok(Err("the response is lost".into()));
        }
        Ok(result.map(drop).map_err(|error| error.to_string()))
    }

    /// Does what `follow` does once its plan has ended: replays the source's changes so far.
    pub fn follow(&mut self, invocation: &Invocation) {
        let state = self.clusters[invocation.source].view();
        let prefixes = invocation.prefixes();
        let clusters = [invocation.source, invocation.destination];
        let is_reachable = !clusters.iter().any(|at| self.clusters[*at].is_stopped(self.now_ms));
        let follows = self.clusters[invocation.destination].view().custody() == Custody::Standby;
        let mut destination = self.destination(invocation.destination);
        let is_served = state.moved().overlapping(&prefixes).is_none();
        if is_reachable && follows && is_served && destination.compare(&state, &prefixes).is_ok() {
            drop(destination.replay(&state, &prefixes, state.revision()));
        }
    }
}
