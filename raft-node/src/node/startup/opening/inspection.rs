//! Decides whether a member may start with its data, while the log and the state are open only for reading.
//!
//! A writable open rewrites and deletes files, even if it is closed again at once. A refused start must leave them as
//! they are: an operator may want to save what is intact, or to put back one file from a copy.
//!
//! The log is not replayed here. If its remaining entries could change a verdict, that check waits for the replay.

use host::{
    Cause, StartError,
    data_dir::{DataDir, discarded_state::DiscardedState, state_directory::StateDirectory},
};
use kv::{
    RocksEngine, StateSummary, Store, StoreOptions,
    engine::{Engine as _, FileError},
};
use proto::node::Membership;
use replica::{
    check_log_continues,
    log::{
        Log as _, Recovered,
        rocks::{InspectedLog, RocksLog},
    },
    replay_changes_members_or_alarms,
};
use slog::Logger;

use crate::{
    config::Config,
    node::{recovery::force_new_cluster::Force, tasks::integrity},
    peer::Credentials,
};

/// The slow checks that have passed, and are not repeated after the replay.
#[derive(Clone, Copy, Default)]
pub(super) struct Passed {
    /// The initial corruption check.
    pub(super) keys: bool,
    /// The check of `--force-new-cluster` that no quorum is reachable.
    pub(super) quorum_loss: bool,
}

/// Checks the log, the state, and that they match each other and the flags. Returns the log, unless it is new.
pub(super) fn inspect(
    config: &Config,
    data_dir: &DataDir,
    force: Option<&Force>,
    credentials: &Credentials,
    logger: &Logger,
) -> Result<(Option<InspectedLog>, Passed), StartError> {
    let inspected = RocksLog::inspect(&data_dir.raft).map_err(StartError::of_log)?;
    let log = inspected.as_ref().map(InspectedLog::log);
    let found = log.map_or_else(Recovered::default, |log| log.recovered().clone());
    let arriving = found.install_intent.as_ref().map(|intent| intent.directory.as_str());
    let engine = StateDirectory::inspect(&data_dir.kv, arriving, config.memory).map_err(StartError::of_state)?;
    let mut passed = Passed::default();
    let summary = engine.as_ref().map(|engine| StateSummary::read(&engine.snapshot()));
    let applied = summary.as_ref().map_or(0, |summary| summary.applied.index);
    // The installation of a snapshot discards the log.
    let is_installing = arriving.is_some();
    if !is_installing {
        if let Some(discarded) = DiscardedState::find(&data_dir.kv)? {
            check_discarded(data_dir, &discarded, &found, force)?;
            return Ok((inspected, passed));
        }
        check_log_continues(&found, applied).map_err(StartError::of_log)?;
    }
    let (Some(log), Some(engine), Some(summary)) = (log, engine, summary) else {
        return Ok((inspected, passed));
    };

    let is_verdict_final = || is_installing || !replay_changes_members_or_alarms(&found, &log.reader(), applied);
    // A forced start replaces the membership, on which the checks of the flags and of the alarm depend.
    if force.is_none()
        && let Err(refusal) = check_flags(config, data_dir, &summary.membership)
        && is_verdict_final()
    {
        return Err(refusal);
    }
    let checks_alarm = force.is_none() && summary.has_alarm && is_verdict_final();
    // Leave the check of --force-new-cluster for later if an install or the replay may change its input: it compares
    // this member's log and member table with those of its peers.
    let flag = force.filter(|force| matches!(force, Force::Flag) && !is_installing && is_verdict_final());
    // Opening the store loads every lease, so a normal start skips it.
    if summary.needs_rollback || !(checks_alarm || flag.is_some() || config.initial_corrupt_check) {
        return Ok((inspected, passed));
    }
    let store = Store::open(engine, config.memory.limit(StoreOptions::default()));
    if checks_alarm {
        check_alarm(data_dir, &store)?;
    }
    if let Some(flag) = flag {
        passed.quorum_loss = flag.is_due(data_dir, (log, &store), (credentials, logger))?;
    }
    check_keys(config, data_dir, &store)?;
    passed.keys = true;
    Ok((inspected, passed))
}

/// Fails if a member without a state must continue alone, or has another log than when it discarded that state.
fn check_discarded(
    data_dir: &DataDir,
    discarded: &DiscardedState,
    found: &Recovered,
    force: Option<&Force>,
) -> Result<(), StartError> {
    if force.is_some() {
        return Err(DiscardedState::refusal(&data_dir.kv));
    }
    let expected = (discarded.log.last_index, discarded.log.last_term().term);
    if (found.last.index, found.last.term) != expected {
        let what = format!(
            "it ends at entry {}, but ended at {} when the state was discarded: the files are from different points in \
             time. Replace the member",
            found.last.index, expected.0
        );
        return Err(StartError::of_log(FileError::Damaged(what)));
    }
    Ok(())
}

/// Fails if the flags describe a different member of the same cluster. In all other cases, the identity in the data
/// directory takes precedence over the flags.
pub(super) fn check_flags(config: &Config, dir: &DataDir, known: &Membership) -> Result<(), StartError> {
    let flags = config.member_id();
    // With automatic membership, IDs are random and addresses may move, so the flags describe no member.
    if config.auto.is_none() && flags != dir.member && known.members.iter().any(|member| member.id == flags.0) {
        return Err(StartError::other_member(&dir.root, dir.member, flags));
    }
    Ok(())
}

/// Rejects a state that the CORRUPT alarm names.
pub(super) fn check_alarm(data_dir: &DataDir, store: &Store<RocksEngine>) -> Result<(), StartError> {
    if store.view().is_marked_corrupt(data_dir.member.0) {
        return Err(StartError::new(Cause::DamagedFile, integrity::corrupt_exit_reason()));
    }
    Ok(())
}

/// Runs the initial corruption check, if it is enabled.
pub(super) fn check_keys(config: &Config, data_dir: &DataDir, store: &Store<RocksEngine>) -> Result<(), StartError> {
    if config.initial_corrupt_check && !store.view().verify_rows(|| {}) {
        let text = format!(
            "the state in {} is damaged: its keys differ from what was written. {}",
            data_dir.kv.display(),
            integrity::REMEDY
        );
        return Err(StartError::new(Cause::DamagedFile, text));
    }
    Ok(())
}
