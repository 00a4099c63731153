//! The store by its interface. One program, because each links RocksDB again.
#![allow(clippy::unwrap_used, reason = "a test may panic")]

mod bounded;
mod engines;
mod full;
mod properties;
