//! Opens the log and the state at startup, recovers them, and replays the log into the state.

mod inspection;

use std::{
    io,
    time::{Duration, Instant},
};

use api::auth::Tokens;
use host::{
    Cause, InitialMember, MemberId, StartError,
    addresses::dns::NameServers,
    data_dir::{
        DataDir, DataDirLock, NewIdentity, UnusedDir,
        discarded_state::DiscardedState,
        make_directory, pinned,
        state_directory::{self, StateDirectory},
    },
    resources::disks::{Disks, Shares},
};
use kv::{
    HistoryHold, RocksEngine, Store,
    engine::{FileError, SpaceWait},
};
use proto::{
    RESTORE_STEPS_FROM,
    node::{Membership, Place, Restore, restore::Phase},
};
use replica::{
    QueueBytes, Replica, ReplicaConfig, initial_membership,
    log::{
        Log, Recovered,
        rocks::{InspectedLog, LogOptions, RocksLog},
    },
    log_start_after_install, replay,
};
use slog::{Logger, info, warn};

use self::inspection::{Passed, check_alarm, check_flags, check_keys, inspect};
use super::{archive_storage::archived_end, joining};
use crate::{
    config::{ClusterState, Config, look_up},
    driver::Waiter,
    limits,
    node::{
        audit,
        recovery::force_new_cluster::{Force, all_committed},
    },
    peer::{Credentials, PeerUrls},
};

/// How a member starts.
pub enum Start {
    /// With the data that it has.
    WithData,
    /// As a founder of the cluster in `Config::initial_cluster`.
    Found,
    Join(joining::Cluster),
}

/// The recovered storage and the replica built from it.
pub struct Opened {
    pub data_dir: DataDir,
    pub log: RocksLog,
    pub store: Store<RocksEngine>,
    pub replica: Replica<Waiter>,
    pub state_directory: StateDirectory,
    pub disks: Disks,
    /// The threads that wait for disk space.
    pub space_wait: SpaceWait,
    /// The other members.
    pub others: Vec<PeerUrls>,
    /// Whether this start bootstrapped the cluster.
    pub has_founded: bool,
}

/// A data directory with its log and state opened, before replay.
struct Storage {
    data_dir: DataDir,
    log: RocksLog,
    store: Store<RocksEngine>,
    state_directory: StateDirectory,
    disks: Disks,
    space_wait: SpaceWait,
    /// Set if the store is empty because the member has discarded its state.
    discarded: Option<DiscardedState>,
}

/// Opens the member's data directory, or creates it, and recovers the member. `start` is the decision of automatic
/// membership, and `force` the instruction to continue alone. Also returns the directory if it has never been used in a cluster.
pub fn open_member(
    config: &mut Config,
    (start, force): (Option<Start>, Option<Force>),
    space_wait: &SpaceWait,
    credentials: &Credentials,
    logger: &Logger,
) -> Result<(Opened, DataDirLock, Option<UnusedDir>), StartError> {
    // Refuse an unusable signing key before the storage is opened.
    Tokens::new(&config.auth_token, config.auth_token_ttl)?;
    let mut joined = None;
    let newcomer = || match (start, config.initial_cluster_state) {
        (Some(Start::Found), _) | (None, ClusterState::New) => Ok(NewIdentity {
            cluster: config.cluster_id(),
            member: config.member_id(),
        }),
        (Some(Start::Join(cluster)), _) => Ok(joined.insert(cluster).newcomer()),
        (None, ClusterState::Existing) => Ok(joined.insert(joining::find(config, credentials, logger)?).newcomer()),
        (Some(Start::WithData), _) | (None, ClusterState::Auto) => {
            let text = format!(
                "data directory {} has lost its data during startup",
                config.data_dir.display()
            );
            Err(StartError::new(Cause::MissingPart, text))
        }
    };
    let paths = config.auto_dir();
    let (data_dir, lock) = DataDir::open(&paths.data_dir, paths.wal_dir.as_deref(), newcomer)?;
    let (inspected, passed) = inspect(config, &data_dir, force.as_ref(), credentials, logger)?;
    let mut storage = Storage::open(config, data_dir, inspected, space_wait.clone(), logger)?;
    // With automatic membership, the running member finds its peers, and learns whether its ID is still valid.
    if !storage.data_dir.is_new && config.auto.is_none() && storage.discarded.is_none() {
        (storage, joined) = storage.rejoin(config, credentials, logger)?;
    }
    let (data_dir, unused) = (&storage.data_dir, storage.if_unused());
    let message = if data_dir.is_new {
        "starting for the first time"
    } else {
        "restarting: the initial cluster flags are ignored"
    };
    info!(logger, "{}", message; "member" => %data_dir.member, "cluster" => %data_dir.cluster);
    Ok((
        open(config, storage, (joined, force), passed, credentials, logger)?,
        lock,
        unused,
    ))
}

