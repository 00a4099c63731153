//! Decides how the keys reach the destination, up to the moment at which the source is closed.
//!
//! ```text
//!   check --+--> fill --+--> prepare -------------------+--> announce --> close
//!           +-----------+                               |
//!           +--> delete earlier copies --> copy in -----+
//! ```

use bytes::Bytes;
use proto::{
    MovePhase, Prefixes,
    node::{Arrival, Custody, PrefixMove, Transfer, move_step},
};

use super::{
    abandon,
    observed::{Cluster, Probe},
    refusal::Refusal,
    resume,
    step::{Command, Decision, Hold, Intent, Outcome, Request, Route, Side, Stage, Step},
    switchover,
};

pub(super) fn decide(command: &Command, stage: &Stage, source: &Probe, probe: &Probe) -> Result<Decision, Refusal> {
    // A wrong source is reported immediately, but an outage ends neither a long copy nor the restart of a standby's service.
    let is_restart =
        command.intent == Intent::Follow && matches!(probe, Probe::Up(standby) if standby.custody.is_standby());
    let source = match stage {
        Stage::Start if !is_restart => Some(source.up(Side::Source)?),
        _ => source.awaited(Side::Source)?,
    };
    let Some(source) = source else {
        return Ok(Decision::wait(Side::Source));
    };
    if !source.closures.is_empty() {
        return Err(source.state_of_move(probe));
    }
    if let Some(moved) = abandon::departure(source, &command.prefixes)? {
        let may_continue = command.intent == Intent::Move && !command.is_dry_run && matches!(stage, Stage::Start);
        return match probe {
            Probe::Up(destination) if may_continue && is_unfinished_arrival(command, moved, source, destination) => {
                resume::prefixes(command, moved, source, probe)
            }
            _ if moved.phase() == MovePhase::Closed => Err(Refusal::Unfinished(Box::new(moved.clone()))),
            _ => Err(Refusal::Confirmed(Box::new(moved.clone()))),
        };
    }
    if command.is_dry_run {
        probe.up(Side::Destination)?;
    }
    let destination = probe.awaited(Side::Destination)?;
    let Some(destination) = destination.filter(|destination| !destination.is_finishing_refill()) else {
        return Ok(Decision::wait(Side::Destination));
    };
    check_source(command, source, destination)?;
    match stage {
        Stage::Prepared(hold) | Stage::Announced(hold) if !hold.has_copy(destination) => Err(Refusal::CopyChanged),
        Stage::Prepared(hold) => Ok(announce(command, hold, source, destination)),
        Stage::Announced(hold) => Ok(switchover::close(hold.clone())),
        _ => copy(command, stage, source, destination),
    }
}

/// Returns whether `moved` goes into a cluster that is in use, where the same command continues from every state.
fn is_unfinished_arrival(command: &Command, moved: &PrefixMove, source: &Cluster, destination: &Cluster) -> bool {
    let is_open = destination.custody == Custody::Open && !destination.is_unwritten;
    destination.id == moved.destination_id
        && (destination.arrival_from(source, &command.prefixes).is_some()
            || (is_open && moved.phase() == MovePhase::Confirmed))
}

fn check_source(command: &Command, source: &Cluster, destination: &Cluster) -> Result<(), Refusal> {
    if let Some(member) = source.corrupt_member {
        return Err(Refusal::SourceCorrupt(member));
    }
    if source.is_etcd() && !command.prefixes.is_empty() {
        return Err(Refusal::PrefixesOfEtcd);
    }
    let is_standby_of_destination = source.custody.is_standby()
        && destination.custody == Custody::Open
        && !destination.is_unwritten
        && source
            .filled_from()
            .is_some_and(|fill| fill.source_id == destination.id);
    let would_copy_nothing = source.is_unwritten && destination.revision > 1 && command.prefixes.is_empty();
    if is_standby_of_destination || (would_copy_nothing && destination.custody == Custody::Open) {
        return Err(Refusal::Swapped);
    }
    if command.intent == Intent::Follow {
        return Ok(());
    }
    match source.custody {
        _ if source.is_too_old() => return Err(Refusal::TooOld(Side::Source)),
        Custody::Standby if kv::mutants::is("standby-can-be-moved") => {}
        Custody::Open => {}
        Custody::Standby => return Err(Refusal::SourceFollows),
        _ => return Err(Refusal::Restoring(Side::Source)),
    }
    let mut moves = source.moves.moves.iter();
    match moves.find(|moved| !moved.phase().has_finished()) {
        Some(moved) if command.prefixes.is_empty() => Err(Refusal::Busy(Side::Source, Box::new(moved.clone()))),
        _ => Ok(()),
    }
}

