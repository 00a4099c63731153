//! The processes that get killed: one logs and applies the entries of a generation, and the others only recover.
//!
//! A child reports in lines: `committed INDEX`, `begin PHASE`, `end PHASE` and `count EVENT`.

use std::{
    fs,
    path::Path,
    sync::{Arc, Once, OnceLock},
    thread::{self, JoinHandle},
};

use bytes::Bytes;
use host::{data_dir::state_directory::StateDirectory, resources::disks::owed_bytes};
use kv::{
    Applied, LogEntry, RocksEngine, Store,
    engine::{self, Batch, Engine, Family, Op},
};
use raft::eraftpb::{Entry, HardState};
use replica::log::{EntryId, InstallIntent, Log, LogWrite};

use crate::{
    check::GARBAGE_RATIO,
    files::{Files, leave_free},
    generation::{GROUP, Generation, Kind, MEMBER, ROTATION, Random},
    hooked::{Call, Hooked},
    trap::{Point, Trap, kill},
};

/// Recovers the directory until the kill.
pub fn recover(generation: &Generation, attempt: u64) -> ! {
    let mut random = generation.random(&format!("recovery {attempt}"));
    let trap = match attempt {
        1 => Trap::new(Point::Recovery, 0, generation.is_exact(), &mut random),
        2 => Trap::new(Point::Recovery, random.below(300), false, &mut random),
        _ => Trap::new(Point::Open, 0, false, &mut random),
    };
    println!("begin a recovery");
    trap.pass(Point::Open, 1, None);
    let (files, rollback) = (Files::open(generation), Once::new());
    let active = StateDirectory::active_path(&generation.data_dir().join("kv")).unwrap();
    let opened = Arc::new(Once::new());
    let is_open = Arc::clone(&opened);
    let mut store = open(&files, &active, move |rocks, call| {
        let Call::Write(batch) = call else { return };
        if !is_open.is_completed() && deletes(batch, Family::Ev, "") > 0 {
            rollback.call_once(|| println!("count kills that left a batch to roll back\nbegin a rollback"));
        }
        trap.pass(Point::Recovery, 1, Some(rocks));
    });
    opened.call_once(|| println!("end a rollback"));
    files.replay(&mut store);
    println!("end a recovery");
    kill()
}

/// Logs and applies the planned entries until the kill.
pub fn work(generation: &Generation) -> ! {
    let (mut plan, mut batches) = (Bytes::from(fs::read(generation.plan()).unwrap()), Vec::new());
    while let Ok(bytes) = prost::decode_length_delimiter(&mut plan) {
        batches.push(plan.split_to(bytes));
    }
    let mut random = generation.random("work");
    let (point, passes) = match generation.kind() {
        Kind::Flush => (Point::Flush, random.below(6)),
        Kind::RaftSnapshot if generation.number < ROTATION => (Point::Install, 1 + random.below(2)),
        Kind::RaftSnapshot => (Point::Install, random.below(5)),
        Kind::LargeDelete | Kind::ForceNewCluster => (Point::Delete, random.below(generation.bulk().0 * 3 / 4)),
        Kind::FullDisk => (Point::Delete, random.below(generation.bulk().0 * 3 / 2)),
        Kind::Mixed | Kind::Queue | Kind::Restore { .. } => (Point::Entry, batches.len() - random.below(25)),
    };
    let trap = Arc::new(Trap::new(point, passes, generation.is_exact(), &mut random));
    let files = Files::open(generation);
    let active = StateDirectory::active_path(&generation.data_dir().join("kv")).unwrap();
    let (armed, prefix) = (Arc::clone(&trap), generation.bulk_prefix());
    let store = open(&files, &active, move |rocks, call| match call {
        Call::Write(batch) => armed.pass(Point::Delete, unpublished_deletes(batch, &prefix), Some(rocks)),
        Call::Flush => armed.pass(Point::Flush, 1, None),
    });
    let entry = |(index, data)| LogEntry {
        index,
        term: generation.term(),
        data,
        changes_members: false,
    };
    let entries: Vec<_> = (store.applied().index + 1..).zip(batches).map(entry).collect();
    let mut worker = Worker {
        generation,
        files,
        store,
        trap,
        random,
        flusher: None,
        unflushed_bytes: 0,
    };
    if generation.kind() == Kind::RaftSnapshot {
        worker.run(&entries[..10]);
        worker.install_snapshot(&entries[10..]);
    }
    worker.run(&entries);
    kill()
}

struct Worker<'a> {
    generation: &'a Generation,
    files: Files,
    store: Store<Hooked>,
    trap: Arc<Trap>,
    random: Random,
    flusher: Option<JoinHandle<()>>,
    unflushed_bytes: usize,
}

