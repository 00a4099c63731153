//! Follows the advice of doctor and of the commands once the faults have ended. Every key must then be served.

use proto::{
    MovePhase,
    etcdserverpb::AlarmMember,
    node::{Custody, PrefixMove},
};
use transfer::plan::{Aftermath, Intent, Outcome, Refusal, Remedy};

use crate::{
    cluster::{Cluster, GROUPS, State},
    command::{Invocation, LEASE_GRACE},
    rules::{Broken, has_copy, served},
    world::World,
};

/// Maximum number of commands that lead out of one unfinished move.
const COMMANDS_MAX: usize = 6;
/// Maximum number of turns of one command.
const TURNS_MAX: usize = 200;
/// Number of turns after which time passes, because a command may wait for a grace period that the repair has begun.
const TURNS_BEFORE_WAITING: usize = 50;
/// Number of times that all clusters are visited, because one move may wait for another.
const ROUNDS: usize = 4;

pub fn run(world: &mut World) -> Result<(), Broken> {
    world.note("repair", format_args!(""));
    world.fault_factor = 0;
    world.late.clear();
    await_restores(world)?;
    world.now_ms += LEASE_GRACE.as_millis() as u64;
    world.pass_time()?;
    for round in 0..ROUNDS {
        for at in 0..3 {
            for group in [None, Some(0), Some(1)] {
                if let Some(invocation) = advice(world, at, group) {
                    follow_advice(world, invocation, round)?;
                    await_restores(world)?;
                }
            }
        }
    }
    for at in 0..3 {
        for group in [None, Some(0), Some(1)] {
            if advice(world, at, group).is_some() {
                return Err(format!(
                    "the advice leaves the move of {group:?} unfinished at cluster {at}"
                ));
            }
        }
    }
    Ok(())
}

/// Lets the leaders finish or abandon the staged restores, whose commands are gone. A move's alarm keeps them from it.
fn await_restores(world: &mut World) -> Result<(), Broken> {
    for turn in 0..TURNS_MAX {
        let is_staging = |cluster: &Cluster| {
            let view = cluster.view();
            !cluster.is_stopped(world.now_ms) && view.custody() != Custody::Moved && view.membership().staging.is_some()
        };
        if !world.clusters.iter().any(is_staging) {
            if turn > 0 {
                // Until the locks that a restore has kept expire, a prefix that it has emptied still looks served.
                world.now_ms += LEASE_GRACE.as_millis() as u64;
                world.pass_time()?;
            }
            return Ok(());
        }
        world.now_ms += 1000;
        world.pass_time()?;
    }
    Err("a cluster neither finishes nor abandons its restore".into())
}

/// Returns the command for keys that the cluster `at` has closed, if a move is unfinished or no cluster serves them.
fn advice(world: &mut World, at: usize, group: Option<usize>) -> Option<Invocation> {
    let view = world.clusters[at].view();
    if world.clusters[at].is_stopped(world.now_ms) || view.membership().recorded_custody() != Custody::Open {
        return None;
    }
    let resume = |destination_id: u64| Invocation {
        intent: Intent::Resume,
        source: at,
        destination: destination_id as usize - 1,
        group,
        is_forced: false,
        refills: false,
        rejected: None,
    };
    let Some(number) = group else {
        let alarm = view.alarms().into_iter().find(AlarmMember::is_of_move)?;
        let destination = (1..=3).find(|id| proto::move_alarm::is_of_move_to(alarm.member_id, *id))?;
        // Keys that either cluster has moved by prefix are the matter of that move, also if they have since returned.
        let next = &world.clusters[destination as usize - 1];
        let later = (!next.is_stopped(world.now_ms)).then(|| next.view());
        let has_returned = |group: usize| later.as_ref().is_some_and(|view| has_arrived(view, group));
        let is_own =
            |group: &usize| !has_returned(*group) && later.iter().chain([&view]).all(|view| !is_moved(view, *group));
        let is_needed = (0..GROUPS.len())
            .filter(is_own)
            .any(|group| is_needed(world, &view, group));
        return is_needed.then(|| resume(destination));
    };
    let moved = view
        .moved()
        .table()
        .moves
        .iter()
        .find(|moved| moved.prefixes == [GROUPS[number]])?;
    match moved.phase() {
        // The backup of another cluster has named this one.
        _ if view.custody() == Custody::Moved || moved.destination_id == view.membership().cluster_id => None,
        MovePhase::Arriving => Some(Invocation {
            intent: Intent::Move,
            source: moved.destination_id as usize - 1,
            destination: at,
            ..resume(moved.destination_id)
        }),
        MovePhase::Closed => Some(resume(moved.destination_id)),
        _ if !is_needed(world, &view, number) => None,
        // The keys of a backup become the old copy, also if the prefix was empty when it moved.
        _ if world.rules.is_restored[at] && has_receipt(world, moved) => None,
        _ => Some(resume(moved.destination_id)),
    }
}

