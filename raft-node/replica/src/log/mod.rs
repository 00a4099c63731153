//! The durable Raft log.
//!
//! The log stores the entries, the `HardState` (term, vote, commit), the last truncated entry (`truncated`), and a
//! record of any snapshot installation in progress (`InstallIntent`). `Log` is the single-threaded writer. The raft
//! thread reads old entries through a `LogReader`.
//!
//! ```text
//!   truncated          first                         last
//!      |  (gone)        |                              |
//!   ---+----------------+------------------------------+     MARK lies somewhere in here: everything
//!      60              61            MARK 88          90     up to it was synced, so must still be there
//! ```
//!
//! `rocks` stores the log in RocksDB, and `memory` on a simulated disk that can crash between a write and its fsync.
//! `row` encodes records, `mark` manages the MARK file, and `recover` validates the log at startup.
//!
//! The log has no cache (the replica keeps recent entries), does not interpret commands, and makes no Raft decisions.
//! It panics when the disk fails, because a failed fsync cannot be retried safely.

mod interface;
pub mod mark;
pub mod memory;
mod recover;
pub mod rocks;
mod row;

pub use interface::{EntryId, InstallIntent, Log, LogReader, LogWrite, Recovered};
