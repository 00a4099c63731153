//! Reads the last applied entry from the flushed state, and from the checkpoints that are sent to lagging members.
//!
//! The store keeps applying entries during a flush or checkpoint. Only the written files can therefore tell which
//! entries were included.

use std::path::Path;

use bytes::Bytes;
use prost::Message;
use proto::node::Membership;

use super::{Engine, Family};
use crate::format::{
    layout,
    state::{Applied, State},
};

/// Returns the last applied entry that would survive a crash now. Reads the disk.
pub fn flushed<E: Engine>(engine: &E) -> Applied {
    applied(engine.get_persisted(Family::Meta, layout::STATE))
}

/// Creates a checkpoint in a new `directory`. Returns its last applied entry and the membership as of that entry.
pub fn checkpoint<E: Engine>(engine: &E, directory: &Path) -> Result<(Applied, Membership), String> {
    engine.checkpoint(directory)?;
    let row = engine.get_in_checkpoint(directory, Family::Meta, layout::STATE)?;
    Ok((applied(row), members(engine, directory)?))
}

/// Reads the membership from the checkpoint in `directory`, which may come from another member.
pub fn members<E: Engine>(engine: &E, directory: &Path) -> Result<Membership, String> {
    let row = engine.get_in_checkpoint(directory, Family::Meta, layout::MEMBERSHIP)?;
    let membership = Membership::decode(row.unwrap_or_default());
    membership.map_err(|error| format!("{}: its row of members: {error}", directory.display()))
}

fn applied(row: Option<Bytes>) -> Applied {
    row.map_or_else(Applied::default, |row| State::decode(&row).applied)
}