/// Returns whether `view` has a copy of `group`, which no cluster serves.
fn is_needed(world: &mut World, view: &State, group: usize) -> bool {
    has_copy(view, group) && (0..3).all(|at| served(&mut world.clusters[at], group, world.now_ms).is_none())
}

fn has_receipt(world: &World, moved: &PrefixMove) -> bool {
    let receipts = world.clusters[moved.destination_id as usize - 1]
        .view()
        .transfers()
        .receipts;
    receipts
        .iter()
        .any(|receipt| receipt.prefixes == moved.prefixes && receipt.move_id == moved.id)
}

fn is_moved(view: &State, group: usize) -> bool {
    view.moved()
        .table()
        .moves
        .iter()
        .any(|moved| moved.prefixes == [GROUPS[group]])
}

fn has_arrived(view: &State, group: usize) -> bool {
    let mut arrived = view.moved().table().arrived.iter();
    arrived.any(|arrived| arrived.prefix == GROUPS[group])
}

/// Runs a command, and then each that the one before advises.
fn follow_advice(world: &mut World, mut invocation: Invocation, round: usize) -> Result<(), Broken> {
    let mut has_resumed = false;
    for _ in 0..COMMANDS_MAX {
        has_resumed |= invocation.intent == Intent::Resume;
        let mut command = world.start(invocation.clone());
        let mut turns = 0..TURNS_MAX;
        let outcome = loop {
            if turns.next().ok_or("a command does not end")? >= TURNS_BEFORE_WAITING {
                world.pass_time()?;
            }
            if let Some(outcome) = world.turn(&mut command)? {
                break outcome;
            }
        };
        let Outcome::Failed(aftermath) = outcome else {
            return Ok(());
        };
        let remedy = match (&command.refusal, aftermath) {
            // These say: if the destination is lost or has other keys, stop it for good and force the abandonment.
            (Some(Refusal::MayHaveWrites), _) if has_resumed => Remedy::ForceAbandon,
            (Some(Refusal::MovedOn(_)), _) if round == 0 => return Ok(()),
            (Some(Refusal::Unverified | Refusal::MovedOn(_)), _) => {
                world.stop(invocation.destination);
                Remedy::ForceAbandon
            }
            // Doctor names this command for an arrival whose source is lost.
            (Some(Refusal::Unreachable(..)), _) if world.clusters[invocation.source].is_stopped(world.now_ms) => {
                std::mem::swap(&mut invocation.source, &mut invocation.destination);
                Remedy::ForceAbandon
            }
            (Some(refusal), Aftermath::Unchanged) if let Some(remedy) = refusal.remedy() => remedy,
            // Doctor and the commands name this as the alternative.
            _ if invocation.intent != Intent::Abandon => Remedy::Abandon,
            _ => return Ok(()),
        };
        invocation.is_forced = matches!(remedy, Remedy::ForceAbandon | Remedy::ForceRemoval);
        invocation.intent = match remedy {
            Remedy::Resume => Intent::Resume,
            Remedy::Abandon | Remedy::ForceAbandon => Intent::Abandon,
            Remedy::ForceRemoval => Intent::RemoveCopy,
        };
    }
    Ok(())
}
