//! Decides how to continue the move of an earlier command, from the state of the two clusters alone.

use proto::{MovePhase, node::PrefixMove};

use super::{
    abandon,
    observed::{Cluster, Probe},
    refusal::Refusal,
    step::{Command, Decision, Hold, Outcome, Route, Side, Stage},
    switchover,
};

pub(super) fn decide(command: &Command, source: &Probe, destination: &Probe) -> Result<Decision, Refusal> {
    let source = source.up(Side::Source)?;
    if !source.closures.is_empty() {
        return match source.state_of_move(destination) {
            state if !command.prefixes.is_empty() => Err(state),
            Refusal::Finished(revision) => Ok(Decision::done(Outcome::Moved {
                revision,
                was_open: true,
                is_recorded: true,
            })),
            Refusal::CaughtUp(_) => whole(command, source, destination.up(Side::Destination)?),
            state => Err(state),
        };
    }
    match abandon::departure(source, &command.prefixes)? {
        Some(moved) => prefixes(command, moved, source, destination),
        None if abandon::is_swapped(command, source, destination) => Err(Refusal::Swapped),
        None => Err(Refusal::NoMove),
    }
}

/// Closes the source once more, because the earlier command may still clear its own alarm.
fn whole(command: &Command, source: &Cluster, destination: &Cluster) -> Result<Decision, Refusal> {
    if source.is_etcd() && !command.lease_grace.is_zero() && !destination.keeps_transfers() {
        return Err(Refusal::NoLeaseGrace);
    }
    Ok(switchover::close(Hold {
        is_own: true,
        ..Hold::new(
            Route::Standby,
            command.new_move(source, destination),
            source,
            destination,
        )
    }))
}

/// Continues `moved`, a row of `source`.
pub(super) fn prefixes(
    command: &Command,
    moved: &PrefixMove,
    source: &Cluster,
    probe: &Probe,
) -> Result<Decision, Refusal> {
    let destination = probe.up(Side::Destination)?;
    // `snapshot restore` gives the destination a new ID.
    let is_successor = abandon::is_named(command, &moved.destination) && destination.serves(&command.prefixes);
    if destination.id != moved.destination_id && !is_successor {
        return Err(Refusal::OtherDestination(Some(moved.destination.clone())));
    }
    if source.custody.is_standby() {
        return Err(Refusal::SourceFollows);
    }
    let mut hold = Hold::new(Route::Standby, moved.clone(), source, destination);
    if let Some(arrival) = destination.arrival_from(source, &command.prefixes) {
        if !abandon::is_complete_copy(arrival, moved, source) {
            return abandon::give_up(command, &Stage::Start, moved, source, probe).map(|step| step.then(Stage::Start));
        }
        hold.route = Route::Arrival;
        hold.arrival = Some(arrival.clone());
        return Ok(switchover::confirm(hold, Stage::Committed));
    }
    if abandon::is_waiting_standby(destination, moved) {
        // The command that closed the prefixes has compared their keys.
        return Ok(switchover::begin_copy(hold));
    }
    if !abandon::may_serve(destination, moved, source)? {
        return Err(Refusal::DestinationLostKeys);
    }
    hold.was_open = true;
    Ok(if moved.phase() == MovePhase::Closed {
        switchover::confirm(hold, Stage::Opened)
    } else {
        switchover::finish(&hold)
    })
}
