//! Decides whether the source may serve the keys of a move again, and whether an arrival may be deleted.
//!
//! | the destination | all keys | prefixes that may be confirmed |
//! |---|---|---|
//! | waits to be opened | is fenced first | refused if the source has confirmed, else fenced or emptied first |
//! | serves the keys, or has moved them on | refused | refused |
//! | responds with an error, or is being restored | refused | refused |
//! | has lost the keys, is an etcd, or is silent | needs force | needs force |
//!
//! A fence makes a standby refuse every request to open it from a command that has already closed the source.

use proto::{
    MovePhase, Prefixes,
    etcdserverpb::alarm_request::AlarmAction,
    follow::FollowRequest,
    node::{Custody, PrefixMove, RaiseRevision, move_step, raise_revision::Cause},
};

use super::{
    observed::{Cluster, Probe},
    refusal::Refusal,
    step::{Command, Decision, Outcome, Request, Side, Stage, Step},
};

pub(super) fn decide(
    command: &Command,
    stage: &Stage,
    source: &Probe,
    destination: &Probe,
) -> Result<Decision, Refusal> {
    let source = source.up(Side::Source)?;
    if let Probe::Up(destination) = destination
        && let Some(arrival) = destination.arrival_from(source, &command.prefixes)
        && (!source.is_moving_to(destination, &command.prefixes)
            || source.custody == Custody::Moved
            || source.custody.is_standby())
    {
        let decision = if command.is_forced {
            remove(arrival)
        } else {
            discard(source, arrival)?
        };
        let is_first_step = matches!(stage, Stage::Start);
        return Ok(decision.then(if is_first_step {
            Stage::Done(Outcome::Removed)
        } else {
            Stage::Abandoned
        }));
    }
    if matches!(stage, Stage::Abandoned) {
        return Ok(Decision::done(Outcome::Abandoned));
    }
    if !source.closures.is_empty() {
        return whole(command, stage, source, destination);
    }
    let orphan = source.move_of(&command.prefixes).filter(|moved| {
        command.is_forced && moved.phase() == MovePhase::Arriving && moved.prefixes == command.prefixes.as_slice()
    });
    if let Some(arrival) = orphan {
        return remove_orphan(command, arrival, destination);
    }
    if let Some(moved) = departure(source, &command.prefixes)? {
        return give_up(command, stage, moved, source, destination);
    }
    match stage {
        Stage::Start if is_swapped(command, source, destination) => Err(Refusal::Swapped),
        Stage::Start => Ok(Decision::done(Outcome::NothingToAbandon)),
        _ => Ok(Decision::done(Outcome::Abandoned)),
    }
}

/// Returns the move that has taken exactly `prefixes` out of `source`. Fails if another move has some of their keys.
pub(super) fn departure<'a>(source: &'a Cluster, prefixes: &Prefixes) -> Result<Option<&'a PrefixMove>, Refusal> {
    match source.move_of(prefixes) {
        Some(moved) if moved.phase() == MovePhase::Arriving || moved.prefixes != prefixes.as_slice() => {
            Err(Refusal::Overlaps(Box::new(moved.clone())))
        }
        moved => Ok(moved),
    }
}

/// Returns whether the keys have been closed on `destination`, for a move to `source`.
pub(super) fn is_swapped(command: &Command, source: &Cluster, destination: &Probe) -> bool {
    let Probe::Up(destination) = destination else {
        return false;
    };
    if command.prefixes.is_empty() {
        return !destination.closures_for(source.id).is_empty();
    }
    destination.move_of(&command.prefixes).is_some_and(|moved| {
        moved.destination_id == source.id && matches!(moved.phase(), MovePhase::Closed | MovePhase::Confirmed)
    })
}