/// Creates the directories, and makes [`Config::auto_dir`] lead to those that are at the configured paths now.
pub fn pin_directories(config: &Config, logger: &Logger) -> Result<(), StartError> {
    for directory in config.directories() {
        make_directory(directory)?;
        if let Err(error) = pinned::pin(directory) {
            warn!(logger, "cannot reach a directory through /proc: stop the member before mounting a volume over it";
                "directory" => %directory.display(), "error" => %error);
        }
    }
    Ok(())
}

impl Storage {
    fn open(
        config: &Config,
        mut data_dir: DataDir,
        inspected: Option<InspectedLog>,
        space_wait: SpaceWait,
        logger: &Logger,
    ) -> Result<Self, StartError> {
        let disks = free_space(config, &mut data_dir)?;
        // A start that the inspection has refused leaves the directory to the release that wrote it.
        data_dir.format.raise_for(proto::OLDEST_PEER_VERSION)?;
        let (log, state_directory) = open_files(config, &data_dir, inspected, disks.shares(), logger)?;
        let hold = config
            .archive
            .as_ref()
            .map(|_| HistoryHold::new(limits::HELD_HISTORY_BYTES_MAX));
        let state_directory = state_directory
            .with_history_hold(hold.unwrap_or_default())
            .with_space_wait(space_wait.clone());
        let store = state_directory.open_store().map_err(StartError::of_state)?;
        Ok(Self {
            discarded: DiscardedState::find(&data_dir.kv)?,
            data_dir,
            log,
            store,
            state_directory,
            disks,
            space_wait,
        })
    }

    fn if_unused(&self) -> Option<UnusedDir> {
        self.data_dir.if_unused(self.log.recovered(), &self.store)
    }

    /// Fetches this member's identity from the cluster again, if an earlier start ended before the member took part in
    /// the cluster. The member may have been removed and re-added under a new ID since then. In that case, the unused
    /// data directory is reassigned to the new ID.
    fn rejoin(
        self,
        config: &mut Config,
        credentials: &Credentials,
        logger: &Logger,
    ) -> Result<(Self, Option<joining::Cluster>), StartError> {
        let unused = self.if_unused();
        let is_joining = config.initial_cluster_state == ClusterState::Existing && !config.force_new_cluster;
        if !(self.store.is_empty() || (is_joining && unused.is_some())) {
            return Ok((self, None));
        }
        config.discover(|name| NameServers::of_system().srv(name), |host| look_up(host, logger))?;
        let cluster = if self.store.is_empty() {
            Some(joining::find(config, credentials, logger)?)
        } else {
            // Continue even if no peer responds. All initial members may still be starting, and they would otherwise
            // wait for each other forever.
            joining::find_if_reachable(config, credentials, logger)?
        };
        match (unused, cluster) {
            (Some(unused), Some(cluster)) if cluster.supersedes(&self.data_dir) => {
                warn!(logger, "replacing the identity of an unused data directory";
                    "old_member" => %self.data_dir.member, "member" => %cluster.own);
                let space_wait = self.space_wait.clone();
                drop(self);
                let data_dir = unused.reassign(cluster.newcomer())?;
                Ok((Self::open(config, data_dir, None, space_wait, logger)?, Some(cluster)))
            }
            (_, cluster) => Ok((self, cluster)),
        }
    }
}

