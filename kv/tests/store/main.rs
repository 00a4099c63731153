//! Integration tests of the store. They form one binary because linking RocksDB is slow.
#![allow(clippy::unwrap_used, reason = "a test may panic")]

mod bounded;
mod compression;
mod costs;
mod count_index;
mod counting;
mod delete_size;
mod engines;
mod full;
mod lease_clock;
mod properties;
mod raise;
mod restore;
mod scaling;
mod space;
mod transfers;

use bytes::Bytes;
use kv::LogEntry;
use prost::Message;
use proto::node::{Command, CommandBatch, command::Op};

/// Encodes `batch` as a leader does, with its large values compressed.
fn compressed(mut batch: CommandBatch) -> Bytes {
    kv::compress_values(&mut batch);
    batch.encode_to_vec().into()
}

/// Returns a log entry of term 1 that holds `ops`.
fn entry(index: u64, ops: Vec<Op>) -> LogEntry {
    let batch = CommandBatch {
        version: proto::COMMAND_VERSION,
        commands: ops.into_iter().map(Command::from).collect(),
        ..CommandBatch::default()
    };
    LogEntry {
        index,
        term: 1,
        data: batch.encode_to_vec().into(),
        changes_members: false,
    }
}
