//! Reads what a restore or a refill has staged.

use prost::Message;
use proto::{
    Error,
    node::{StagedChunk, Staging},
};

use super::refusals::RESTORE_ENDED;
use crate::{
    engine::{Engine, Family, Rows, corrupt},
    format::layout,
    store::writer::Writer,
};

pub(super) fn staging_of<E: Engine>(writer: &Writer<'_, E>, id: u64) -> Result<Staging, Error> {
    let staging = writer.registry.membership.staging.clone();
    staging.filter(|staging| staging.id == id).ok_or(RESTORE_ENDED)
}

pub(super) fn read_chunk<E: Engine>(writer: &Writer<'_, E>, id: u64, number: u64) -> StagedChunk {
    let row = writer.get(Family::Val, &layout::staged_chunk(id, number));
    let row = row.unwrap_or_else(|| corrupt(format_args!("state: staged chunk {number} is missing")));
    StagedChunk::decode(row).unwrap_or_else(|error| corrupt(format_args!("staged chunk {number}: {error}")))
}
