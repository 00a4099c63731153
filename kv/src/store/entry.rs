//! Decodes one log entry, applies its commands, and collects their results.

use crate::{
    engine::Engine,
    format::state::Applied,
    mutants,
    read::leases::LeaseChange,
    store::{
        apply::{
            self,
            budget::{Budget, SMALL_RESPONSE_BYTES},
            response::Response,
            tally::Tally,
        },
        compression::{self, CompressedValues},
        journal, lineage,
        writer::Writer,
    },
};
use bytes::Bytes;
use prost::Message;
use proto::{
    COMMAND_VERSION, Error,
    node::{CommandBatch, TermStart},
};

/// A Raft log entry to apply.
#[derive(Clone, Debug, Default)]
pub struct LogEntry {
    /// The entry's index, which must follow the last applied index.
    pub index: u64,
    /// The entry's term.
    pub term: u64,
    /// An encoded `CommandBatch`; empty for Raft's own entries.
    pub data: Bytes,
    /// Whether the entry changes the membership. Such an entry must be applied alone, see
    /// [`Store::apply`](crate::Store::apply).
    pub changes_members: bool,
}

impl LogEntry {
    /// Returns the entry's size together with its decompressed values. Limits on the work of applying use this size,
    /// because a small entry can hold a large value.
    pub fn expanded_bytes(&self) -> usize {
        self.data.len() + compression::restored_bytes(&self.data)
    }
}

/// The outcome of applying an entry.
#[derive(Debug)]
pub struct EntryOutcome {
    /// The entry's index.
    pub index: u64,
    /// The entry's term.
    pub term: u64,
    /// The result of each command, in order. For a command that no client awaits on this member, the result omits
    /// key-value pairs and the responses to a transaction's operations.
    pub results: Vec<Result<Response, Error>>,
    /// Number of bytes of memory that the key-value pairs in `results` use.
    pub response_bytes: usize,
    /// The changes to leases and to the lease clock, in order.
    pub lease_changes: Vec<LeaseChange>,
    /// Counts of the commands and operations, for metrics.
    pub tally: Tally,
    /// The position and trace context of each traced command.
    pub traces: Vec<(usize, Bytes)>,
}

pub(super) fn decode(entry: &LogEntry, compressed: &mut CompressedValues) -> CommandBatch {
    // The log has verified the entry's checksum, so every member has these bytes. A failure is not damage to this one.
    let mut batch = CommandBatch::decode(entry.data.clone())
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
    compressed.restore(&mut batch);
    batch
}

/// Applies the commands of one log entry. `is_awaited[i]` is true if a client of this member waits for the response to
/// command `i`. One response may take `response_bytes_max`, and those of earlier entries took `spent_bytes`.
pub(super) fn apply<E: Engine>(
    writer: &mut Writer<'_, E>,
    entry: &LogEntry,
    batch: &CommandBatch,
    is_awaited: &[bool],
    (response_bytes_max, spent_bytes): (usize, usize),
) -> EntryOutcome {
    let after = writer.state.applied.index;
    assert!(
        entry.index == after + 1,
        "entry {} is to be applied after entry {after}",
        entry.index
    );
    if entry.term != writer.state.applied.term {
        let (term, index, id) = (entry.term, entry.index, batch.term_id);
        lineage::begin_term(writer, TermStart { term, index, id });
    }
    writer.time_ms = batch.time_ms;
    let mut lease_changes = Vec::new();
    let (mut tally, mut traces) = (Tally::default(), Vec::new());
    let mut journal = journal::Entry::new(batch, writer.state.revision);
    let mut results = Vec::with_capacity(batch.commands.len());
    let mut response_bytes = 0;
    for (position, command) in batch.commands.iter().enumerate() {
        let responds = is_awaited[position] || mutants::is("every-member-builds-responses");
        let earlier_bytes = spent_bytes + response_bytes;
        let mut budget = if responds {
            Budget::share(response_bytes_max, earlier_bytes)
        } else {
            Budget::none()
        };
        let mut result = apply::command(writer, entry.term, command, &mut lease_changes, &mut budget);
        tally.add(command, &result);
        journal.add_command(command, &result, writer.state.revision);
        // A lone read may have no memory reserved. It changes nothing, so it yields to the writes, and can be retried.
        let is_large = budget.spent_bytes() > SMALL_RESPONSE_BYTES;
        let is_crowded =
            budget.is_exceeded() || (is_large && earlier_bytes + budget.spent_bytes() > response_bytes_max);
        match &mut result {
            Ok(response) if responds && is_crowded && response.is_lone_read() => {
                result = Err(Error::RequestTooManyRequests);
            }
            Ok(response) if budget.is_exceeded() => result = Err(response.withheld(budget.bytes_max())),
            Ok(Response::Txn(txn)) if !responds => txn.responses = Vec::new(),
            _ => {}
        }
        response_bytes += result.as_ref().map_or(0, |_| budget.spent_bytes());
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
