//! Recovery at startup. The log and the state machine are persisted independently, so recovery first replays the
//! committed entries that the state machine is missing. Real members (`node/startup`) and the simulator share this
//! code. The caller opens the log and the state machine.

use kv::{
    LogEntry, Store,
    engine::{Engine, FileError},
};
use prost::Message as _;
use proto::node::{Command, CommandBatch, command::Op};
use raft::eraftpb::HardState;

use crate::{
    config::ReplicaConfig,
    consensus::codec::to_apply,
    limits,
    log::{EntryId, LogReader, Recovered},
    replica::Replica,
};

/// Returns the entry and hard state to reset the log to after a crash interrupted a snapshot installation, or `None` if
/// no installation was interrupted. The caller must switch the state machine to the snapshot first, then reset the log.
pub fn log_start_after_install(found: &Recovered) -> Option<(EntryId, HardState)> {
    let intent = found.install_intent.as_ref()?;
    let at = EntryId {
        index: intent.index,
        term: intent.term,
    };
    let mut hard_state = found.hard_state.clone();
    hard_state.commit = hard_state.commit.max(at.index);
    Some((at, hard_state))
}

/// Replays the committed entries into `store` by calling `apply`, and then creates the replica.
pub fn recover<W, R: LogReader, E: Engine>(
    config: &ReplicaConfig,
    found: &Recovered,
    reader: R,
    store: &mut Store<E>,
    apply: impl FnMut(&mut Store<E>, &[LogEntry]),
) -> Result<Replica<W>, FileError> {
    replay(found, &reader, store, apply)?;
    Ok(Replica::new(config, found, reader, store))
}

/// Replays the committed entries into `store` by calling `apply`. Unlike [`recover`], does not create a replica.
pub fn replay<R: LogReader, E: Engine>(
    found: &Recovered,
    reader: &R,
    store: &mut Store<E>,
    mut apply: impl FnMut(&mut Store<E>, &[LogEntry]),
) -> Result<(), FileError> {
    let applied = store.applied().index;
    check_log_continues(found, applied)?;
    let commit = found.hard_state.commit;
    let mut next = applied + 1;
    while next <= commit {
        let entries = reader.entries(next, commit + 1, limits::COMMITTED_BYTES_PER_READY_MAX);
        next += entries.len() as u64;
        let entries: Vec<LogEntry> = entries.into_iter().map(to_apply).collect();
        for batch in entries.chunk_by(|a, b| !a.changes_members && !b.changes_members) {
            apply(store, batch);
        }
    }
    Ok(())
}

/// Fails unless the log continues a state whose last entry has the index `applied`.
pub fn check_log_continues(found: &Recovered, applied: u64) -> Result<(), FileError> {
    if (found.truncated.index..=found.last.index).contains(&applied) {
        return Ok(());
    }
    Err(FileError::Damaged(format!(
        "the state has applied entry {applied}, the log holds {} to {}: their files are from different points in time. \
         Restore a matching set, or replace the member",
        found.truncated.index + 1,
        found.last.index
    )))
}

/// Returns whether a [`replay`] after the index `applied` would change the members, their peer URLs or an alarm.
pub fn replay_changes_members_or_alarms(found: &Recovered, reader: &impl LogReader, applied: u64) -> bool {
    let is_change = |command: &Command| {
        matches!(
            command.op,
            Some(Op::Reconfigure(_) | Op::UpdateMember(_) | Op::Alarm(_))
        )
    };
    let commit = found.hard_state.commit;
    let mut next = applied + 1;
    while next <= commit {
        let entries = reader.entries(next, commit + 1, limits::COMMITTED_BYTES_PER_READY_MAX);
        next += entries.len() as u64;
        // The replay reports an entry that it cannot decode.
        let mut batches = entries
            .into_iter()
            .flat_map(|entry| CommandBatch::decode(to_apply(entry).data));
        if batches.any(|batch| batch.commands.iter().any(is_change)) {
            return true;
        }
    }
    false
}
