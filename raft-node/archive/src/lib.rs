//! An archive for point-in-time restore: every change of a cluster, plus periodic snapshots, in a directory or a
//! bucket.
//!
//! ```text
//!   <cluster id>/changes/00000000000000000017              the changes of some entries, in log order
//!   <cluster id>/snapshots/00000000000000000015-...db      a snapshot in etcd's format, continued by 15, 16, ...
//! ```
//! Objects are immutable. If two members both act as leader, one finds the next number taken and continues after it.
//! Both would have archived the same changes, because entries are identical on all members. Each object holds the
//! checksum of its predecessor. A skipped number marks a gap: those changes were compacted before they could be
//! archived.
//!
//! `kv::backup` defines the changes, and the server decides when to write them.

mod change_object;
mod error;
mod names;
mod reader;
mod snapshots;
mod spans;
mod storage;
mod tail;
#[cfg(test)]
mod tests;
mod writer;

pub use self::{
    error::Error,
    reader::{Changes, Until},
    snapshots::{Snapshot, Upload},
    spans::Span,
    storage::{Archive, is_storage_thread},
    tail::Tail,
    writer::ChangeWriter,
};
