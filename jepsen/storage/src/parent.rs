//! Runs one generation after another on the same directory, and keeps the model.

use std::{
    collections::{BTreeMap, BTreeSet},
    env,
    fs::{self, File},
    io::BufWriter,
    os::unix::process::ExitStatusExt,
    process::{Command, Stdio},
};

use host::{
    InitialMember,
    snapshots::{
        SnapshotFile,
        restore::{self, NewMember, Restore},
    },
};
use kv::{
    RocksEngine, Store,
    backup::{Export, Import},
};
use prost::Message;
use proto::{
    COMMAND_VERSION, COMPRESSION_FROM, RESTORED_VERSION,
    node::{ArchivedEntry, CommandBatch, Membership, Place, command::Op},
};
use rustix::process::Signal;

use crate::{
    check,
    files::{Files, mount},
    generation::{Generation, Kind, MEMBER},
    model::{Change, Model},
    workload,
};

/// The events that every rotation of generations is meant to cause.
const EVENTS: [&str; 17] = [
    "Raft snapshots",
    "checkpoints in the middle of a batch",
    "cluster version raises",
    "compactions",
    "forced new clusters",
    "generations with the shipped options",
    "holds of compacted history",
    "kills during a flush",
    "kills during a nearly full disk",
    "kills during a recovery",
    "kills during a rollback",
    "kills during a snapshot installation",
    "kills that left a batch to roll back",
    "restores of a snapshot",
    "restores of a snapshot, with a bump",
    "restores of a snapshot and changes",
    "restores of a snapshot and changes, with a bump",
];

pub struct Parent {
    pub generation: Generation,
    pub counts: BTreeMap<String, u64>,
    model: Model,
}

impl Parent {
    pub fn new(generation: Generation) -> Self {
        mount(&generation, "size=1g");
        let mut store = Files::open(&generation).directory.open_store().unwrap();
        store.bootstrap(Membership {
            version: RESTORED_VERSION,
            ..replica::initial_membership(1, vec![member().entry()])
        });
        Self {
            generation,
            counts: EVENTS.map(|event| (event.to_owned(), 0)).into(),
            model: Model {
                version: RESTORED_VERSION,
                revision: 1,
                compacted: -1,
                ..Model::default()
            },
        }
    }

    /// Runs the current generation, and returns a summary of the resulting state.
    pub fn run(&mut self) -> String {
        let kind = self.generation.kind();
        // A disk of 512 MiB gets the smallest reserve.
        let size = if kind == Kind::FullDisk { "512m" } else { "1g" };
        mount(&self.generation, &format!("remount,size={size}"));
        self.count(
            "generations with the shipped options",
            self.generation.has_shipped_options() && kind != Kind::FullDisk,
        );
        self.model.history = self.model.changes_from(self.model.oldest_needed()).to_vec();
        let start = Place {
            revision: self.model.revision,
            index: self.model.index,
        };
        if matches!(kind, Kind::Restore { replays: true, .. }) {
            self.save_snapshot();
        }
        let mut store = self.crash_and_recover();
        let changes = self.held_changes(&store, start);
        if kind == Kind::ForceNewCluster {
            self.force_new_cluster(&mut store);
        }
        let mut disk_bytes = self.check_twice(store);
        if let Kind::Restore { replays, bump } = kind {
            if !replays {
                self.save_snapshot();
            }
            self.model.compacted = if replays { start.revision } else { self.model.revision };
            self.restore(changes.as_deref(), bump);
            disk_bytes = self.check_twice(self.open());
        }
        let Model {
            keys,
            version,
            revision,
            ..
        } = &self.model;
        format!(
            "version {version}, revision {revision}, {} keys, {} kB",
            keys.len(),
            disk_bytes / 1000
        )
    }

    /// Lets children work and recover until they are killed. Advances the model by the entries that have survived.
    fn crash_and_recover(&mut self) -> Store<RocksEngine> {
        let plan = workload::plan(&self.generation, &self.model);
        let encoded: Vec<_> = plan.iter().map(|entry| encode(entry, self.model.version)).collect();
        fs::write(self.generation.plan(), encoded.concat()).unwrap();
        let committed = self.run_child(0);
        for attempt in 1..=self.generation.random("recoveries").between(1, 3) {
            self.run_child(attempt);
        }
        let store = self.open();
        let applied = store.applied().index;
        assert!(
            applied >= committed,
            "entry {committed} was committed, but the recovery ends at {applied}"
        );
        for entry in &plan[..(applied - self.model.index) as usize] {
            let Model { version, compacted, .. } = self.model;
            self.model.apply(entry);
            self.count("cluster version raises", self.model.version > version);
            self.count("compactions", self.model.compacted > compacted);
        }
        store
    }

    /// Runs a child until it is killed, and returns the last committed index.
    fn run_child(&mut self, attempt: i64) -> u64 {
        // This path stays valid if the binary is rebuilt during a long run.
        let child = Command::new("/proc/self/exe")
            .args(env::args_os().skip(1))
            .args([
                format!("--child={}", self.generation.number),
                format!("--recovery={attempt}"),
            ])
            .stderr(Stdio::inherit())
            .output()
            .unwrap();
        assert!(
            child.status.signal() == Some(Signal::KILL.as_raw()),
            "child {attempt} failed: {}",
            child.status
        );
        let (mut committed, mut phases) = (self.model.index, BTreeSet::new());
        for line in str::from_utf8(&child.stdout).unwrap().lines() {
            match line.split_once(' ') {
                Some(("committed", index)) => committed = index.parse().unwrap(),
                Some(("begin", phase)) => _ = phases.insert(phase),
                Some(("end", phase)) => _ = phases.remove(phase),
                Some(("count", event)) => self.count(event, true),
                _ => panic!("unknown report of a child: {line}"),
            }
        }
        for phase in phases {
            self.count(&format!("kills during {phase}"), true);
        }
        committed
    }

