//! Connects the model to Stateright, and formats its counterexamples.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::{Duration, Instant},
};

use replica::mix;
use stateright::{Checker, Chooser, Expectation, HasDiscoveries, Model, Path, Property};

use crate::{
    faults::{Fault, Kind, Remedy},
    ledger::Loss,
    rules::{Event, Rule},
    scenarios::{Moment, Scenario, Search},
    steps::Step,
    world::World,
};

/// Maximum number of actions in a random walk.
const WALK_LEN_MAX: usize = 600;

/// The result of checking a scenario.
pub struct Outcome {
    /// The number of distinct states of an exhaustive search, or of all states that the random walks visited.
    pub states: usize,
    pub elapsed: Duration,
    /// The names of the rules that were broken, each with a trace. The search stops at the first.
    pub counterexamples: Vec<(&'static str, String)>,
    /// The names of the events and losses that were reached.
    pub reached: BTreeSet<&'static str>,
}

/// Checks `scenario` on one thread. `bug` names an injected bug from `kv/src/mutants.rs`, and `seed` selects random walks.
pub fn check(scenario: &Scenario, bug: Option<&'static str>, seed: u64) -> Outcome {
    let (began, scenario) = (Instant::now(), *scenario);
    let builder = Cluster { scenario, bug }.checker();
    let builder = builder.finish_when(HasDiscoveries::AnyFailures);
    match scenario.search {
        Search::Exhaustive { .. } => outcome(&builder.spawn_bfs().join(), began),
        Search::Random { states } => {
            let builder = builder.target_state_count(states).target_max_depth(WALK_LEN_MAX);
            outcome(&builder.spawn_simulation(seed, Swarm).join(), began)
        }
    }
}

fn outcome(checker: &impl Checker<Cluster>, began: Instant) -> Outcome {
    let (mut counterexamples, mut reached) = (Vec::new(), BTreeSet::new());
    let mut discoveries = checker.discoveries();
    for property in checker.model().properties() {
        match discoveries.remove(property.name) {
            Some(path) if property.expectation == Expectation::Always => {
                counterexamples.push((property.name, trace(path)));
            }
            Some(_) => drop(reached.insert(property.name)),
            None => {}
        }
    }
    Outcome {
        states: checker.unique_state_count(),
        elapsed: began.elapsed(),
        counterexamples,
        reached,
    }
}

/// Lists the actions, and the final state of all hosts. A change of a host is shown before the next fault or decision.
fn trace(path: Path<World, Action>) -> String {
    let (mut shown, mut text) = (BTreeMap::new(), String::new());
    for (world, action) in path.into_vec() {
        let (label, is_routine) = match action.map(|action| action.0) {
            Some(Change::Step(step)) => (format!("{step:?}"), step.is_routine()),
            Some(Change::Fault(Fault(kind, hosts))) => (format!("{kind:?}{hosts:?}"), false),
            Some(Change::Remedy(remedy)) => (format!("{remedy:?}"), false),
            None => (String::new(), false),
        };
        for (number, host) in world.hosts.iter().enumerate().filter(|_| !is_routine) {
            let line = format!("\n    {number}: {host:?}");
            if shown.insert(number, line.clone()).as_ref() != Some(&line) || action.is_none() {
                text += &line;
            }
        }
        text += if is_routine { " " } else { "\n" };
        text += &label;
    }
    text
}

struct Cluster {
    scenario: Scenario,
    bug: Option<&'static str>,
}

/// A change, and whether it counts as a reordering.
#[derive(Clone, Copy, Debug, PartialEq)]
struct Action(Change, bool);

#[derive(Clone, Copy, Debug, PartialEq)]
enum Change {
    Step(Step),
    Fault(Fault),
    Remedy(Remedy),
}

/// Creates a property for each variant. Stateright's conditions cannot capture a value.
macro_rules! properties {
    ($expect:ident, $field:ident, $is_wanted:literal, $name:expr, $kind:ident: $($variant:ident)*) => {
        [$(Property::$expect(
            $name($kind::$variant, stringify!($variant)),
            |_, world: &World| world.findings.$field.has($kind::$variant as usize) == $is_wanted,
        )),*]
    };
}

impl Model for Cluster {
    type State = World;
    type Action = Action;

    fn init_states(&self) -> Vec<World> {
        let mut world = World::new(self.scenario.voters);
        let mut stages = self.scenario.stages.iter();
        world.edit_ledger().has_watermarks = stages.any(|stage| stage.1.contains(&Kind::Restore));
        vec![world]
    }

