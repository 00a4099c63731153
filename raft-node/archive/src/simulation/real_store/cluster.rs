//! A one-member cluster on the real store, which applies a random history, archives it, and records every state.

use std::{
    collections::BTreeMap,
    env::temp_dir,
    fmt::Write as _,
    sync::{Arc, Mutex, MutexGuard},
    time::Duration,
};

use aws_lc_rs::digest::{SHA256, digest};
use bytes::Bytes;
use futures_util::{StreamExt, stream};
use kv::{HistoryHold, LogEntry, MemoryEngine, PrevKv, Principal, Store, StoreOptions, View};
use prost::Message;
use proto::{
    CLUSTER_VERSION, COMMAND_VERSION, KeyRange,
    etcdserverpb::{AlarmRequest, alarm_request::AlarmAction},
    node::{ArchivedEntry, Command, CommandBatch, Journal, Member, Membership, Place, command::Op},
};

use super::commands::{MEMBER_ID, TERM};
use crate::{
    Archiver, Clock, Compacted, Error, Event, Export, Identities, Incarnation, Settings, Source, Timeline, Until,
    encryption,
    simulation::{CLUSTER_ID, JOB_TURNS, Random, storage::Storage},
};

/// The whole state of a cluster, apart from its members and its history.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Dump {
    pub revision: i64,
    /// A hash of the keys.
    pub keys: u32,
    pub leases: String,
    pub auth: String,
    pub alarms: String,
}

impl Dump {
    pub fn of(view: &View<MemoryEngine>) -> Self {
        let leases = view.lease_rows();
        let leases = leases
            .iter()
            .map(|lease| (lease.id, lease.ttl, view.lease_keys(lease.id)));
        let (users, mut auth) = (view.auth(), String::new());
        write!(auth, "enabled {}, revision {}", users.is_enabled(), users.revision()).unwrap();
        for name in users.users() {
            let user = users.user(name).unwrap();
            write!(auth, "; user {name:?} {:?} {:?}", user.password(), user.roles()).unwrap();
        }
        for name in users.roles() {
            let permissions = users.permissions(str::from_utf8(name).unwrap());
            write!(auth, "; role {name:?} {permissions:?}").unwrap();
        }
        Self {
            revision: view.revision(),
            keys: keys_at(view, 0).expect("the latest revision is readable"),
            leases: format!("{:?}", leases.collect::<Vec<_>>()),
            auth,
            alarms: format!("{:?}", view.alarms()),
        }
    }
}

/// Scans the keys with their values, revisions, versions and leases. Unlike a range, that also works under CORRUPT.
fn keys_at(view: &View<MemoryEngine>, revision: i64) -> Option<u32> {
    Some(view.hash_kv(revision).ok()?.hash)
}

/// The state after a log entry.
#[derive(Clone, Debug)]
pub struct Moment {
    pub index: u64,
    pub time_ms: u64,
    pub dump: Dump,
}

pub struct State {
    pub store: Store<MemoryEngine>,
    pub hold: HistoryHold,
    pub now_ms: u64,
    /// Whether the member leads a quorum.
    pub is_leader: bool,
    pub moments: Vec<Moment>,
    /// The keys at each revision, including those in the middle of an entry.
    pub keys: BTreeMap<i64, u32>,
    /// The events of a watch on all keys.
    pub events: Vec<kv::Event>,
    incarnation: Incarnation,
}

impl State {
    pub fn last(&self) -> &Moment {
        self.moments.last().expect("the empty store is a moment")
    }

    pub fn at_index(&self, index: u64) -> &Dump {
        &self.moments[index as usize].dump
    }

    pub fn at_time(&self, time_ms: u64) -> &Moment {
        &self.moments[self.moments.partition_point(|moment| moment.time_ms <= time_ms) - 1]
    }

    /// Returns the moments at which the store had `revision`. There is none if it is in the middle of an entry.
    pub fn at_revision(&self, revision: i64) -> &[Moment] {
        let before = |revision| self.moments.partition_point(|moment| moment.dump.revision < revision);
        &self.moments[before(revision)..before(revision + 1)]
    }

    /// Checks that `found` is the state in which `revision` was created.
    pub fn assert_revision(&self, revision: i64, found: &Dump) {
        assert_eq!(found.revision, revision);
        assert!(self.keys.get(&revision).is_none_or(|keys| *keys == found.keys));
        let moments = self.at_revision(revision);
        let is_known = moments.first().is_none_or(|created| created.dump == *found);
        assert!(is_known, "revision {revision} restored {found:?}");
    }

