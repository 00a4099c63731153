//! The replicated state machine: etcd's MVCC store, leases and alarms, on top of an ordered key-value engine.
//!
//! It is synchronous and deterministic, with no async code, clock, randomness, threads or logging. A [`Store`] applies
//! log entries and returns their outcomes. A [`View`] serves reads at one revision. Both use an [`engine::Engine`], on
//! disk or in memory. A *row* is a raw key-value pair in one of the engine's column families.
//!
//! # Reading order
//!
//! | module | role | start with |
//! |---|---|---|
//! | [`engine`] | the storage interface, implemented on RocksDB and in memory | `Family`, `Engine` |
//! | `format` | the stored rows | `layout`, `record` |
//! | `store` | the write path, from a log entry to one atomic write | `Store::apply`, then `apply` and `writer` |
//! | `read` | the read path, and events for watches | `view`, `range`, `events` |
//! | `history` | recent events, the journal, and reads at an earlier revision | `event_chain` |
//!
//! Dependencies point one way: `store` uses `read`, which uses `history`, which uses `format` and `engine`.
//!
//! The other modules can be read when needed: `check` validates requests, `integrity` detects corruption, [`auth`] has
//! users, roles and permissions, [`backup`] converts the state to and from etcd's snapshot files, and [`bolt`]
//! implements their file format. [`mutants`] lists the bugs that tests inject, and `arena` packs small rows into shared
//! allocations. `options` has the cache sizes and thresholds, and `moved` refuses keys that moved to another cluster.

mod arena;
pub mod auth;
pub mod backup;
pub mod bolt;
mod check;
pub mod engine;
mod format;
mod history;
mod integrity;
mod moved;
pub mod mutants;
mod options;
mod read;
mod store;

pub use auth::{Auth, Principal};
pub use check::{check_delete, check_put, check_range, check_txn, quota_cost};
pub use engine::{
    memory::MemoryEngine,
    rocks::{RocksEngine, RocksOptions, VerifyProgress},
};
pub use format::{
    event::{Event, PrevKv},
    hash::HashKv,
    record::{Record, Revision},
    state::Applied,
};
pub use history::journal::{AtTime, Origin};
pub use integrity::IndexedHash;
pub use moved::{MOVED_PREFIXES_MAX, Moved, MovedEpoch, TOO_MANY_PREFIXES};
pub use options::{Portion, Spacing, StoreOptions};
pub use read::{
    delete_size::Deletion,
    encoded_range::{EncodedRange, RangeTail},
    events::{Compacted, EventFilter, EventsPage},
    leases::LeaseChange,
    range::{REPLY_BYTES_MAX, Reserve, too_large},
    range_chunks::{RangeChunks, check_range_stream},
    view::{LeaseRow, View},
};
pub use store::apply::moves::NOT_CLOSED;
pub use store::{
    EntryOutcome, Flush, LogEntry, StateSummary, Store,
    apply::{
        budget::{SMALL_RESPONSE_BYTES, applied_without_response},
        follow::{MOVE_ABANDONED, NOT_FOLLOWING},
        response::Response,
        restore::RESTORE_ENDED,
        tally::Tally,
    },
    compress_values,
    hold::HistoryHold,
};
