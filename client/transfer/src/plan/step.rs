//! The input of a plan, its steps and results, and its memory between steps.

use std::time::Duration;

use proto::{
    Prefixes,
    etcdserverpb::{AlarmRequest, AlarmType, alarm_request::AlarmAction},
    follow::FollowRequest,
    move_alarm,
    node::{PrefixMove, RaiseRevision, move_step},
};

use super::observed::Cluster;

/// The operator's request.
#[derive(Clone, Debug)]
#[expect(clippy::struct_excessive_bools, reason = "each is a separate choice of the operator")]
pub struct Command {
    pub intent: Intent,
    /// Empty for all keys.
    pub prefixes: Prefixes,
    /// Empty if the operator has not named the source, which [`Intent::End`] allows.
    pub source_endpoints: Vec<String>,
    pub destination_endpoints: Vec<String>,
    pub pause_max: Duration,
    /// The time that a lease from etcd outlasts its TTL until it is first renewed.
    pub lease_grace: Duration,
    /// The number of revisions to skip when writes may be lost. 0 keeps the revision.
    pub revision_bump: i64,
    /// Whether the operator vouches for what the clusters cannot show.
    pub is_forced: bool,
    /// Whether a prefix may have no key.
    pub allows_empty: bool,
    /// Whether to replace the keys of a standby.
    pub refills: bool,
    /// Whether to stop after the checks.
    pub is_dry_run: bool,
    /// A random number, which tells this command's alarm and copy from those of another.
    pub nonce: u64,
}

impl Command {
    /// Returns the record with which this command closes `source`.
    pub(super) fn new_move(&self, source: &Cluster, destination: &Cluster) -> PrefixMove {
        let id = if self.prefixes.is_empty() {
            move_alarm::id(destination.id, self.nonce)
        } else {
            source.moves.last_id + 1
        };
        PrefixMove {
            id,
            prefixes: self.prefixes.as_slice().to_vec(),
            destination: self.destination_endpoints.join(","),
            destination_id: destination.id,
            timeout_ms: u64::try_from(self.pause_max.as_millis()).unwrap_or(u64::MAX).max(1),
            source_id: source.id,
            ..PrefixMove::default()
        }
    }
}

/// The purpose of a command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Intent {
    /// Make the destination a standby.
    Follow,
    /// Open a standby whose source is lost.
    End,
    Move,
    /// Finish the move of an earlier command.
    Resume,
    /// Let the source serve the keys again.
    Abandon,
    /// Delete the source's old copy of moved prefixes.
    RemoveCopy,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Side {
    Source,
    Destination,
}

/// The way in which the keys reach the destination.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Route {
    /// It is filled from a snapshot, and is then a standby.
    Fill,
    /// It is a standby, and replays the source's revisions.
    Standby,
    /// It is an etcd that was restored from a snapshot. It replays the revisions too, but always accepts writes.
    Etcd,
    /// It is in use, and gets the keys of some prefixes under new revisions.
    Arrival,
}

/// The next thing to do.
#[derive(Clone, Debug, PartialEq)]
pub enum Step {
    /// Observe again, because this cluster did not respond.
    Wait(Side),
    /// Observe again, because the source's leases have come from an etcd that may still renew them. Another cluster would
    /// not know of their grace period.
    AwaitLeaseGrace,
    /// Check limits, space and users, and ask the operator. Change nothing.
    Check(Route),
    /// Replace the destination's keys with a snapshot of the source, unless its latest restore or fill is no longer
    /// `previous_id`.
    Fill {
        previous_id: u64,
    },
    /// Let the destination catch up, and compare all keys.
    Prepare,
    /// Begin this arrival on the destination, copy the keys, and catch up.
    CopyIn(PrefixMove),
    /// Copy the changes up to the `revision` at which the move `move_id` has closed the keys, and the leases.
    CopyRest {
        route: Route,
        move_id: u64,
        revision: i64,
    },
    /// Delete all keys of this old copy or arrival.
    RemoveKeys(Side, PrefixMove),
    Send(Side, Request),
    Done(Outcome),
}

/// A request that is safe to repeat.
#[derive(Clone, Debug, PartialEq)]
pub enum Request {
    Alarm(AlarmRequest),
    Follow(FollowRequest),
    Move(move_step::Step),
    Raise(RaiseRevision),
}

impl Request {
    /// Returns the request that raises or clears the alarm of a move.
    pub(super) fn alarm(action: AlarmAction, member_id: u64) -> Self {
        Self::Alarm(AlarmRequest {
            action: action.into(),
            member_id,
            alarm: AlarmType::Corrupt.into(),
        })
    }
}

/// The result of a command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// A dry run has passed its checks.
    Checked,
    /// The destination can replay the source's changes.
    Following,
    /// The standby accepts writes.
    Ended,
    /// The destination serves the keys, which the source closed at `revision`.
    Moved {
        revision: i64,
        /// Whether an earlier command had opened it.
        was_open: bool,
        /// Whether the source has recorded that, if it must.
        is_recorded: bool,
    },
    NothingToAbandon,
    /// The source serves the keys, and the destination has no arrival of them.
    Abandoned,
    /// The old copy is deleted, or an arrival whose move the source does not have.
    Removed,
    Failed(Aftermath),
}