    pub fn apply(&mut self, ops: Vec<Op>) {
        let first = self.store.view().revision() + 1;
        drop(apply(&mut self.store, ops, self.now_ms));
        let view = self.store.view();
        let mut next = first;
        while next <= view.revision() {
            let page = view.events(&KeyRange::From(Bytes::new()), next, usize::MAX, PrevKv::Without);
            let page = page.expect("the entry is not compacted");
            self.events.extend(page.events);
            next = page.next_revision;
        }
        let keys = (first..=view.revision()).filter_map(|revision| Some((revision, keys_at(&view, revision)?)));
        self.keys.extend(keys);
        self.moments.push(Moment {
            index: view.place().index,
            time_ms: self.now_ms,
            dump: Dump::of(&view),
        });
        while self.store.sweep() {}
    }
}

/// Applies `ops` as one entry. Returns the first error.
pub fn apply(store: &mut Store<MemoryEngine>, ops: Vec<Op>, time_ms: u64) -> Option<proto::Error> {
    let as_root = |op| Command {
        user: Principal::MEMBER.name,
        auth_revision: Principal::MEMBER.revision,
        ..Command::from(op)
    };
    let mut batch = CommandBatch {
        version: COMMAND_VERSION,
        commands: ops.into_iter().map(as_root).collect(),
        time_ms,
        ..CommandBatch::default()
    };
    if store.membership().version >= proto::COMPRESSION_FROM {
        kv::compress_values(&mut batch);
    }
    let entry = LogEntry {
        index: store.applied().index + 1,
        term: TERM,
        data: batch.encode_to_vec().into(),
        changes_members: false,
    };
    store
        .apply(&[entry])
        .remove(0)
        .results
        .into_iter()
        .find_map(Result::err)
}

/// Returns the requests that clear the alarms.
pub fn disarm(view: &View<MemoryEngine>) -> impl Iterator<Item = AlarmRequest> + use<> {
    view.alarms().into_iter().map(|alarm| AlarmRequest {
        action: AlarmAction::Deactivate.into(),
        member_id: alarm.member_id,
        alarm: alarm.alarm,
    })
}

/// Returns a snapshot file without its checksum.
pub fn export(view: &Arc<View<MemoryEngine>>) -> Vec<u8> {
    let export = kv::backup::Export::begin(|| Arc::clone(view), &temp_dir(), &mut |_| Ok(()));
    let mut file = Vec::new();
    export.unwrap().write(&mut file, &mut |_| Ok(())).unwrap();
    file
}

pub fn open(engine: MemoryEngine, seed: u64) -> Store<MemoryEngine> {
    let options = StoreOptions {
        cached_keys: 16,
        ..StoreOptions::default()
    };
    Store::open(engine, options.shrunk(seed))
}

/// Restores as `dipperctl` does, but into memory.
pub async fn restore(timeline: &Timeline, until: Until) -> Result<(Store<MemoryEngine>, Place), Error> {
    let target = timeline.resolve(until).await?;
    let engine = MemoryEngine::default();
    timeline.rebuild(&target, engine, &temp_dir(), &|_| {}).await
}

pub async fn restore_dump(timeline: &Timeline, until: Until) -> Result<Dump, Error> {
    Ok(Dump::of(&restore(timeline, until).await?.0.view()))
}

/// Returns random settings, and the private keys if they encrypt.
pub fn settings(random: &mut Random) -> (Settings, Identities) {
    let (recipients, identities) = random.one_in(2).then(encryption::generate).unzip();
    let settings = Settings {
        cluster_id: CLUSTER_ID,
        retention: None,
        recipients,
        object_bytes: *random.pick(&[100, 1 << 20]),
        snapshot_bytes_min: 1 << 20,
        snapshot_interval: Duration::from_secs(15 + random.below(40)),
    };
    (settings, identities.unwrap_or_default())
}

/// The member, as the archiver sees it.
pub struct Process(Mutex<State>);

