//! Records where keys have gone, and where they came from.
//!
//! A cluster ID does not show that a cluster has the keys of a move, because it survives a restore, and a wipe with the
//! same flags. A receipt does: it is stored in the step that opens the keys, and is deleted in the step that replaces them.

use prost::Message;
use proto::{
    Error, Prefixes, Reason, TRANSFERS_FROM,
    etcdserverpb::{AlarmRequest, AlarmType, alarm_request::AlarmAction},
    move_alarm,
    node::{Opening, Transfer, Transfers},
};

use super::{alarms, members, response::Response};
use crate::{engine::Engine, store::writer::Writer};

/// Maximum size of each list of records, which members exchange with the membership. The oldest are dropped.
const LIST_BYTES_MAX: usize = 64 << 10;
/// Maximum size of one record: 128 prefixes of 1 KiB, and the endpoints.
const RECORD_BYTES_MAX: usize = 160 << 10;

/// Stores the record of a move that is about to close keys.
pub(super) fn announce<E: Engine>(writer: &mut Writer<'_, E>, departure: &Transfer) -> Result<Response, Error> {
    let departure = checked(Some(departure))?;
    change(writer, |transfers| {
        let is_same = |other: &Transfer| {
            (other.move_id, other.other_id) == (departure.move_id, departure.other_id)
                && other.prefixes == departure.prefixes
        };
        transfers.departures.retain(|other| !is_same(other));
        push(&mut transfers.departures, departure);
    });
    Ok(table(writer))
}

/// Stores the receipt of a standby that a move opens. Fails if the request was meant for an earlier state.
pub(super) fn open_standby<E: Engine>(writer: &mut Writer<'_, E>, opening: &Opening) -> Result<(), Error> {
    let membership = &writer.registry.membership;
    if membership.version < TRANSFERS_FROM {
        return Err(Error::NotCapable);
    }
    let receipt = checked(opening.receipt.as_ref())?;
    let is_verified = membership.restore.as_ref().map_or(0, |fill| fill.id) == opening.fill_id
        && membership.followed_prefixes == receipt.prefixes
        && writer.revision() == receipt.revision;
    if !is_verified {
        return Err(Reason::MoveAbandoned.error());
    }
    add_receipt(writer, receipt);
    change(writer, |transfers| transfers.lease_grace_ms = opening.lease_grace_ms);
    Ok(())
}

/// Stores a receipt, in place of an earlier one for the same prefixes.
pub(super) fn add_receipt<E: Engine>(writer: &mut Writer<'_, E>, receipt: Transfer) {
    change(writer, |transfers| {
        transfers.receipts.retain(|other| other.prefixes != receipt.prefixes);
        push(&mut transfers.receipts, receipt);
    });
}

/// Deletes the receipts, because the keys are being replaced.
pub(super) fn forget_receipts<E: Engine>(writer: &mut Writer<'_, E>) {
    if writer.registry.membership.transfers.is_some() {
        change(writer, |transfers| transfers.receipts.clear());
    }
}

pub(super) fn end_lease_grace<E: Engine>(writer: &mut Writer<'_, E>) -> Response {
    change(writer, |transfers| transfers.lease_grace_ms = 0);
    table(writer)
}

/// Clears the alarm with which a move has closed the cluster, and returns whether it was active.
pub(super) fn clear_alarm<E: Engine>(writer: &mut Writer<'_, E>, member_id: u64) -> bool {
    let request = AlarmRequest {
        action: AlarmAction::Deactivate.into(),
        member_id,
        alarm: AlarmType::Corrupt.into(),
    };
    move_alarm::is_of_move(member_id) && !alarms::apply(writer, &request).alarms.is_empty()
}

/// Returns a copy of a client's record that does not keep the log entry in memory.
pub(super) fn checked(record: Option<&Transfer>) -> Result<Transfer, Error> {
    let is_valid = |record: &&Transfer| {
        record.encoded_len() <= RECORD_BYTES_MAX && Prefixes::from(&record.prefixes[..]).as_slice() == record.prefixes
    };
    let record = record.filter(is_valid).ok_or(Error::InvalidArgument(
        "dipper: the record of a move is missing or too large, or its prefixes are not sorted",
    ))?;
    Ok(Transfer::decode(&record.encode_to_vec()[..]).expect("an encoded message can be decoded"))
}

fn push(list: &mut Vec<Transfer>, record: Transfer) {
    list.push(record);
    while list.len() > 1 && list.iter().map(Message::encoded_len).sum::<usize>() > LIST_BYTES_MAX {
        list.remove(0);
    }
}

fn change<E: Engine>(writer: &mut Writer<'_, E>, how: impl FnOnce(&mut Transfers)) {
    members::change(writer, |membership| how(membership.transfers.get_or_insert_default()));
}

fn table<E: Engine>(writer: &Writer<'_, E>) -> Response {
    Response::MoveStep {
        table: writer.registry.moved.table().clone(),
        removed_keys: 0,
    }
}