fn whole(command: &Command, stage: &Stage, source: &Cluster, probe: &Probe) -> Result<Decision, Refusal> {
    let clear = |id: u64| Decision::send(Side::Source, Request::alarm(AlarmAction::Deactivate, id));
    if let Stage::Fenced(ids) = stage {
        return match ids.split_last() {
            Some((id, others)) => Ok(clear(*id).then(Stage::Fenced(others.to_vec()))),
            None => Err(Refusal::Contested),
        };
    }
    if !command.prefixes.is_empty() {
        return Err(source.state_of_move(probe));
    }
    // A command for another destination may have closed the source too. Its alarm stays.
    let (mut alarms, is_untouched) = match probe.unless_lost(Side::Destination)? {
        None if !command.is_forced => return Err(Refusal::MayHaveWrites),
        None => (alarms_for_endpoints(command, source)?, false),
        Some(destination) => {
            let alarms = source.closures_for(destination.id);
            match source.state_of_move(probe) {
                Refusal::Behind { .. } | Refusal::CaughtUp(_) => return Ok(fence().then(Stage::Fenced(alarms))),
                Refusal::ClosedForEtcd { .. } | Refusal::DestinationLostKeys if command.is_forced => {
                    (alarms, destination.is_etcd() && destination.revision == source.revision)
                }
                state => return Err(state),
            }
        }
    };
    // The revision rises before the last alarm is cleared, or together with that.
    let id = alarms.remove(0);
    let first = if source.keeps_transfers() && command.revision_bump > 0 && !is_untouched {
        raise(command, Cause::ClearsAlarm(id))
    } else {
        clear(id)
    };
    Ok(first.then(Stage::Fenced(alarms)))
}

/// Returns the source's alarms, except those that it has recorded for other endpoints than the command's. Fails if none
/// is left.
fn alarms_for_endpoints(command: &Command, source: &Cluster) -> Result<Vec<u64>, Refusal> {
    let mut alarms = source.closures.clone();
    for departure in source.departures(&command.prefixes) {
        if !is_named(command, &departure.other_endpoints) {
            alarms.retain(|id| *id != departure.move_id);
        }
        if alarms.is_empty() {
            return Err(Refusal::OtherEndpoints(departure.other_endpoints.clone()));
        }
    }
    Ok(alarms)
}

/// Abandons `moved`, a row of `source`.
pub(super) fn give_up(
    command: &Command,
    stage: &Stage,
    moved: &PrefixMove,
    source: &Cluster,
    probe: &Probe,
) -> Result<Decision, Refusal> {
    if source.custody.is_standby() {
        return Err(Refusal::SourceFollows);
    }
    let send = |step| Decision::send(Side::Source, Request::Move(step)).then(Stage::Abandoned);
    // If another command confirms the move meanwhile, this step fails.
    let abandon = send(move_step::Step::Abandon(moved.clone()));
    let is_confirmed = moved.phase() != MovePhase::Closed;
    // A cluster that was restored or copied cannot know whether its original went on to confirm the move.
    let is_original = moved.source_id == source.id || kv::mutants::is("copies-know-their-moves");
    if !is_confirmed && is_original {
        let is_forced_open = probe.up(Side::Destination).is_ok_and(|destination| {
            destination.id == moved.destination_id && may_serve(destination, moved, source) == Ok(true)
        });
        return if is_forced_open {
            Err(Refusal::DestinationServes)
        } else {
            Ok(abandon)
        };
    }
    if let Some(destination) = probe.unless_lost(Side::Destination)? {
        let arrival = destination.arrival_from(source, &command.prefixes);
        let is_waiting = destination.id == moved.destination_id
            && (is_waiting_standby(destination, moved)
                || arrival.is_some_and(|arrival| is_complete_copy(arrival, moved, source)));
        match arrival {
            _ if is_waiting && is_confirmed => return Err(Refusal::Confirmed(Box::new(moved.clone()))),
            // A destination that a move has closed cannot delete its copy.
            Some(_) if destination.custody == Custody::Moved => return Err(Refusal::MovedOn(destination.moved_to())),
            // A request to open the destination may still arrive. It fails once the copy is gone.
            Some(arrival) if !is_confirmed => return Ok(remove(arrival).then(Stage::Fenced(vec![moved.id]))),
            None if is_waiting && !matches!(stage, Stage::Fenced(_)) => {
                return Ok(fence().then(Stage::Fenced(vec![moved.id])));
            }
            None if is_waiting => return Ok(abandon),
            None if may_serve(destination, moved, source)? => return Err(Refusal::DestinationServes),
            // A backup has brought back a copy that cannot be opened, which keeps the destination from being restored again.
            Some(arrival) if command.is_forced => return Ok(remove(arrival)),
            Some(_) => return Err(Refusal::DestinationLostKeys),
            None if matches!(stage, Stage::Fenced(_)) => return Ok(abandon),
            None => {}
        }
    }
    if !is_named(command, &moved.destination) {
        return Err(Refusal::OtherEndpoints(moved.destination.clone()));
    }
    if matches!(moved.phase(), MovePhase::Removing | MovePhase::Removed) {
        return Err(Refusal::CopyRemoved);
    }
    match probe {
        _ if !command.is_forced && matches!(probe, Probe::Up(_)) => Err(Refusal::DestinationLostKeys),
        _ if !command.is_forced => Err(Refusal::MayHaveWrites),
        _ if command.revision_bump > 0 => Ok(raise(command, Cause::Abandons(moved.clone())).then(Stage::Abandoned)),
        _ => Ok(send(move_step::Step::ForceAbandon(moved.clone()))),
    }
}