impl Process {
    pub fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().expect("no test has panicked")
    }

    pub fn view(&self) -> Arc<View<MemoryEngine>> {
        self.state().store.view()
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Workload {
    Mixed,
    WithoutKeyWrites,
    Idle,
}

pub struct Cluster {
    pub member: Arc<Process>,
    pub random: Random,
    pub archiver: Archiver<Process>,
    storage: Storage,
    settings: Settings,
    workload: Workload,
    next_step_ms: u64,
}

impl Cluster {
    /// Starts a new cluster at `now_ms`, and runs it until its archive has a snapshot.
    pub async fn start(mut random: Random, storage: &Storage, settings: &Settings, now_ms: u64) -> Self {
        let (mut store, hold) = (open(MemoryEngine::default(), random.0), HistoryHold::new(u64::MAX));
        store.hold_history(&hold);
        store.bootstrap(Membership {
            version: CLUSTER_VERSION,
            members: vec![Member {
                id: MEMBER_ID,
                ..Member::default()
            }],
            ..Membership::default()
        });
        let empty = Moment {
            index: 0,
            time_ms: 0,
            dump: Dump::of(&store.view()),
        };
        let member = Arc::new(Process(Mutex::new(State {
            store,
            hold,
            now_ms,
            is_leader: true,
            moments: vec![empty],
            keys: BTreeMap::new(),
            events: Vec::new(),
            incarnation: u128::from(random.below(u64::MAX)).to_be_bytes(),
        })));
        let mut cluster = Self {
            archiver: Archiver::new(storage.archive(), Arc::clone(&member), settings.clone()),
            member,
            random,
            storage: storage.clone(),
            settings: settings.clone(),
            workload: Workload::Mixed,
            next_step_ms: 0,
        };
        for _ in 0..cluster.random.below(30) {
            cluster.write();
        }
        cluster.run_until_restorable().await;
        cluster
    }

    pub fn now_ms(&self) -> u64 {
        self.member.state().now_ms
    }

    pub async fn run(&mut self, seconds: u64) {
        for _ in 0..seconds {
            self.tick().await;
        }
    }

    pub async fn run_until_restorable(&mut self) {
        for _ in 0..100 {
            self.tick().await;
            if self.archiver.health().restorable.is_some() {
                return;
            }
        }
        panic!("the archive does not become restorable");
    }

    /// Replaces the archiver, as a restart or an election does.
    pub fn restart(&mut self) {
        self.archiver = Archiver::new(self.storage.archive(), Arc::clone(&self.member), self.settings.clone());
    }

    /// Stops cleanly, after the other members: this one no longer has a quorum.
    pub async fn stop(&mut self) {
        self.write();
        self.member.state().is_leader = false;
        self.storage.state().now_ms = self.now_ms();
        assert_eq!(self.archiver.finish().await, Ok(()));
        // That cancels the jobs.
        self.restart();
    }

    /// Runs for 1 s.
    async fn tick(&mut self) {
        if self.random.one_in(10) {
            let workloads = [
                Workload::Mixed,
                Workload::Mixed,
                Workload::WithoutKeyWrites,
                Workload::Idle,
            ];
            self.workload = *self.random.pick(&workloads);
        }
        if self.random.one_in(15) {
            self.restart();
        }
        self.write();
        let now_ms = self.now_ms();
        self.storage.state().now_ms = now_ms;
        for _ in 0..100 {
            if self.next_step_ms <= now_ms {
                self.next_step_ms = now_ms + self.archiver.step().await.as_millis() as u64;
            }
        }
        // A snapshot that the step has started includes these writes, which the next object repeats.
        self.write();
        self.storage.state().now_ms = self.now_ms();
        for _ in 0..JOB_TURNS {
            tokio::task::yield_now().await;
        }
    }

    /// Advances the clock by 500 ms, and applies an entry in the middle unless the cluster is idle.
    pub fn write(&mut self) {
        let (mut state, random) = (self.member.state(), &mut self.random);
        state.now_ms += 250;
        if self.workload != Workload::Idle {
            let (view, mut ops) = (state.store.view(), Vec::new());
            for _ in 0..random.below(4) {
                ops.push(if self.workload == Workload::Mixed && !random.one_in(3) {
                    random.key_command()
                } else {
                    random.other_command(view.revision(), disarm(&view).next())
                });
            }
            state.apply(ops);
        }
        state.now_ms += 250;
    }
}

impl Source for Process {
    fn clock(&self) -> Clock {
        let now_ms = self.state().now_ms;
        Clock {
            wall_ms: now_ms,
            monotonic_ms: now_ms,
        }
    }

    fn is_leader(&self) -> bool {
        self.state().is_leader
    }

    fn position(&self) -> Place {
        self.view().place()
    }

    async fn incarnations(&self) -> Vec<Incarnation> {
        vec![self.state().incarnation]
    }

    fn peer_urls(&self) -> Vec<String> {
        Vec::new()
    }

    async fn catch_up(&self) -> bool {
        self.is_leader()
    }

    async fn journal_at(&self, position: Place) -> Result<Option<Journal>, Compacted> {
        self.view().journal_at(position).map_err(|_| Compacted)
    }

    async fn changes_after(&self, position: Place, bytes_max: usize) -> Result<Vec<ArchivedEntry>, Compacted> {
        self.view().changes_after(&position, bytes_max).map_err(|_| Compacted)
    }

    async fn export(&self) -> Result<Export, String> {
        let view = self.view();
        let mut file = export(&view);
        file.extend_from_slice(digest(&SHA256, &file).as_ref());
        Ok(Export {
            position: view.place(),
            time_ms: self.clock().wall_ms,
            bytes: file.len() as u64,
            chunks: stream::iter([Ok(file.into())]).boxed(),
        })
    }

    fn release_through(&self, revision: i64) {
        self.state().hold.release_through(revision);
    }

    fn report(&self, _: Event) {}
}
