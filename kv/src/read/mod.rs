//! The read path: a [`View`](view::View) of the state at one revision, and the ranges and events that it serves.
//!
//! | module | role |
//! |---|---|
//! | `view` | the entry point: an immutable snapshot of the state that any number of readers share |
//! | `range` | the semantics of a range request: revision, filters, sorting and limit |
//! | `encoded_range` | the fast path of Range, which encodes the response while it scans |
//! | `range_chunks` | splits a range into the chunks of a RangeStream response |
//! | `range_size` | computes a response's size without building it |
//! | `value_sizes` | remembers the sizes of recently written values |
//! | `delete_size` | computes the disk space that a delete needs |
//! | `count`, `count_index` | count the keys of a range without scanning all of them |
//! | `hash_scan` | hashes all keys of a revision |
//! | `events` | reads pages of events for watches |
//! | `leases` | reads leases and their keys |
//! | `shared` | the caches and the count index that the store shares with its views |
//! | `key_value_ref` | encodes a stored row as a protobuf `KeyValue` without allocating |
//!
//! Transactions also use `range`, on top of the uncommitted write batch. Reads at an earlier revision are in `history`.

mod count;
pub(crate) mod count_index;
pub(crate) mod delete_size;
pub(crate) mod encoded_range;
pub(crate) mod events;
mod hash_scan;
pub(crate) mod key_value_ref;
pub(crate) mod leases;
pub(crate) mod range;
pub(crate) mod range_chunks;
pub(crate) mod range_size;
pub(crate) mod shared;
mod value_sizes;
pub(crate) mod view;
