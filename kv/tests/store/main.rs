//! Integration tests of the store. They form one binary because linking RocksDB is slow.
#![allow(clippy::unwrap_used, reason = "a test may panic")]

mod bounded;
mod engines;
mod full;
mod properties;
mod scaling;