    fn open(&self) -> Store<RocksEngine> {
        let files = Files::open(&self.generation);
        let mut store = files.directory.open_store().unwrap();
        files.replay(&mut store);
        store
    }

    /// Checks `store`, flushes it, and checks it again after another open and a cleanup. Returns its size on disk.
    fn check_twice(&self, mut store: Store<RocksEngine>) -> usize {
        let mut random = self.generation.random("check");
        check::content(&store.view(), &self.model, &mut random);
        let hash = store.state_hash();
        store.flush();
        drop(store);
        let directory = Files::open(&self.generation).directory;
        let mut store = directory.open_store().unwrap();
        assert_eq!(store.state_hash(), hash, "state hash after the second open");
        directory.history_hold().release_through(self.model.revision);
        check::clean_up(&mut store, &self.model);
        check::content(&store.view(), &self.model, &mut random);
        drop(store);
        check::size(&self.generation.data_dir().join("kv"), &self.model)
    }

    /// Checks and returns the changes after `start`, if the generation holds them for an archive.
    fn held_changes(&mut self, store: &Store<RocksEngine>, start: Place) -> Option<Vec<ArchivedEntry>> {
        if !self.generation.holds_history() {
            return None;
        }
        let entries = store.view().changes_after(&start, usize::MAX).unwrap();
        let found = entries.iter().flat_map(|entry| &entry.events);
        let expected = self.model.changes_from(start.revision + 1).iter();
        check::same(
            "held changes",
            found.map(|event| (event.revision, event.is_delete, event.lease, &event.key, &event.value)),
            expected.map(|Change { kv, .. }| (kv.mod_revision, kv.version == 0, kv.lease, &kv.key, &kv.value)),
        );
        self.count("holds of compacted history", self.model.compacted > start.revision);
        Some(entries)
    }

    fn force_new_cluster(&mut self, store: &mut Store<RocksEngine>) {
        let bump = self.generation.random("force").pick(&[0, 1_000_000]);
        self.model.bump(bump);
        self.model.alarms.retain(|member| *member == MEMBER.0);
        store.keep_only(&member().entry(), 1, (bump > 0).then_some(self.model.revision));
        self.count("forced new clusters", true);
    }

    fn save_snapshot(&self) {
        let (store, root) = (self.open(), &self.generation.root);
        let export = Export::begin(|| store.view(), root, &mut |_| Ok(())).unwrap();
        let file = BufWriter::new(File::create(root.join("snapshot")).unwrap());
        export.write(file, &mut |_| Ok(())).unwrap();
    }

    /// Replaces the directory with one that is restored from the saved snapshot and `changes`.
    fn restore(&mut self, changes: Option<&[ArchivedEntry]>, bump_revision: i64) {
        let new = NewMember {
            data_dir: &self.generation.data_dir(),
            wal_dir: None,
            name: &member().name,
            members: &[member()],
        };
        fs::remove_dir_all(new.data_dir).unwrap();
        let snapshot = SnapshotFile::find(&self.generation.root.join("snapshot")).unwrap();
        let import = Import {
            bump_revision,
            ..Import::default()
        };
        if let Some(changes) = changes {
            let restore = Restore::begin(&new, &snapshot).unwrap();
            let mut store = restore.import(|_| {}).unwrap();
            for entries in changes.chunks(10) {
                store.replay(entries, i64::MAX).unwrap();
            }
            restore.finish(store, import).unwrap();
        } else {
            restore::restore(&new, &snapshot, import, |_| {}).unwrap();
        }

        let model = &mut self.model;
        (model.index, model.version) = (0, RESTORED_VERSION);
        model.begin_group();
        model.history.iter_mut().for_each(|change| change.group = model.group);
        model.bump(bump_revision);
        let changes = if changes.is_some() { " and changes" } else { "" };
        let bump = if bump_revision > 0 { ", with a bump" } else { "" };
        self.count(&format!("restores of a snapshot{changes}{bump}"), true);
    }

    fn count(&mut self, event: &str, has_happened: bool) {
        *self.counts.get_mut(event).expect("every event is listed") += u64::from(has_happened);
    }
}

fn member() -> InitialMember {
    InitialMember {
        id: MEMBER,
        name: "m1".to_owned(),
        peer_urls: Vec::new(),
    }
}

/// Encodes an entry as a leader at the cluster version `version` does, with its length before it.
fn encode(entry: &[Op], version: u32) -> Vec<u8> {
    let mut batch = CommandBatch {
        version: version.min(COMMAND_VERSION),
        commands: entry.iter().cloned().map(Into::into).collect(),
        ..CommandBatch::default()
    };
    if version >= COMPRESSION_FROM {
        kv::compress_values(&mut batch);
    }
    batch.encode_length_delimited_to_vec()
}
