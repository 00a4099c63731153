//! The replicated state machine: etcd's MVCC store, leases and alarms, on top of an ordered key-value engine.
//!
//! It is synchronous and deterministic, with no async code, clock, randomness, threads or logging. A [`Store`] applies
//! log entries and returns their outcomes. A [`View`] serves reads at one revision. Both use an [`engine::Engine`], on
//! disk or in memory. A *row* is a raw key-value pair in one of the engine's column families.
//!
//! Read `store`, `apply` and `writer` first, then `view`, `range` and `history`. `layout` describes the stored rows.

mod appended;
mod apply;
mod arena;
pub mod auth;
pub mod backup;
pub mod bolt;
mod budget;
mod check;
mod chunks;
mod count;
mod encoded;
pub mod engine;
mod events;
mod follow;
mod hash;
mod history;
mod integrity;
mod journal;
mod large;
mod layout;
mod links;
mod members;
pub mod mutants;
mod notes;
mod opening;
mod range;
mod range_size;
mod reach;
mod recent_keys;
mod record;
mod registry;
mod ring;
mod shared;
mod state;
mod store;
mod tally;
mod touched;
mod txn;
mod view;
mod wire_row;
mod writer;

pub use apply::{LeaseChange, Response};
pub use auth::{Auth, Principal};
pub use budget::applied_without_response;
pub use check::{check_delete, check_put, check_range, check_txn, quota_cost};
pub use chunks::{RangeChunks, check_range_stream};
pub use encoded::{EncodedRange, RangeTail};
pub use engine::{
    memory::MemoryEngine,
    rocks::{RocksEngine, RocksOptions, Verified},
};
pub use events::{Compacted, EventsPage};
pub use follow::FOLLOWS_NOBODY;
pub use hash::HashKv;
pub use integrity::Agreed;
pub use journal::{AtTime, Origin};
pub use range::REPLY_BYTES_MAX;
pub use record::{Event, PrevKv, Record, Revision};
pub use state::Applied;
pub use store::{EntryOutcome, Flush, LogEntry, Store, StoreOptions};
pub use tally::Tally;
pub use view::{LeaseRow, View};