fn open(
    config: &Config,
    storage: Storage,
    (joined, force): (Option<joining::Cluster>, Option<Force>),
    passed: Passed,
    credentials: &Credentials,
    logger: &Logger,
) -> Result<Opened, StartError> {
    let Storage {
        mut data_dir,
        log,
        mut store,
        state_directory,
        disks,
        space_wait,
        discarded,
    } = storage;
    let has_founded = store.is_empty() && joined.is_none() && data_dir.is_new;
    if has_founded {
        store.bootstrap(membership(config));
    }
    let cut = log.recovered().torn_tail_cut;
    if cut > 0 {
        warn!(logger, "discarded a torn write at the end of the log: it was never acknowledged"; "bytes" => cut);
    }
    audit::note_if_off(config, logger);
    let replica_config = replica_config(data_dir.member, config, logger);
    let mut replica = if let Some(discarded) = &discarded {
        info!(
            logger,
            "this member has discarded its state, and is paused until it has a snapshot"
        );
        let found = (log.recovered(), discarded.log.clone());
        Replica::without_state(&replica_config, found, log.reader(), &store)
    } else {
        audit::record_if_restored(&store, log.recovered().hard_state.term);
        let found = replay_log(
            config,
            (&data_dir, &log, &mut store),
            force,
            passed,
            (credentials, logger),
        )?;
        check_alarm(&data_dir, &store)?;
        if !passed.keys {
            check_keys(config, &data_dir, &store)?;
        }
        Replica::new(&replica_config, &found, log.reader(), &store)
    };
    match data_dir.watermarks_file().read() {
        Ok(watermarks) => replica.restore_watermarks(watermarks),
        Err(error) => warn!(logger, "ignoring the WATERMARKS file, which the peers will fill again"; "error" => %error),
    }
    if data_dir.is_new {
        data_dir.begin()?;
    } else {
        if let Some((archive, _)) = &config.archive
            && let Some(end) = archived_end(archive, &data_dir, logger)
        {
            replica.note_archived(end, &store.view());
        }
        check_flags(config, &data_dir, store.membership())?;
        info!(logger, "the initial cluster flags apply only to the first start"; "flags" => "--initial-*");
    }
    let others = match (joined, discarded) {
        (Some(cluster), _) if store.is_empty() => cluster.others,
        (_, Some(discarded)) => others(&discarded.table, data_dir.member),
        _ => others(store.membership(), data_dir.member),
    };
    Ok(Opened {
        data_dir,
        log,
        store,
        replica,
        state_directory,
        disks,
        space_wait,
        others,
        has_founded,
    })
}

/// Applies the committed entries. If `force` is due, also applies all others, and makes this member the whole cluster.
/// Returns the log's state for the replica.
fn replay_log(
    config: &Config,
    (data_dir, log, store): (&DataDir, &RocksLog, &mut Store<RocksEngine>),
    force: Option<Force>,
    passed: Passed,
    (credentials, logger): (&Credentials, &Logger),
) -> Result<Recovered, StartError> {
    let (before, began) = (store.applied().index, Instant::now());
    data_dir.format.raise_for_cluster_version(store.membership().version);
    let apply = |store: &mut Store<_>, entries: &[_]| {
        store.apply(entries);
        data_dir.format.raise_for_cluster_version(store.membership().version);
    };
    replay(log.recovered(), &log.reader(), store, apply).map_err(StartError::of_log)?;
    info!(logger, "replayed the log"; "from" => before, "to" => store.applied().index,
        "took_ms" => began.elapsed().as_millis() as u64);
    match force {
        Some(force) if passed.quorum_loss || force.is_due(data_dir, (log, store), (credentials, logger))? => {
            let found = all_committed(log.recovered());
            replay(&found, &log.reader(), store, apply).map_err(StartError::of_log)?;
            force.apply(config, data_dir, store, logger)?;
            Ok(found)
        }
        _ => Ok(log.recovered().clone()),
    }
}