/// Takes the steps up to a verified copy.
fn copy(command: &Command, stage: &Stage, source: &Cluster, destination: &Cluster) -> Result<Decision, Refusal> {
    let refills = command.refills && !matches!(stage, Stage::Filled);
    let route = route(command, refills, destination)?;
    let earlier = match route {
        Route::Arrival => earlier_moves(source, destination, &command.prefixes)?,
        _ => Earlier::default(),
    };
    if command.intent == Intent::Move {
        // An empty prefix may return, unless that would delete its old copy.
        let needs_keys = |prefix: &&Bytes| {
            !earlier.returning.contains(prefix) || earlier.copies.iter().any(|copy| copy.prefixes.contains(prefix))
        };
        if let Some(prefix) = source
            .empty_prefixes
            .iter()
            .find(needs_keys)
            .filter(|_| !command.allows_empty)
        {
            return Err(Refusal::EmptyPrefix(prefix.clone()));
        }
        let needs_grace = source.is_etcd() && route != Route::Etcd && !command.lease_grace.is_zero();
        if needs_grace && !destination.keeps_transfers() {
            return Err(Refusal::NoLeaseGrace);
        }
    }
    let is_checked = match stage {
        Stage::Checked(checked) => *checked == route,
        _ => matches!(stage, Stage::Filled) && route == Route::Standby,
    };
    if !is_checked {
        return Ok(Decision::new(Step::Check(route)).then(Stage::Checked(route)));
    }
    if command.is_dry_run {
        return Ok(Decision::done(Outcome::Checked));
    }
    if command.intent == Intent::Move && source.transfers.lease_grace_ms > 0 && !command.lease_grace.is_zero() {
        return Ok(Decision::new(Step::AwaitLeaseGrace));
    }
    let mut hold = Hold {
        is_first: true,
        is_own: true,
        ..Hold::new(route, command.new_move(source, destination), source, destination)
    };
    let step = match route {
        Route::Fill => {
            let previous_id = destination.fill_id();
            return Ok(Decision::new(Step::Fill { previous_id }).then(Stage::Filled));
        }
        _ if command.intent == Intent::Follow => return Ok(Decision::done(Outcome::Following)),
        Route::Standby | Route::Etcd => Step::Prepare,
        Route::Arrival => {
            if let Some(arrival) = destination.arrival_from(source, &command.prefixes) {
                return abandon::discard(source, arrival);
            }
            if let Some(old_copy) = earlier.copies.into_iter().next() {
                return Ok(Decision::new(Step::RemoveKeys(Side::Destination, old_copy)));
            }
            Step::CopyIn(hold.arrival.insert(new_arrival(command, source, destination)).clone())
        }
    };
    let decision = Decision::new(step).during(Stage::Copying(hold.clone()));
    Ok(decision.then(Stage::Prepared(hold)))
}

fn route(command: &Command, refills: bool, destination: &Cluster) -> Result<Route, Refusal> {
    if needs_fill(destination, refills)? {
        return Ok(Route::Fill);
    }
    let can_arrive = command.intent == Intent::Move && !command.prefixes.is_empty();
    match destination.custody {
        _ if destination.is_etcd() || destination.custody.is_standby() => {
            if destination.followed != command.prefixes {
                return Err(Refusal::FollowsOtherKeys(destination.followed.clone()));
            }
            Ok(if destination.is_etcd() {
                Route::Etcd
            } else {
                Route::Standby
            })
        }
        Custody::Open if can_arrive => Ok(Route::Arrival),
        Custody::Open => Err(Refusal::DestinationHasData),
        _ => Err(Refusal::Restoring(Side::Destination)),
    }
}

