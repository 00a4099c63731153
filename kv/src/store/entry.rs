//! Decodes one log entry, applies its commands, and collects their results.

use super::{EntryOutcome, LogEntry};
use crate::{
    engine::Engine,
    format::state::Applied,
    history::journal,
    mutants,
    read::range::REPLY_BYTES_MAX,
    store::{
        apply::{
            self, Response,
            budget::{Budget, applied_without_response},
            tally::Tally,
        },
        writer::Writer,
    },
};
use prost::Message;
use proto::{COMMAND_VERSION, Error, node::CommandBatch};

pub(super) fn decode(entry: &LogEntry) -> CommandBatch {
    let batch = CommandBatch::decode(entry.data.clone())
        .unwrap_or_else(|error| panic!("corrupt entry {} of term {}: {error}", entry.index, entry.term));
    assert!(
        batch.version <= COMMAND_VERSION,
        "entry {} was written by a newer dipper: its commands are of version {}, this build knows up to {COMMAND_VERSION}",
        entry.index,
        batch.version
    );
    assert!(
        batch.commands.iter().all(|command| command.op.is_some()),
        "entry {} was written by a newer dipper: it holds a command of a kind that this build does not know",
        entry.index
    );
    batch
}

/// Applies the commands of one log entry. `is_awaited[i]` is true if a client of this member waits for the response to
/// command `i`.
pub(super) fn apply<E: Engine>(
    writer: &mut Writer<'_, E>,
    entry: &LogEntry,
    batch: &CommandBatch,
    is_awaited: &[bool],
) -> EntryOutcome {
    let after = writer.state.applied.index;
    assert!(
        entry.index == after + 1,
        "entry {} is to be applied after entry {after}",
        entry.index
    );
    let mut lease_changes = Vec::new();
    let (mut tally, mut traces) = (Tally::default(), Vec::new());
    let mut journal = journal::Entry::new(batch, writer.state.revision);
    let mut results = Vec::with_capacity(batch.commands.len());
    let mut response_bytes = 0;
    for (position, command) in batch.commands.iter().enumerate() {
        let responds = is_awaited[position] || mutants::is("every-member-builds-responses");
        let mut budget = if responds { Budget::full() } else { Budget::none() };
        let mut result = apply::command(writer, entry.term, command, &mut lease_changes, &mut budget);
        tally.add(command, &result);
        journal.add_command(command, &result, writer.state.revision);
        response_bytes += budget.spent_bytes();
        match &mut result {
            Ok(response) if budget.is_exceeded() => result = Err(too_large(response, writer.state.revision)),
            Ok(Response::Txn(txn)) if !responds => txn.responses = Vec::new(),
            _ => {}
        }
        results.push(result);
        if !command.trace.is_empty() {
            traces.push((position, command.trace.clone()));
        }
    }
    if let Some((key, row)) = journal.end(entry.index, &lease_changes) {
        writer.set_with_state(key, Some(row));
    }
    writer.state.applied = Applied {
        index: entry.index,
        term: entry.term,
    };
    EntryOutcome {
        index: entry.index,
        term: entry.term,
        results,
        response_bytes,
        lease_changes,
        tally,
        traces,
    }
}

/// Returns the error that replaces the response to a write that exceeded its budget.
fn too_large(response: &Response, revision: i64) -> Error {
    let details = match response {
        Response::Txn(txn) => format!(", succeeded={}", txn.succeeded),
        Response::DeleteRange(delete) => format!(", deleted={}", delete.deleted),
        _ => String::new(),
    };
    applied_without_response(&format!(" (revision={revision}{details})"), REPLY_BYTES_MAX)
}
