//! Decides whether one cluster can do without the other: whether a source may delete its old copy, and whether a standby
//! may open without its source.

use proto::{
    MovePhase,
    follow::FollowRequest,
    node::{Custody, RaiseRevision, raise_revision::Cause},
};

use super::{
    abandon,
    observed::Probe,
    refusal::Refusal,
    step::{Command, Decision, Outcome, Request, Side, Stage, Step},
};

pub(super) fn remove_copy(command: &Command, source: &Probe, destination: &Probe) -> Result<Decision, Refusal> {
    let source = source.up(Side::Source)?;
    if source.custody.is_standby() {
        return Err(Refusal::SourceFollows);
    }
    let moved = abandon::departure(source, &command.prefixes)?.ok_or(Refusal::NoMove)?;
    let destination = destination.awaited(Side::Destination)?.ok_or(Refusal::NotOpen)?;
    let is_waiting = destination.custody.is_standby() || destination.arrival_from(source, &command.prefixes).is_some();
    if moved.phase() == MovePhase::Closed || is_waiting || destination.is_etcd() {
        return Err(Refusal::NotOpen);
    }
    let is_received = destination.has_received(moved, source);
    let is_served = abandon::may_serve(destination, moved, source)?;
    let is_emptied = command.allows_empty && destination.move_of(&command.prefixes).is_none();
    if !is_served && !is_emptied && destination.id == moved.destination_id {
        return Err(Refusal::DestinationLostKeys);
    }
    let is_trusted = command.allows_empty || kv::mutants::is("moves-trust-the-cluster-id");
    if let Some(prefix) = destination.empty_prefixes.first().filter(|_| !is_trusted) {
        return Err(Refusal::MissingPrefix(prefix.clone()));
    }
    if !(is_received || command.is_forced) || !(is_served || is_emptied) || destination.revision < moved.revision {
        return Err(Refusal::NoReceipt(Box::new(moved.clone())));
    }
    let step = Step::RemoveKeys(Side::Source, moved.clone());
    Ok(Decision::new(step).then(Stage::Done(Outcome::Removed)))
}

/// Opens a standby. `source` is the best evidence that its source runs.
pub(super) fn end(command: &Command, source: &Probe, destination: &Probe) -> Result<Decision, Refusal> {
    let destination = destination.up(Side::Destination)?;
    match destination.custody {
        Custody::Standby => {}
        _ if destination.is_finishing_refill() => return Ok(Decision::wait(Side::Destination)),
        Custody::Filling | Custody::ClosedForFill => return Err(Refusal::FillUnfinished),
        Custody::Moved => return Err(Refusal::DestinationClosed),
        Custody::Open => return Err(Refusal::NotFollowing),
        Custody::ClosedForRestore | Custody::Restoring => return Err(Refusal::Restoring(Side::Destination)),
    }
    // A source without a quorum accepts no writes.
    let is_checked = !command.is_forced && !matches!(source, Probe::Stalled(_));
    if is_checked && source.unless_lost(Side::Source)?.is_some() {
        return Err(Refusal::SourceRuns);
    }
    let request = if command.revision_bump == 0 {
        Request::Follow(FollowRequest {
            ends: true,
            ..FollowRequest::default()
        })
    } else if destination.is_too_old() {
        return Err(Refusal::TooOld(Side::Destination));
    } else {
        Request::Raise(RaiseRevision {
            amount: command.revision_bump,
            cause: Some(Cause::EndsFollowing(true)),
        })
    };
    Ok(Decision::send(Side::Destination, request).then(Stage::Done(Outcome::Ended)))
}