/// Returns whether `destination` must be filled before it can follow. With `refills`, it must be a standby or empty.
pub fn needs_fill(destination: &Cluster, refills: bool) -> Result<bool, Refusal> {
    let is_due = match destination.custody {
        Custody::Moved => return Err(Refusal::DestinationClosed),
        _ if destination.is_too_old() => return Err(Refusal::TooOld(Side::Destination)),
        Custody::Filling => true,
        Custody::Standby | Custody::ClosedForFill => refills,
        _ => destination.is_unwritten && !destination.is_etcd(),
    };
    if refills && !is_due {
        return Err(Refusal::DestinationHasData);
    }
    Ok(is_due)
}

/// What a destination's table of moves says about the prefixes that are to arrive.
#[derive(Debug, Default)]
pub struct Earlier {
    /// The prefixes that once left the destination.
    pub returning: Vec<Bytes>,
    /// The moves whose old copy must be removed first.
    pub copies: Vec<PrefixMove>,
    /// The moves that took prefixes to another cluster than this source.
    pub elsewhere: Vec<PrefixMove>,
}

/// Compares `prefixes` with the destination's moves. Fails unless those allow an arrival from `source`.
pub fn earlier_moves(source: &Cluster, destination: &Cluster, prefixes: &Prefixes) -> Result<Earlier, Refusal> {
    let mut earlier = Earlier::default();
    let repeated = destination.arrival_from(source, prefixes);
    for moved in &destination.moves.moves {
        let theirs = Prefixes::from(&moved.prefixes[..]);
        if !theirs.overlaps(prefixes) {
            continue;
        }
        if repeated == Some(moved) {
            let is_return = moved.arrival.as_ref().is_some_and(|arrival| arrival.is_return);
            earlier
                .returning
                .extend(moved.prefixes.iter().filter(|_| is_return).cloned());
            continue;
        }
        if !moved.phase().has_finished() {
            return Err(Refusal::Busy(Side::Destination, Box::new(moved.clone())));
        }
        let all = moved.prefixes.iter().cloned();
        let (given, others): (Vec<Bytes>, Vec<Bytes>) = all.partition(|prefix| prefixes.as_slice().contains(prefix));
        if Prefixes::new(others.iter().cloned()).overlaps(prefixes) {
            return Err(Refusal::PartialReturn(theirs));
        }
        earlier.returning.extend(given);
        if moved.phase() != MovePhase::Removed {
            if !others.is_empty() || !source.has_received(moved, destination) {
                return Err(Refusal::UnverifiedOldCopy(Box::new(moved.clone())));
            }
            earlier.copies.push(moved.clone());
        } else if moved.destination_id != source.id {
            earlier.elsewhere.push(moved.clone());
        }
    }
    Ok(earlier)
}

fn new_arrival(command: &Command, source: &Cluster, destination: &Cluster) -> PrefixMove {
    PrefixMove {
        id: destination.moves.last_id + 1,
        prefixes: command.prefixes.as_slice().to_vec(),
        destination: command.source_endpoints.join(","),
        destination_id: source.id,
        arrival: Some(Box::new(Arrival {
            attempt: command.nonce,
            ..Arrival::default()
        })),
        ..PrefixMove::default()
    }
}

/// Tells the source where its keys are about to go, or closes one that cannot store that.
fn announce(command: &Command, hold: &Hold, source: &Cluster, destination: &Cluster) -> Decision {
    // Other moves may have begun or been abandoned during the copy.
    let hold = Hold {
        moved: command.new_move(source, destination),
        abandoned_moves: destination.abandoned_moves,
        keeps_receipts: destination.keeps_transfers(),
        ..hold.clone()
    };
    if !source.keeps_transfers() {
        return switchover::close(hold);
    }
    let departure = Transfer {
        prefixes: hold.moved.prefixes.clone(),
        move_id: hold.moved.id,
        other_id: destination.id,
        other_endpoints: hold.moved.destination.clone(),
        attempt: hold.arrival.as_ref().map_or(0, |_| command.nonce),
        ..Transfer::default()
    };
    let request = Request::Move(move_step::Step::Announce(departure));
    Decision::send(Side::Source, request).then(Stage::Announced(hold))
}
