//! Replaces all keys of a standby with staged ones. It keeps its old state until the commit, and needs no command for its
//! new one, so it can be opened whenever its source is lost.
//!
//! The chunks hold the loads of a fill. After the commit, each swap is one `clear` or one `load` of `direct`.

use proto::{
    Error,
    node::{Refill, RefillCommit, Restore, RestoreLoad, RestoreOpen, restore::Phase},
};

use super::{
    chunks::{read_chunk, staging_of},
    direct,
    refusals::OUT_OF_ORDER,
};
use crate::{
    engine::Engine,
    format::{record::row_hash, state::REVISION_MAX},
    read::leases::LeaseChange,
    store::{
        apply::{follow::NOT_FOLLOWING, members, transfers},
        writer::Writer,
    },
};

/// Returns the record of a refill that is to continue at `revision`.
pub(super) fn prepare<E: Engine>(writer: &Writer<'_, E>, revision: i64) -> Result<Box<Refill>, Error> {
    if !writer.registry.membership.follows {
        return Err(NOT_FOLLOWING);
    }
    check_revision(writer, revision)?;
    Ok(Box::new(Refill {
        revision,
        ..Refill::default()
    }))
}

/// Checks a staged load, and adds its keys to the totals.
pub(super) fn stage(refill: &mut Refill, load: &RestoreLoad) -> Result<(), Error> {
    direct::check_load(load, refill.revision, true)?;
    for key in &load.keys {
        let hash = row_hash(&key.key, &direct::record_of(key).encode());
        refill.keys += 1;
        refill.rows_hash = refill.rows_hash.wrapping_add(hash);
    }
    Ok(())
}

/// Commits the refill of `restore`, which has just begun.
pub(super) fn commit<E: Engine>(
    writer: &mut Writer<'_, E>,
    restore: &mut Restore,
    request: &RefillCommit,
) -> Result<(), Error> {
    let mut staging = staging_of(writer, restore.id)?;
    let (Some(refill), Some(standby), Some(open)) = (&mut staging.refill, &restore.standby, &request.open) else {
        return Err(OUT_OF_ORDER);
    };
    if restore.phase() != Phase::Closed {
        return Err(OUT_OF_ORDER);
    }
    if (staging.chunks, refill.keys, refill.rows_hash) != (request.chunks, open.keys, open.rows_hash) {
        return Err(Error::FailedPrecondition(
            "dipper: the staged keys differ from the source's, so the standby keeps its own",
        ));
    }
    check_revision(writer, refill.revision)?;
    // This is the last part that can fail.
    direct::copy_users(writer, open)?;
    writer.raise_to(refill.revision);
    transfers::forget_receipts(writer);
    members::begin_following(writer, &standby.prefixes);
    refill.is_clearing = true;
    refill.open = Some(RestoreOpen {
        users: None,
        ..open.clone()
    });
    restore.set_phase(Phase::Swapping);
    restore.cleared_index = writer.state.applied.index + 1;
    members::change(writer, |membership| {
        membership.staging = Some(staging);
        membership.source_mark = request.mark;
    });
    Ok(())
}

/// Removes the next old keys, or else inserts the next chunk.
pub(super) fn swap<E: Engine>(writer: &mut Writer<'_, E>, restore: &Restore, changes: &mut Vec<LeaseChange>) {
    let mut staging = staging_of(writer, restore.id).expect("a committed refill keeps its chunks");
    let refill = staging.refill.as_mut().expect("a standby commits only a refill");
    if refill.is_clearing {
        let (next_key, is_done) = direct::remove_next(writer, &refill.next_key);
        refill.next_key = next_key;
        refill.is_clearing = !is_done;
    // An entry must end between the discarding of the history and the first load: see `Store::apply_batch`.
    } else if staging.swapped < staging.chunks && writer.state.applied.index >= restore.cleared_index {
        let load = read_chunk(writer, staging.id, staging.swapped).load;
        direct::insert(writer, &load.unwrap_or_default(), changes);
        staging.swapped += 1;
    }
    members::change(writer, |membership| membership.staging = Some(staging));
}

/// Ends the refill, once all chunks are inserted.
pub(super) fn finish<E: Engine>(
    writer: &mut Writer<'_, E>,
    restore: &Restore,
    changes: &mut Vec<LeaseChange>,
) -> Result<(), Error> {
    let staging = staging_of(writer, restore.id)?;
    let open = staging.refill.as_ref().and_then(|refill| refill.open.as_ref());
    let open = open.filter(|_| staging.swaps_left() == 0).ok_or(OUT_OF_ORDER)?;
    direct::end_fill(writer, open, changes);
    members::change(writer, |membership| membership.staging = None);
    Ok(())
}

fn check_revision<E: Engine>(writer: &Writer<'_, E>, revision: i64) -> Result<(), Error> {
    if (writer.revision() + 1..=REVISION_MAX).contains(&revision) {
        return Ok(());
    }
    Err(Error::InvalidArgument(
        "dipper: a refill must continue above the standby's revision",
    ))
}