/// The state in which a failed command has left the keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Aftermath {
    /// The command has not begun a move.
    Unchanged,
    /// It has not closed the source.
    NotClosed,
    /// The source serves the keys again.
    Reopened,
    /// It has not opened the destination, but the source may still be closed.
    StillClosed,
    /// Another command has opened the destination, so the source stays closed.
    OpenedByOther,
    /// Another command opened the destination by force while this one reopened the source.
    BothOpen,
    /// The source is closed, and the destination may be open.
    Unknown,
    /// The source serves the keys, and the destination may keep a partial copy.
    CopyRemains,
}

/// The steps that a command has taken.
#[derive(Clone, Debug)]
pub(super) enum Stage {
    Start,
    Checked(Route),
    Filled,
    /// The keys are being copied or compared.
    Copying(Hold),
    Prepared(Hold),
    /// The source has recorded the destination.
    Announced(Hold),
    /// The source may be closed.
    Closed(Hold),
    /// The destination has all changes.
    Copied(Hold),
    /// The source may have confirmed the move.
    Confirming(Hold),
    /// The destination may be opened, so this command no longer reopens the source.
    Committed(Hold),
    Opened(Hold),
    /// The command has failed with a closed source.
    Stopping(Hold, Exposure),
    Reopened(Hold),
    /// The command has failed, and deletes its arrival.
    Discarding(Hold, Aftermath),
    /// The destination will refuse to be opened by the commands that have closed the source under these IDs.
    Fenced(Vec<u64>),
    /// The command has reopened the source, or deleted an arrival.
    Abandoned,
    Done(Outcome),
}

/// The reason why the destination of a failed switchover may be open.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Exposure {
    None,
    /// The operator has had time to force it open.
    Overdue,
    /// This command may have asked for that.
    Committed,
}

/// The move that a command carries out, and the copy to which it applies.
#[derive(Clone, Debug)]
#[expect(clippy::struct_excessive_bools, reason = "these are independent facts")]
pub(super) struct Hold {
    pub route: Route,
    /// The source's record. For all keys it has no prefix and is not stored, and its ID is that of the alarm.
    pub moved: PrefixMove,
    pub source_id: u64,
    pub is_from_etcd: bool,
    /// The destination's record, for [`Route::Arrival`].
    pub arrival: Option<PrefixMove>,
    /// The ID of the standby's latest fill.
    pub fill_id: u64,
    /// The standby's number of abandoned moves. It must be read before the source is closed, so that every command
    /// that clears the alarm has raised it since.
    pub abandoned_moves: u64,
    pub keeps_receipts: bool,
    /// Whether the source was open until this command closed it.
    pub is_first: bool,
    /// Whether this command may undo the closing.
    pub is_own: bool,
    /// Whether the destination was open before this command.
    pub was_open: bool,
}

impl Hold {
    pub fn new(route: Route, moved: PrefixMove, source: &Cluster, destination: &Cluster) -> Self {
        Self {
            route,
            moved,
            source_id: source.id,
            is_from_etcd: source.is_etcd(),
            arrival: None,
            fill_id: destination.fill_id(),
            abandoned_moves: destination.abandoned_moves,
            keeps_receipts: destination.keeps_transfers(),
            is_first: false,
            is_own: false,
            was_open: false,
        }
    }

    pub fn is_whole(&self) -> bool {
        self.moved.prefixes.is_empty()
    }

    /// Returns whether `destination` still has the copy that this command has verified, and is not open.
    pub fn has_copy(&self, destination: &Cluster) -> bool {
        destination.id == self.moved.destination_id
            && match self.route {
                Route::Etcd => destination.is_etcd(),
                Route::Arrival => self.arrival_in(destination).is_some(),
                Route::Fill | Route::Standby => {
                    destination.custody.is_standby() && destination.fill_id() == self.fill_id
                }
            }
    }

    /// Returns the current record of this command's arrival.
    pub fn arrival_in<'a>(&self, destination: &'a Cluster) -> Option<&'a PrefixMove> {
        let attempt = |moved: &PrefixMove| moved.arrival.as_ref().map(|arrival| arrival.attempt);
        let own = self.arrival.as_ref()?;
        let mut moves = destination.moves.moves.iter();
        moves.find(|moved| moved.id == own.id && attempt(moved) == attempt(own))
    }

    pub fn moved(&self, is_recorded: bool) -> Outcome {
        Outcome::Moved {
            revision: self.moved.revision,
            was_open: self.was_open,
            is_recorded,
        }
    }
}

/// A step, and its effect on the command's stage.
pub(super) struct Decision {
    pub step: Step,
    /// The stage from the moment at which the step may have taken effect.
    pub during: Option<Stage>,
    /// The stage once it has succeeded.
    pub after: Option<Stage>,
}

impl Decision {
    pub fn new(step: Step) -> Self {
        Self {
            step,
            during: None,
            after: None,
        }
    }

    pub fn send(side: Side, request: Request) -> Self {
        Self::new(Step::Send(side, request))
    }

    pub fn wait(side: Side) -> Self {
        Self::new(Step::Wait(side))
    }

    pub fn done(outcome: Outcome) -> Self {
        Self::new(Step::Done(outcome))
    }

    pub fn during(mut self, stage: Stage) -> Self {
        self.during = Some(stage);
        self
    }

    pub fn then(mut self, stage: Stage) -> Self {
        self.after = Some(stage);
        self
    }
}