/// Returns whether `destination` is a standby that `moved` can open.
pub(super) fn is_waiting_standby(destination: &Cluster, moved: &PrefixMove) -> bool {
    // The source confirms a move only once the standby has all its changes.
    let lowest = if moved.phase() == MovePhase::Closed {
        0
    } else {
        moved.revision
    };
    destination.custody == Custody::Standby
        && destination.followed.as_slice() == moved.prefixes
        && (lowest..=moved.revision).contains(&destination.revision)
}

/// Returns whether `arrival` has all the keys that `source` has closed with `moved`.
pub(super) fn is_complete_copy(arrival: &PrefixMove, moved: &PrefixMove, source: &Cluster) -> bool {
    let attempt = arrival.arrival.as_ref().map(|arrival| arrival.attempt);
    let prefixes = Prefixes::from(&moved.prefixes[..]);
    // A source that was founded again reuses the IDs of its moves.
    let is_announced = match source
        .departures(&prefixes)
        .find(|departure| departure.move_id == moved.id)
    {
        Some(departure) => Some(departure.attempt) == attempt,
        None => !source.was_restored() || moved.source_id == source.id,
    };
    is_announced && arrival.completed_by() == Some(moved.id) && arrival.removed_to.is_empty()
}

/// Returns whether `destination` serves the keys of `moved`, or some that a backup has brought back. Fails if it may do
/// so later, or has given them to a third cluster.
pub(super) fn may_serve(destination: &Cluster, moved: &PrefixMove, source: &Cluster) -> Result<bool, Refusal> {
    let prefixes = Prefixes::from(&moved.prefixes[..]);
    match (destination.custody, destination.move_of(&prefixes)) {
        (Custody::Moved, _) => Err(Refusal::MovedOn(destination.moved_to())),
        (Custody::Open, None) => {
            Ok(destination.has_received(moved, source) || destination.empty_prefixes != moved.prefixes)
        }
        // Its backup was the source's, or is from when the keys went the other way. No third cluster has them.
        (Custody::Open, Some(own)) if [source.id, destination.id].contains(&own.destination_id) => Ok(false),
        (Custody::Open, Some(own)) if own.phase() == MovePhase::Closed => {
            Err(Refusal::Busy(Side::Destination, Box::new(own.clone())))
        }
        (Custody::Open, Some(own)) => Err(Refusal::MovedOn(Some(own.destination.clone()))),
        (Custody::Standby | Custody::Filling, _) => Ok(false),
        _ => Err(Refusal::Restoring(Side::Destination)),
    }
}

/// Deletes an arrival whose move `source` does not have. Fails if it is complete, unless the source shows that it has
/// abandoned that move and kept the keys.
pub(super) fn discard(source: &Cluster, arrival: &PrefixMove) -> Result<Decision, Refusal> {
    let Some(id) = arrival.completed_by().filter(|_| arrival.removed_to.is_empty()) else {
        return Ok(remove(arrival));
    };
    let is_abandoned = source.moves.last_id >= id && source.moves.moves.iter().all(|moved| moved.id != id);
    let is_empty = arrival.arrival.as_ref().is_some_and(|arrival| arrival.keys == 0);
    let prefixes = Prefixes::from(&arrival.prefixes[..]);
    let has_keys = source.serves(&prefixes) && source.empty_prefixes != arrival.prefixes;
    if (is_abandoned && (has_keys || is_empty)) || kv::mutants::is("arrivals-are-never-needed") {
        Ok(remove(arrival))
    } else {
        Err(Refusal::OnlyCopy)
    }
}

