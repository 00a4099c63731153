//! Decides the steps with a closed source. The two clusters never accept writes of a key at the same time.
//!
//! ```text
//!   step                 the keys on the source   on the destination   after a failure
//!   close                refused                  refused              the source is reopened
//!   copy the rest        refused                  refused              the source is reopened
//!   confirm (prefixes)   refused                  refused              a resume opens the destination
//!   open                 refused                  served               a resume finds out whether it is open
//!   finish (prefixes)    refused                  served               a resume ends the source's alert
//! ```
//! For prefixes, the source's log orders the confirmation and the abandonment, and only the first succeeds.
//!
//! All keys are closed with the alarm CORRUPT, the only thing that makes every etcd refuse all changes, also after a
//! restart. Each command raises an alarm of its own, and clears it only if it has not asked the destination to open. A
//! command that clears the alarms of others first makes the destination refuse their requests: see `abandon`.

use proto::{
    MovePhase,
    etcdserverpb::alarm_request::AlarmAction,
    follow::FollowRequest,
    node::{Custody, Opening, PrefixMove, Receive, Transfer, move_step},
};

use super::{
    observed::{Cluster, Probe},
    refusal::Refusal,
    step::{Aftermath, Command, Decision, Exposure, Hold, Outcome, Request, Route, Side, Stage, Step},
};

pub(super) fn close(hold: Hold) -> Decision {
    let request = if hold.is_whole() {
        Request::alarm(AlarmAction::Activate, hold.moved.id)
    } else {
        Request::Move(move_step::Step::Close(hold.moved.clone()))
    };
    Decision::send(Side::Source, request).during(Stage::Closed(hold))
}

pub(super) fn copy_rest(hold: &Hold, source: &Probe, destination: &Probe) -> Result<Decision, Refusal> {
    let (revision, _) = match verify(hold, source, destination)? {
        Ok(verified) => verified,
        Err(side) => return Ok(Decision::wait(side)),
    };
    let mut hold = hold.clone();
    hold.moved.revision = revision;
    Ok(begin_copy(hold))
}

/// Returns the step that copies the changes up to the revision in `hold`.
pub(super) fn begin_copy(hold: Hold) -> Decision {
    let step = Step::CopyRest {
        route: hold.route,
        move_id: hold.moved.id,
        revision: hold.moved.revision,
    };
    let decision = Decision::new(step).during(Stage::Closed(hold.clone()));
    decision.then(Stage::Copied(hold))
}

/// Checks that the destination has everything that the source has closed, and takes the step that cannot be undone.
pub(super) fn commit(command: &Command, hold: &Hold, source: &Probe, destination: &Probe) -> Result<Decision, Refusal> {
    let (revision, destination) = match verify(hold, source, destination)? {
        Ok(verified) => verified,
        Err(side) => return Ok(Decision::wait(side)),
    };
    if revision != hold.moved.revision {
        return Err(Refusal::Reopened);
    }
    let is_complete = match hold.arrival_in(destination) {
        Some(arrival) => arrival.completed_by() == Some(hold.moved.id),
        None => destination.revision == revision,
    };
    if !is_complete {
        return Err(Refusal::CopyChanged);
    }
    Ok(if hold.is_whole() {
        open(command, hold)
    } else {
        confirm(hold.clone(), Stage::Committed)
    })
}

/// Returns the revision at which the keys are closed and the destination, or else the cluster to wait for.
fn verify<'a>(
    hold: &Hold,
    source: &Probe,
    destination: &'a Probe,
) -> Result<Result<(i64, &'a Cluster), Side>, Refusal> {
    let Some(source) = source.awaited(Side::Source)? else {
        return Ok(Err(Side::Source));
    };
    let revision = closed_at(hold, source).ok_or(Refusal::Reopened)?;
    if hold.is_whole() && source.closures_for(hold.moved.destination_id) != source.closures {
        return Err(Refusal::Contested);
    }
    match destination.awaited(Side::Destination)? {
        Some(destination) if hold.has_copy(destination) => Ok(Ok((revision, destination))),
        Some(_) => Err(Refusal::CopyChanged),
        None => Ok(Err(Side::Destination)),
    }
}

/// Returns the source's last revision of the keys, if this move keeps them closed.
fn closed_at(hold: &Hold, source: &Cluster) -> Option<i64> {
    if hold.is_whole() {
        return source.closures.contains(&hold.moved.id).then_some(source.revision);
    }
    row_of(hold, source).map(|moved| moved.revision)
}

fn row_of<'a>(hold: &Hold, source: &'a Cluster) -> Option<&'a PrefixMove> {
    let own = &hold.moved;
    let mut moves = source.moves.moves.iter();
    moves.find(|moved| {
        moved.id == own.id && moved.prefixes == own.prefixes && moved.destination_id == own.destination_id
    })
}

/// Returns the step after which the source no longer abandons the move.
pub(super) fn confirm(hold: Hold, then: fn(Hold) -> Stage) -> Decision {
    let request = Request::Move(move_step::Step::Confirm(hold.moved.clone()));
    let decision = Decision::send(Side::Source, request).during(Stage::Confirming(hold.clone()));
    decision.then(then(hold))
}

