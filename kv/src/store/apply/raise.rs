//! Raises the revision of a running cluster whose history may lack acknowledged writes.
//!
//! Clients may have seen the revisions of those writes. As after a forced recovery (`survivor`), the store skips them
//! and compacts all history, so watches end as compacted and the archive continues with a new snapshot.
//!
//! | cause | raises only if |
//! |---|---|
//! | a standby opens without its source | the cluster still follows |
//! | a move is taken back from its lost destination | the move still exists |
//! | a cluster is reopened after the destination of all its keys was lost | the alarm of that move is still active |
//! | a quorum was rolled back, which the leader reports in the first entry of its term | the cluster follows no other |
//!
//! The command also ends the first three conditions, so repeating it raises nothing.

use proto::{
    Error, TRANSFERS_FROM,
    node::{RaiseRevision, raise_revision::Cause},
};

use super::{leases, members, moves, response::Response, transfers, users};
use crate::{
    auth::Principal,
    engine::Engine,
    format::state::REVISION_MAX,
    read::{
        leases::LeaseChange,
        view::{CLOSED_FOR_RESTORE, READ_ONLY},
    },
    store::writer::Writer,
};

const BAD_AMOUNT: Error = Error::InvalidArgument("dipper: the revision cannot be raised by this amount");

/// Applies the command. Only the causes that a client can name need a `principal`.
pub(super) fn apply<E: Engine>(
    writer: &mut Writer<'_, E>,
    request: &RaiseRevision,
    principal: &Principal,
    changes: &mut Vec<LeaseChange>,
) -> Result<Response, Error> {
    if request.cause.is_some() {
        writer.registry.auth.may_administer(principal)?;
    }
    let revision = writer.revision().saturating_add(request.amount);
    if request.amount <= 0 || revision > REVISION_MAX {
        return Err(BAD_AMOUNT);
    }
    let follows = writer.registry.membership.follows;
    let is_due = match &request.cause {
        Some(Cause::EndsFollowing(_)) if writer.registry.membership.recorded_custody().is_being_replaced() => {
            return Err(CLOSED_FOR_RESTORE);
        }
        Some(Cause::EndsFollowing(_)) if follows => {
            members::end_following(writer);
            true
        }
        Some(Cause::EndsFollowing(_)) => false,
        Some(Cause::Abandons(_)) if follows => return Err(READ_ONLY),
        Some(Cause::Abandons(moved)) => moves::take_back(writer, moved, changes)?,
        Some(Cause::ClearsAlarm(_)) if writer.registry.membership.version < TRANSFERS_FROM => {
            return Err(Error::NotCapable);
        }
        Some(Cause::ClearsAlarm(id)) => transfers::clear_alarm(writer, *id) && !follows,
        // A standby must keep the revisions of its source, which sends the lost changes again.
        None if follows => false,
        None => {
            leases::forget_ages(writer, changes);
            true
        }
    };
    if is_due {
        writer.raise_to(revision);
        users::raise(writer);
    }
    Ok(Response::RaiseRevision(writer.revision()))
}