    fn actions(&self, world: &World, actions: &mut Vec<Action>) {
        // The choice is per thread, and Stateright starts its own.
        kv::mutants::choose(self.bug.unwrap_or_default());
        if !world.findings.broken.is_empty() {
            return;
        }
        let limit = match self.scenario.search {
            Search::Exhaustive { reorderings } => Some(reorderings),
            Search::Random { .. } => None,
        };
        let may_reorder = limit.is_none_or(|limit| world.reorderings_used < limit);
        let mut steps = world.steps();
        let first = steps.next();
        actions.extend(first.map(|step| Action(Change::Step(step), false)));
        // Any member may win an election.
        let is_election = |step| matches!(step, Some(Step::Elect(_)));
        if may_reorder || is_election(first) {
            let is_free = |step| limit.is_none() || (is_election(first) && is_election(Some(step)));
            let others = steps.take_while(|step| may_reorder || is_free(*step));
            actions.extend(others.map(|step| Action(Change::Step(step), !is_free(step))));
        }
        if may_reorder || first.is_none() {
            let action = |remedy| Action(Change::Remedy(remedy), limit.is_some() && first.is_some());
            actions.extend(world.remedies().into_iter().map(action));
        }
        if let Some(stage) = self.scenario.stages.get(usize::from(world.faults_used))
            && (stage.0 == Moment::Any || first.is_none())
        {
            let faults = stage.1.iter().flat_map(|kind| world.faults(*kind));
            actions.extend(faults.map(|fault| Action(Change::Fault(fault), false)));
        }
    }

    fn next_state(&self, world: &World, Action(change, is_reordering): Action) -> Option<World> {
        let mut next = match change {
            Change::Step(step) => world.after(step)?,
            Change::Fault(fault) => {
                let mut next = world.successor();
                next.inject(fault);
                next.faults_used += 1;
                next
            }
            Change::Remedy(remedy) => {
                let mut next = world.successor();
                next.remedy(remedy);
                next
            }
        };
        next.reorderings_used += u8::from(is_reordering);
        let has_same_logs = (world.hosts.iter().zip(&next.hosts)).all(|(old, new)| old.disk.log == new.disk.log);
        let is_idle = matches!(change, Change::Step(_)) && has_same_logs && !self.scenario.is_exhaustive();
        next.idle_steps = if is_idle { world.idle_steps.saturating_add(1) } else { 0 };
        next.inspect();
        Some(next)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        let rules = properties!(always, broken, false, |_, name| name, Rule:
            HistoriesStayApart InstructionsAreUsedOnce WritesAreNotDiscarded ChangesAreCommittedFirst WritesSurvive
            ClusterHeals);
        let events = properties!(sometimes, events, true, |_, name| name, Event:
            FenceLifted UnanimousElection Diverged CopyKept SetAside Replaced Moved Drained StuckMemberPassed
            FlagRefused Recovered Healed);
        let losses = properties!(sometimes, losses, true, |loss, _| Loss::name(loss), Loss:
            UnwitnessedRollback QuorumRolledBack OnlyVoterRolledBack EveryCopyRolledBack AllDeclaredEmpty
            HoldersUnreachable MemberNamed FlagMeetsOldCopy TwoClusters);
        rules.into_iter().chain(events).chain(losses).collect()
    }
}

/// Chooses the actions of random walks. Each walk has its own rate of faults and its own favoured kinds of fault.
#[derive(Clone)]
struct Swarm;

struct Walk {
    seed: u64,
    draws: u64,
}

impl Walk {
    fn below(&mut self, bound: usize) -> usize {
        self.draws += 1;
        (mix(self.seed ^ mix(self.draws)) % bound as u64) as usize
    }
}

impl Chooser<Cluster> for Swarm {
    type State = Walk;

    fn new_state(&self, seed: u64) -> Walk {
        Walk { seed, draws: 0 }
    }

    fn choose_initial_state(&self, _: &mut Walk, _: &[World]) -> usize {
        0
    }

    fn choose_action(&self, walk: &mut Walk, _: &World, actions: &[Action]) -> usize {
        // Actions of one group are adjacent. A group's weight does not depend on the number of its actions.
        let group = |action: &Action| match action.0 {
            Change::Step(_) => 0,
            Change::Remedy(_) => 1,
            Change::Fault(Fault(kind, _)) => 2 + kind as u64,
        };
        let seed = walk.seed;
        let weight = |actions: &[Action]| match (group(&actions[0]), mix(seed ^ group(&actions[0]))) {
            (0, draw) => 400 << (draw % 4),
            (1, draw) => 60 << (draw % 3),
            (_, draw) => [1, 1, 10, 40][draw as usize % 4],
        };
        let groups = || actions.chunk_by(|a, b| group(a) == group(b));
        let (mut draw, mut skipped) = (walk.below(groups().map(weight).sum()), 0);
        for actions in groups() {
            if draw < weight(actions) {
                return skipped + walk.below(actions.len());
            }
            (draw, skipped) = (draw - weight(actions), skipped + actions.len());
        }
        unreachable!("the draw is below the sum of the weights")
    }
}
