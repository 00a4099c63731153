//! The Raft log in RocksDB: one instance, one column family, one writer, and one synced `WriteBatch` per group.
//!
//! RocksDB replays its WAL in point-in-time mode: it stops at the first bad record and opens without an error. That is
//! correct for a torn tail, but it hides corruption. So every open scans all records, verifies the checksums and the
//! hash chain, and validates the result against MARK (see `mark` and `recover`). It does so in read-only mode, because
//! a writable open deletes the WAL, including the intact records after a bad one.
//!
//! RocksDB flushes the replayed records before the open returns. If the process dies earlier, the next open replays the
//! same WAL again. Everything in an opened log is therefore durable, and `mark()` may record it as synced.
//!
//! ```text
//!   write        [lower MARK]  batch+sync  [raise MARK if term or vote changed]
//!   truncate     batch (metadata + delete)+sync, only then whole files are deleted, which no WAL can undo
//!   reset        [lower MARK]  batch (delete all, metadata, HardState, no intent)+sync  raise MARK
//! ```
//!
//! WAL files are recycled (see `wal`). There is no block cache, because recent entries come from the replica's cache,
//! older entries are read only once, and checksum verification must read from the disk.
//!
//! A reader keeps the database open. The log can be reopened once the writer and all readers are dropped.
//!
//! The `opening` module sets the RocksDB options and opens the log. The driver measures fsync latency. Corruption is
//! reported, never repaired.

mod database;
mod opening;
pub mod wal;

pub use database::{RocksLog, RocksReader};
pub use opening::{InspectedLog, LogOptions};
