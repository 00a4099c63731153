//! An archive for point-in-time restore: every change of a cluster, plus periodic snapshots, in a directory or a
//! bucket.
//!
//! ```text
//!   dipper-archive                                      shows that a directory is no bare mount point
//!   dipper-verified                                     the result of the last recorded verification
//!   <timeline>/claim, <timeline>/owners/...             the data directories whose history this is
//!   <timeline>/peer-urls/...                            the addresses of their members
//!   <timeline>/restores/00000000000000004711            the record of a restore into the running cluster
//!   <timeline>/lost-writes                              the cluster lacks its last writes; an operator deletes this
//!   <timeline>/changes/00000000000000000017             the changes of some entries, in log order, or a heartbeat
//!   <timeline>/snapshots/00000000000000000015-...db     a snapshot in etcd's format, continued by 15, 16, ...
//!   <timeline>/checksums/00000000000000000015-...age    the SHA-256 of an encrypted snapshot
//! ```
//! A timeline's objects are immutable. If two members both act as leader, one finds the next number taken and continues
//! after it. Both would have archived the same changes, because entries are identical on all members. Each object holds
//! the checksum of its predecessor and the archiver's whole state, so a restart or an election loses nothing. A skipped
//! number marks a gap, after which a snapshot starts a new span.
//!
//! | side | modules |
//! |---|---|
//! | writing | `archiver` decides; `ownership` finds the timeline, `head` its end; `snapshots`, `retention`, `health`; `recording` |
//! | reading | `target` and `time_search` select a position, `replay` reads up to it, `restore` rebuilds it; `verify`, `spans`, `whole_objects`, `tail` |
//! | both | `catalog`, `sharing`, `timeline`, `objects`, `change_object`, `names`, `encryption`, `storage`, `restore_records`, `verdict` |
//!
//! `kv::backup` defines the changes. The server provides them through [`Source`].

mod archiver;
mod catalog;
mod change_object;
mod encryption;
mod error;
mod head;
mod health;
mod names;
mod objects;
mod ownership;
mod recording;
mod replay;
mod restore;
mod restore_records;
mod retention;
mod sharing;
#[cfg(test)]
mod simulation;
mod snapshots;
mod source;
mod spans;
mod storage;
mod tail;
mod target;
#[cfg(test)]
mod tests;
mod time_search;
mod timeline;
mod verdict;
mod verify;
mod whole_objects;

pub use self::{
    archiver::{Archiver, HEARTBEAT_INTERVAL, Settings},
    encryption::{Encryptor, Identities, KeyKind, KeyPair, Recipients, is_encrypted},
    error::Error,
    health::{Health, Restorable},
    recording::Recording,
    replay::Entries,
    restore::{OnProgress, Progress, RestoreError},
    snapshots::Snapshot,
    source::{Clock, Compacted, Event, Export, Incarnation, Source},
    spans::Span,
    storage::{Archive, is_storage_thread, parse_directory},
    tail::Tail,
    target::{Target, Until},
    timeline::Timeline,
    verdict::Verdict,
    verify::{Scope, Verification, can_start},
};