/// Opens the log and the state directory, and finishes a snapshot installation that a crash interrupted.
fn open_files(
    config: &Config,
    data_dir: &DataDir,
    inspected: Option<InspectedLog>,
    (state_disk, log_disk): (Shares, Shares),
    logger: &Logger,
) -> Result<(RocksLog, StateDirectory), StartError> {
    let options = LogOptions {
        file_bytes: log_disk.file_bytes,
        memtable_bytes_max: config.memory.memtable_bytes(),
        allows_fallocate: log_disk.allows_fallocate,
    };
    let open_log = |inspected| RocksLog::open_inspected(&data_dir.raft, inspected, options).map_err(StartError::of_log);
    let mut log = open_log(inspected)?;
    let arriving = log
        .recovered()
        .install_intent
        .as_ref()
        .map(|intent| intent.directory.clone());
    let (known, founders): (Vec<MemberId>, Vec<MemberId>) = (
        data_dir.peers.members().collect(),
        config.initial_cluster.iter().map(|member| member.id).collect(),
    );
    let others = if known.is_empty() { &founders } else { &known };
    let state_directory = StateDirectory::open(
        &data_dir.kv,
        state_directory::options(data_dir.member, others, state_disk, config.memory),
        arriving.as_deref(),
    )
    .map_err(StartError::of_state)?;
    if let (Some(directory), Some((at, hard_state))) = (arriving, log_start_after_install(log.recovered())) {
        info!(logger, "finishing the installation of a snapshot"; "index" => at.index);
        state_directory.finish(&directory).map_err(StartError::of_state)?;
        log.reset(at, &hard_state);
        // Reopen the log, because the reset invalidated its recovered state.
        drop(log);
        log = open_log(RocksLog::inspect(&data_dir.raft).map_err(StartError::of_log)?)?;
    }
    Ok((log, state_directory))
}

fn others(known: &Membership, own: MemberId) -> Vec<PeerUrls> {
    let others = known.members.iter().filter(|member| member.id != own.0);
    others.map(|member| (member.id, member.peer_urls.clone())).collect()
}

/// Removes obsolete files before the databases are opened for writing, which may need free disk space.
fn free_space(config: &Config, data_dir: &mut DataDir) -> Result<Disks, StartError> {
    let kv = data_dir.kv.clone();
    let refused = |error: io::Error| StartError::refused(&FileError::refused(&kv, "freeing space in it", &error));
    StateDirectory::remove_leftovers(&data_dir.kv).map_err(refused)?;
    // That has created the state's directory if it was missing.
    data_dir.pin();
    let mut disks = Disks::find(&data_dir.kv, &data_dir.raft).map_err(refused)?;
    if !config.preallocate {
        disks.stop_preallocating();
    }
    if disks.is_short() {
        config.auto_dir().delete_set_aside()?;
        StateDirectory::remove_partial_snapshots(&data_dir.kv).map_err(refused)?;
    }
    Ok(disks)
}

/// Returns the initial membership that the flags describe.
fn membership(config: &Config) -> Membership {
    let members = config.initial_cluster.iter().map(InitialMember::entry).collect();
    let mut membership = initial_membership(config.cluster_id().0, members);
    if let Some(revision) = config.awaits_restore_above {
        // The version keeps out a release that would ignore the record, and serve the empty store.
        membership.version = RESTORE_STEPS_FROM;
        // This looks like a restore whose command died after it had cleared a state at that revision.
        membership.restore = Some(Restore {
            phase: Phase::Clearing.into(),
            closed_at: Some(Place { revision, index: 0 }),
            takes_users: true,
            ..Restore::default()
        });
    }
    membership
}

fn replica_config(member: MemberId, config: &Config, logger: &Logger) -> ReplicaConfig {
    let ticks = |interval: Duration| (interval.as_millis() / replica::limits::TICK.as_millis()).max(1) as usize;
    ReplicaConfig {
        id: member,
        election_ticks: ticks(config.election_timeout),
        heartbeat_ticks: ticks(config.heartbeat_interval),
        derived: config.derived_timing,
        catch_up_entries: config.snapshot_catchup_entries,
        queue_bytes: QueueBytes::for_requests(config.memory.request_bytes()),
        checks_members: config.strict_reconfig_check,
        seed: random(),
        logger: logger.clone(),
    }
}

fn random() -> u64 {
    let mut bytes = [0; 8];
    getrandom::fill(&mut bytes).expect("the OS provides random bytes");
    u64::from_le_bytes(bytes)
}
