//! Derives the settings of a generation from the seed, so that the parent and its children agree on them.

use std::path::PathBuf;

use host::{
    MemberId,
    data_dir::state_directory::{self, StateOptions},
    resources::{disks::Shares, memory::MemoryBudget},
};
use kv::{RocksOptions, StoreOptions};

pub const MEMBER: MemberId = MemberId(1);
/// Entries are logged and applied in groups, which start at the multiples of this index.
pub const GROUP: u64 = 3;

/// The subject of a generation, beside the mixed writes that all have.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    Mixed,
    Flush,
    LargeDelete,
    /// Recurring range deletes, with every compaction behind the last one.
    Queue,
    RaftSnapshot,
    FullDisk,
    ForceNewCluster,
    Restore {
        replays: bool,
        bump: i64,
    },
}

/// Number of generations in which every kind occurs.
pub const ROTATION: u64 = 16;

#[derive(Clone, Debug)]
pub struct Generation {
    pub seed: u64,
    pub number: u64,
    pub root: PathBuf,
}

impl Generation {
    pub fn kind(&self) -> Kind {
        // A restore writes a new directory, so two rotations of three have none and let the directory age.
        let restores = (self.number / ROTATION).is_multiple_of(3);
        match self.number % ROTATION {
            1 | 11 => Kind::LargeDelete,
            2 | 9 => Kind::RaftSnapshot,
            3 => Kind::Flush,
            4 | 5 => Kind::Queue,
            6 => Kind::ForceNewCluster,
            7 | 15 => Kind::FullDisk,
            step @ (8 | 10 | 12 | 14) if restores => Kind::Restore {
                replays: step > 10,
                bump: if step % 4 == 0 { 0 } else { 1_000_000 },
            },
            _ => Kind::Mixed,
        }
    }

    /// Returns whether kills come without a random delay, so that their outcome does not depend on timing.
    pub fn is_exact(&self) -> bool {
        self.number < ROTATION || self.random("exact").one_in(3)
    }

    pub fn has_shipped_options(&self) -> bool {
        self.number % 7 == 3
    }

    pub fn holds_history(&self) -> bool {
        match self.kind() {
            Kind::Restore { replays, .. } => replays,
            Kind::FullDisk => false,
            _ => self.random("hold").one_in(3),
        }
    }

    /// Returns the number of keys in the large delete, and the sizes of their keys and values.
    pub fn bulk(&self) -> (usize, usize, usize) {
        let shapes = match self.kind() {
            Kind::FullDisk => [(1500, 10, 40_000), (8000, 10, 6000), (15_000, 1000, 1)],
            _ => [(600, 10, 9000), (3000, 10, 300), (2000, 270, 1)],
        };
        self.random("bulk").pick(&shapes)
    }

    pub fn bulk_prefix(&self) -> String {
        format!("bulk/{}/", self.number % 2)
    }

    pub fn options(&self, disk: Shares) -> StateOptions {
        let memory = MemoryBudget::new(1 << 30).expect("the budget is above the minimum");
        let mut options = state_directory::options(MEMBER, &[], disk, memory);
        let mut random = self.random("options");
        if self.kind() == Kind::FullDisk {
            // The reserved space is computed for the options that the product chooses for this disk.
            options.store.write_bytes_max = random.pick(&[64 << 10, options.store.write_bytes_max]);
            return options;
        }
        (options.engine, options.store) = Default::default();
        if self.has_shipped_options() {
            return options;
        }
        options.engine = RocksOptions {
            block_cache_bytes: 8 << 20,
            memtable_bytes: random.pick(&[256 << 10, 1 << 20, 4 << 20]),
            file_bytes: random.pick(&[256 << 10, 2 << 20]),
            open_files_max: random.pick(&[None, Some(64)]),
            ..options.engine
        };
        options.store = StoreOptions {
            event_cache_bytes: random.pick(&[0, 100_000, 64 << 20]),
            reference_window_bytes: random.pick(&[0, 20_000, 1 << 20]),
            cached_keys: random.pick(&[16, 500, 50_000]),
            growth_max: random.pick(&[1, 4]),
            read_buffer_bytes: random.pick(&[256 << 10, 16 << 20]),
            write_bytes_max: random.pick(&[1, 2000, 10_000]),
            // Each step compacts RocksDB, which is too slow to do for every event.
            rollback_bytes_max: random.pick(&[256 << 10, 64 << 20]),
            ..options.store.shrunk(random.next())
        };
        if self.kind() == Kind::Queue {
            // Makes the deletes reference events outside the window.
            (options.store.embedded_bytes_max, options.store.reference_window_bytes) = (1, 20_000);
        }
        options
    }

    pub fn random(&self, purpose: &str) -> Random {
        let start = replica::mix(replica::mix(self.seed) ^ self.number);
        Random(
            purpose
                .bytes()
                .fold(start, |state, byte| replica::mix(state ^ u64::from(byte))),
        )
    }

    pub fn term(&self) -> u64 {
        self.number + 1
    }

    pub fn data_dir(&self) -> PathBuf {
        self.root.join("disk/member")
    }

    /// Returns the file in which the parent passes the entries to the child.
    pub fn plan(&self) -> PathBuf {
        self.root.join("plan")
    }
}

pub struct Random(pub u64);

impl Random {
    pub fn next(&mut self) -> u64 {
        self.0 = replica::mix(self.0);
        self.0
    }

    pub fn below(&mut self, end: usize) -> usize {
        (self.next() % end as u64) as usize
    }

    pub fn between(&mut self, first: i64, last: i64) -> i64 {
        first + self.below((last - first + 1) as usize) as i64
    }

    pub fn one_in(&mut self, times: usize) -> bool {
        self.below(times) == 0
    }

    pub fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        choices[self.below(choices.len())]
    }
}
