//! Converts between Dipper's formats and the entries, messages and configurations of raft-rs.

use bytes::Bytes;
use kv::LogEntry;
use prost::Message as _;
use proto::node::{Command, CommandBatch, Member, Origin, Origins, TermStart, reconfigure::Change};
use protobuf::{CodedInputStream, Message as _};
use raft::eraftpb::{ConfChangeSingle, ConfChangeType, ConfChangeV2, ConfState, Entry, EntryType, Message, Snapshot};

use crate::log::EntryId;

/// Returns the entry for a batch of commands. `origins` names the forwarded requests among them.
pub(super) fn batch_entry(commands: Vec<Command>, origins: Vec<Origin>, time_ms: u64) -> Entry {
    let mut batch = batch(commands, time_ms);
    kv::compress_values(&mut batch);
    Entry {
        data: batch.encode_to_vec().into(),
        context: Origins { origins }.encode_to_vec().into(),
        ..Entry::default()
    }
}

/// Returns the configuration change entry for `command`, which makes `change`.
pub(super) fn change_entry(command: &Command, change: &Change) -> Entry {
    let mut raft_change = match change {
        Change::Add(add) => match &add.member {
            Some(new) if new.is_learner => conf_change(new.id, ConfChangeType::AddLearnerNode),
            new => conf_change(new.as_ref().map_or(0, |new| new.id), ConfChangeType::AddNode),
        },
        Change::Remove(id) => conf_change(*id, ConfChangeType::RemoveNode),
        Change::Promote(id) => conf_change(*id, ConfChangeType::AddNode),
    };
    raft_change.context = batch(vec![command.clone()], 0).encode_to_vec().into();
    let data = raft_change.write_to_bytes();
    Entry {
        entry_type: EntryType::EntryConfChangeV2,
        data: data.expect("a ConfChangeV2 can always be encoded").into(),
        ..Entry::default()
    }
}

fn batch(commands: Vec<Command>, time_ms: u64) -> CommandBatch {
    CommandBatch {
        version: proto::batch_version(&commands),
        commands,
        time_ms,
        ..CommandBatch::default()
    }
}

/// Returns the payload of the first entry of a term whose random ID is `term_id`.
pub(super) fn first_of_term(term_id: u64, command: Option<Command>) -> Bytes {
    let batch = CommandBatch {
        term_id,
        ..command.map_or_default(|command| batch(vec![command], 0))
    };
    batch.encode_to_vec().into()
}

/// Returns the start of the term whose first entry is `entry`.
pub(super) fn term_start(entry: &Entry) -> TermStart {
    let batch = CommandBatch::decode(entry.data.clone()).ok();
    TermStart {
        term: entry.term,
        index: entry.index,
        id: batch.filter(|_| !is_change(entry)).map_or(0, |batch| batch.term_id),
    }
}

/// Returns a configuration change that affects a single member.
pub(super) fn conf_change(node_id: u64, change_type: ConfChangeType) -> ConfChangeV2 {
    let mut change = ConfChangeV2::default();
    change.mut_changes().push(ConfChangeSingle {
        change_type,
        node_id,
        ..ConfChangeSingle::default()
    });
    change
}

/// Returns the Raft configuration for `members`.
pub fn conf_state(members: &[Member]) -> ConfState {
    let ids = |is_learner| {
        let own = members.iter().filter(move |member| member.is_learner == is_learner);
        own.map(|member| member.id).collect()
    };
    ConfState {
        voters: ids(false),
        learners: ids(true),
        ..ConfState::default()
    }
}

/// Returns whether an entry is a membership change.
pub fn is_change(entry: &Entry) -> bool {
    entry.get_entry_type() != EntryType::EntryNormal
}

/// Converts a Raft entry to the state machine's format.
pub fn to_apply(entry: Entry) -> LogEntry {
    let (index, term) = (entry.index, entry.term);
    let changes_members = entry.get_entry_type() != EntryType::EntryNormal;
    let data = if changes_members {
        let change = ConfChangeV2::parse_from_bytes(&entry.data)
            .unwrap_or_else(|error| panic!("corrupt entry {index} of term {term}: {error}"));
        change.context
    } else {
        entry.data
    };
    LogEntry {
        index,
        term,
        data,
        changes_members,
    }
}

/// Returns the approximate size of an entry.
pub(super) fn cost(entry: &Entry) -> usize {
    entry.data.len() + size_of::<Entry>()
}

/// Returns the approximate size of the entries in `append`.
pub fn entry_bytes(append: &Message) -> usize {
    append.entries.iter().map(cost).sum()
}

/// Returns the last entry in `snapshot`.
pub fn end_of(snapshot: &Snapshot) -> EntryId {
    let metadata = snapshot.get_metadata();
    EntryId {
        index: metadata.index,
        term: metadata.term,
    }
}

pub fn encode(message: &Message) -> Bytes {
    Bytes::from(message.write_to_bytes().expect("a raft message can always be encoded"))
}

/// Decodes a message from a peer. The message shares no memory with `bytes`, which would keep a whole frame alive.
pub fn decode_message(bytes: &Bytes) -> Option<Message> {
    // Only with a `Bytes` source and a limit does the decoder check a field's length before it allocates up to 10 MB.
    let mut stream = CodedInputStream::from_carllerche_bytes(bytes);
    stream.push_limit(bytes.len() as u64).ok()?;
    let mut message = Message::parse_from(&mut stream).ok()?;
    let entries = message.entries.iter_mut();
    let fields = entries.flat_map(|entry| [&mut entry.data, &mut entry.context]);
    let snapshot = message.snapshot.as_mut().map(|snapshot| &mut snapshot.data);
    for field in fields.chain(snapshot).chain([&mut message.context]) {
        *field = Bytes::copy_from_slice(field);
    }
    Some(message)
}