impl Worker<'_> {
    fn run(&mut self, entries: &[LogEntry]) {
        let kind = self.generation.kind();
        let flush_groups = if kind == Kind::Flush {
            3
        } else {
            self.random.pick(&[4, 12, 100])
        };
        for (number, group) in (1..).zip(groups(entries)) {
            let was_full = self.is_full();
            self.append(group);
            self.store.apply(group);
            self.trap
                .pass(Point::Entry, group.len(), Some(&self.store.engine().rocks));
            while !self.random.one_in(20) && self.store.sweep() {}
            self.unflushed_bytes += group.iter().map(LogEntry::expanded_bytes).sum::<usize>();
            let is_due = kind == Kind::FullDisk && self.unflushed_bytes >= self.files.directory.flush_bytes();
            if is_due || number % flush_groups == 0 {
                self.flush();
            }
            if self.is_full() && !was_full {
                self.fill_disk();
            }
        }
    }

    fn append(&mut self, group: &[LogEntry]) {
        // The stored commit index may lag. A crash then gives the last entries' indexes and revisions to other writes.
        let lags = self.generation.kind() != Kind::FullDisk && self.random.one_in(2);
        let commit = self.store.applied().index + if lags { 0 } else { group.len() as u64 };
        let entries = group.iter().map(|entry| Entry {
            index: entry.index,
            term: entry.term,
            data: entry.data.clone(),
            ..Entry::default()
        });
        self.files.log.write(&[LogWrite {
            entries: entries.collect(),
            hard_state: Some(self.hard_state(commit)),
        }]);
        println!("committed {commit}");
        if self.random.one_in(3) {
            self.files.log.mark();
        }
    }

    /// Truncates the log, and starts a flush that runs beside the next entries.
    fn flush(&mut self) {
        self.wait_for_flush();
        let Applied { index, term } = self.store.flushed();
        if index + GROUP <= self.store.applied().index {
            self.files.log.truncate(EntryId { index, term });
        }
        let (flush, rocks) = (self.store.begin_flush(), self.store.engine().rocks.clone());
        self.unflushed_bytes = 0;
        self.flusher = Some(thread::spawn(move || {
            println!("begin a flush");
            flush.run().remove();
            println!("end a flush");
            rocks.collect_garbage(GARBAGE_RATIO);
        }));
    }

    fn wait_for_flush(&mut self) {
        if let Some(flusher) = self.flusher.take() {
            flusher.join().unwrap();
        }
    }

    fn is_full(&self) -> bool {
        self.store
            .view()
            .alarms()
            .iter()
            .any(|alarm| alarm.member_id == MEMBER.0)
    }

    /// Leaves the space that a member has when it raises NOSPACE, including that of its reserve file.
    fn fill_disk(&mut self) {
        self.wait_for_flush();
        let row_bytes = self.store.engine().rocks.latest_row_bytes();
        let delete_bytes = self.store.view().delete_all_bytes(row_bytes);
        let owed = owed_bytes(self.unflushed_bytes as u64, delete_bytes);
        let shares = self.files.shares;
        leave_free(self.generation, shares.free_bytes_min + shares.reserve_bytes + owed);
        println!("begin a nearly full disk");
    }

    /// Lets a copy of the store apply `entries` as the leader, and installs its checkpoint.
    fn install_snapshot(mut self, entries: &[LogEntry]) -> ! {
        self.wait_for_flush();
        let directory = self.files.directory.clone();
        let (copy, received) = (directory.outgoing(0), directory.incoming().join("snapshot"));
        self.store.engine().checkpoint(&copy).unwrap();
        let taken = Arc::new(OnceLock::new());
        let (slot, target, prefix) = (Arc::clone(&taken), received.clone(), self.generation.bulk_prefix());
        let is_mid_batch = self.generation.number.is_multiple_of(2);
        let mut leader = open(&self.files, &copy, move |rocks, call| {
            if is_mid_batch
                && slot.get().is_none()
                && matches!(call, Call::Write(batch) if unpublished_deletes(batch, &prefix) > 0)
            {
                slot.get_or_init(|| engine::checkpoint(rocks, &target).unwrap().0);
                println!("count checkpoints in the middle of a batch");
            }
        });
        for group in groups(entries) {
            leader.apply(group);
        }
        leader.flush();
        let Applied { index, term } =
            *taken.get_or_init(|| engine::checkpoint(&leader.engine().rocks, &received).unwrap().0);
        let at = EntryId { index, term };

        println!("begin a snapshot installation");
        directory.store_received(&received, at).unwrap();
        self.trap.pass(Point::Install, 1, None);
        self.files.log.set_install_intent(Some(InstallIntent {
            index,
            term,
            directory: StateDirectory::name_of(at),
        }));
        println!("committed {index}\ncount Raft snapshots");
        self.trap.pass(Point::Install, 1, None);
        let (_store, before) = directory.switch_to(at);
        self.trap.pass(Point::Install, 1, None);
        self.files.log.reset(at, &self.hard_state(index));
        self.trap.pass(Point::Install, 1, None);
        drop(self.store);
        StateDirectory::give_up(&directory.place_of(&before))
            .unwrap()
            .unwrap()
            .remove();
        println!("end a snapshot installation");
        kill()
    }

    fn hard_state(&self, commit: u64) -> HardState {
        HardState {
            term: self.generation.term(),
            commit,
            ..HardState::default()
        }
    }
}

fn open(files: &Files, path: &Path, hook: impl Fn(&RocksEngine, Call<'_>) + Send + Sync + 'static) -> Store<Hooked> {
    let (rocks, hook) = (RocksEngine::open(path, &files.options.engine).unwrap(), Arc::new(hook));
    let mut store = Store::open(Hooked { rocks, hook }, files.options.store);
    store.hold_history(files.directory.history_hold());
    store
}

fn groups(entries: &[LogEntry]) -> impl Iterator<Item = &[LogEntry]> {
    entries.chunk_by(|a, b| a.index / GROUP == b.index / GROUP)
}

/// Returns how many keys of the large delete a write has, or 0 if it has the state row, which completes a batch.
fn unpublished_deletes(batch: &Batch, prefix: &str) -> usize {
    let is_state = |op: &Op| matches!(op, Op::Put(Family::Meta, key, _) if key == "s");
    if batch.ops().iter().any(is_state) {
        0
    } else {
        deletes(batch, Family::Cur, prefix)
    }
}

fn deletes(batch: &Batch, family: Family, prefix: &str) -> usize {
    let counts = |op: &&Op| matches!(op, Op::Delete(of, key) if *of == family && key.starts_with(prefix.as_bytes()));
    batch.ops().iter().filter(counts).count()
}