pub(super) fn remove(arrival: &PrefixMove) -> Decision {
    Decision::new(Step::RemoveKeys(Side::Destination, arrival.clone()))
}

/// Deletes an arrival whose source is lost. The command names the two clusters the other way round.
fn remove_orphan(command: &Command, arrival: &PrefixMove, other: &Probe) -> Result<Decision, Refusal> {
    let other = other.unless_lost(Side::Destination)?;
    if other.is_some_and(|other| other.id == arrival.destination_id) {
        return Err(Refusal::Overlaps(Box::new(arrival.clone())));
    }
    if !is_named(command, &arrival.destination) {
        return Err(Refusal::OtherEndpoints(arrival.destination.clone()));
    }
    let step = Step::RemoveKeys(Side::Source, arrival.clone());
    Ok(Decision::new(step).then(Stage::Done(Outcome::Removed)))
}

/// Returns whether the command names all `recorded` endpoints. A mistyped endpoint is silent too.
pub(super) fn is_named(command: &Command, recorded: &str) -> bool {
    let address = |url: &str| url.rsplit("://").next().unwrap_or(url).trim_end_matches('/').to_owned();
    let given: Vec<String> = command.destination_endpoints.iter().map(|url| address(url)).collect();
    recorded.split(',').all(|url| given.contains(&address(url)))
}

fn fence() -> Decision {
    let request = FollowRequest {
        abandons_moves: !kv::mutants::is("abandon-without-fence"),
        ..FollowRequest::default()
    };
    Decision::send(Side::Destination, Request::Follow(request))
}

fn raise(command: &Command, cause: Cause) -> Decision {
    let request = RaiseRevision {
        amount: command.revision_bump,
        cause: Some(cause),
    };
    Decision::send(Side::Source, Request::Raise(request))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use proto::node::{Arrival, PrefixMoves};

    use super::*;
    use crate::plan::{Intent, Plan};

    fn row(other_id: u64) -> PrefixMove {
        PrefixMove {
            id: 1,
            prefixes: vec!["pods/".into()],
            destination: format!("host-{other_id}"),
            destination_id: other_id,
            is_confirmed: true,
            is_finished: true,
            ..PrefixMove::default()
        }
    }

    fn arrival() -> PrefixMove {
        PrefixMove {
            arrival: Some(Box::new(Arrival::default())),
            ..row(1)
        }
    }

    fn cluster(id: u64, custody: Custody, row: PrefixMove) -> Probe {
        Probe::Up(Box::new(Cluster {
            id,
            version: Some(proto::CLUSTER_VERSION),
            custody,
            moves: PrefixMoves {
                moves: vec![row],
                ..PrefixMoves::default()
            },
            ..Cluster::default()
        }))
    }

    fn force_abandon(source: &Probe, destination: &Probe) -> Step {
        let command = Command {
            intent: Intent::Abandon,
            prefixes: Prefixes::from(&row(2).prefixes[..]),
            source_endpoints: vec!["host-1".into()],
            destination_endpoints: vec!["host-2".into()],
            pause_max: Duration::ZERO,
            lease_grace: Duration::ZERO,
            revision_bump: 0,
            is_forced: true,
            allows_empty: false,
            refills: false,
            is_dry_run: false,
            nonce: 0,
        };
        Plan::new(command).next(source, destination).unwrap()
    }

    #[test]
    fn arrival_that_a_standby_has_copied_does_not_keep_the_source_closed() {
        let source = cluster(1, Custody::Open, row(2));
        let standby = cluster(2, Custody::Standby, arrival());
        let reopen = Request::Move(move_step::Step::ForceAbandon(row(2)));
        assert_eq!(force_abandon(&source, &standby), Step::Send(Side::Source, reopen));
    }

    #[test]
    fn arrival_can_be_removed_once_its_source_is_a_standby() {
        let standby = cluster(1, Custody::Standby, row(2));
        let destination = cluster(2, Custody::Open, arrival());
        let removal = Step::RemoveKeys(Side::Destination, arrival());
        assert_eq!(force_abandon(&standby, &destination), removal);
    }
}
