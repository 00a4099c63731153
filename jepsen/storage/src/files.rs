//! Opens a member's files in the order of a real start, and controls the size of their disk.

use std::{fs, process::Command};

use host::{
    data_dir::state_directory::{StateDirectory, StateOptions},
    resources::disks::{Disks, Shares},
};
use kv::{HistoryHold, Store, engine::Engine};
use replica::log::{Log, rocks::RocksLog};

use crate::generation::{GROUP, Generation};

pub struct Files {
    pub log: RocksLog,
    pub directory: StateDirectory,
    pub options: StateOptions,
    pub shares: Shares,
}

impl Files {
    /// Opens the log and the state directory, and finishes an interrupted snapshot installation.
    pub fn open(generation: &Generation) -> Self {
        let [kv, raft] = ["kv", "raft"].map(|name| generation.data_dir().join(name));
        fs::create_dir_all(&raft).unwrap();
        StateDirectory::remove_leftovers(&kv).unwrap();
        StateDirectory::remove_partial_snapshots(&kv).unwrap();
        let (shares, _) = Disks::find(&kv, &raft).unwrap().shares();
        let options = generation.options(shares);
        let open_log = || RocksLog::open_sized(&raft, options.engine.file_bytes, usize::MAX).unwrap();
        let mut log = open_log();
        let arriving = log.recovered().install_intent.clone().map(|intent| intent.directory);
        let mut directory = StateDirectory::open(&kv, options.clone(), arriving.as_deref()).unwrap();
        if generation.holds_history() {
            directory = directory.with_history_hold(HistoryHold::new(u64::MAX));
        }
        if let Some((at, hard_state)) = replica::log_start_after_install(log.recovered()) {
            directory.finish(&arriving.unwrap()).unwrap();
            log.reset(at, &hard_state);
            drop(log);
            log = open_log();
        }
        Self {
            log,
            directory,
            options,
            shares,
        }
    }

    /// Applies the committed entries that `store` lacks.
    pub fn replay<E: Engine>(&self, store: &mut Store<E>) {
        let replayed = replica::replay(self.log.recovered(), &self.log.reader(), store, |store, entries| {
            for group in entries.chunk_by(|a, b| a.index / GROUP == b.index / GROUP) {
                store.apply(group);
            }
        });
        replayed.unwrap();
    }
}

/// Mounts or remounts the member's tmpfs.
pub fn mount(generation: &Generation, options: &str) {
    let disk = generation.root.join("disk");
    fs::create_dir_all(&disk).unwrap();
    let status = Command::new("mount")
        .args(["-t", "tmpfs", "-o", options, "tmpfs"])
        .arg(disk)
        .status();
    assert!(status.unwrap().success(), "cannot mount a tmpfs with {options}");
}

/// Shrinks the disk until only `free_bytes` are free.
pub fn leave_free(generation: &Generation, free_bytes: u64) {
    let disk = rustix::fs::statvfs(generation.data_dir()).unwrap();
    let used_bytes = (disk.f_blocks - disk.f_bfree) * disk.f_frsize;
    mount(generation, &format!("remount,size={}", used_bytes + free_bytes));
}