pub(super) fn open(command: &Command, hold: &Hold) -> Decision {
    let receipt = hold.keeps_receipts.then(|| Transfer {
        prefixes: hold.moved.prefixes.clone(),
        move_id: hold.moved.id,
        other_id: hold.source_id,
        other_endpoints: command.source_endpoints.join(","),
        revision: hold.moved.revision,
        ..Transfer::default()
    });
    let request = match (hold.arrival.clone(), receipt) {
        _ if hold.route == Route::Etcd => return Decision::done(hold.moved(true)),
        (Some(arrival), None) => Request::Move(move_step::Step::Open(arrival)),
        (arrival @ Some(_), receipt) => Request::Move(move_step::Step::Receive(Box::new(Receive { arrival, receipt }))),
        (None, receipt) => {
            let has_grace = hold.is_from_etcd && !kv::mutants::is("no-lease-grace");
            let opening = |receipt| Opening {
                receipt: Some(receipt),
                fill_id: hold.fill_id,
                lease_grace_ms: if has_grace {
                    command.lease_grace.as_millis() as u64
                } else {
                    0
                },
            };
            Request::Follow(FollowRequest {
                ends: true,
                abandoned_moves: Some(hold.abandoned_moves),
                opening: receipt.map(opening),
                ..FollowRequest::default()
            })
        }
    };
    let decision = Decision::send(Side::Destination, request).during(Stage::Committed(hold.clone()));
    decision.then(Stage::Opened(hold.clone()))
}

/// Tells the source of prefixes that the destination is open.
pub(super) fn finish(hold: &Hold) -> Decision {
    if hold.is_whole() {
        return Decision::done(hold.moved(true));
    }
    let request = Request::Move(move_step::Step::Finish(hold.moved.clone()));
    let decision = Decision::send(Side::Source, request).during(Stage::Opened(hold.clone()));
    decision.then(Stage::Done(hold.moved(true)))
}

/// Reopens the source after a failure, unless the destination may be open.
pub(super) fn stop(hold: &Hold, exposure: Exposure, source: &Probe, destination: &Probe) -> Decision {
    let failed = |aftermath| Decision::done(Outcome::Failed(aftermath));
    let destination = destination.up(Side::Destination).ok();
    let destination = destination.filter(|destination| destination.id == hold.moved.destination_id);
    if let Some(destination) = destination {
        // The response to the opening was lost, or another command has finished the same move.
        if source
            .up(Side::Source)
            .is_ok_and(|source| is_received(hold, source, destination))
        {
            return finish(hold);
        }
        if hold.route == Route::Standby && destination.custody == Custody::Open {
            return failed(Aftermath::OpenedByOther);
        }
    }
    let waiting = destination.filter(|destination| hold.has_copy(destination));
    let is_fenced = waiting.is_some_and(|destination| destination.abandoned_moves != hold.abandoned_moves);
    let may_reopen = match exposure {
        Exposure::None => true,
        Exposure::Overdue => waiting.is_some() || !hold.is_whole(),
        Exposure::Committed => hold.is_whole() && (is_fenced || kv::mutants::is("abort-after-opening")),
    };
    let is_confirmed = |source| row_of(hold, source).is_some_and(|moved| moved.phase() != MovePhase::Closed);
    if !may_reopen || !hold.is_own || source.up(Side::Source).is_ok_and(is_confirmed) {
        return failed(Aftermath::Unknown);
    }
    let request = if hold.is_whole() {
        Request::alarm(AlarmAction::Deactivate, hold.moved.id)
    } else {
        Request::Move(move_step::Step::Abandon(hold.moved.clone()))
    };
    let reopened = if hold.is_whole() {
        Stage::Reopened(hold.clone())
    } else {
        after_reopening(hold.clone(), Aftermath::Reopened)
    };
    Decision::send(Side::Source, request).then(reopened)
}

fn is_received(hold: &Hold, source: &Cluster, destination: &Cluster) -> bool {
    if hold.is_whole() {
        closed_at(hold, source) == Some(hold.moved.revision) && destination.has_received_all_of(source)
    } else {
        row_of(hold, source).is_some_and(|moved| destination.has_received(moved, source))
    }
}

/// Returns the stage of a failed command whose source is open.
pub(super) fn after_reopening(hold: Hold, aftermath: Aftermath) -> Stage {
    if hold.route == Route::Arrival {
        Stage::Discarding(hold, aftermath)
    } else {
        Stage::Done(Outcome::Failed(aftermath))
    }
}

/// Finds out whether clearing this command's alarm has reopened the source.
pub(super) fn report_reopened(hold: &Hold, source: &Probe, destination: &Probe) -> Decision {
    let is_open = |cluster: &Cluster| cluster.custody == Custody::Open;
    let is_opened = hold.route == Route::Standby && destination.up(Side::Destination).is_ok_and(is_open);
    let aftermath = match (source.up(Side::Source).map(is_open), is_opened) {
        (Err(_), _) => return Decision::wait(Side::Source),
        (Ok(true), false) => Aftermath::Reopened,
        (Ok(true), true) => Aftermath::BothOpen,
        (Ok(false), false) => Aftermath::StillClosed,
        (Ok(false), true) => Aftermath::OpenedByOther,
    };
    Decision::done(Outcome::Failed(aftermath))
}
