//! An archive: every change of a cluster, in a directory or a bucket, and snapshots between them. A cluster can be made again
//! from it as of any second.
//!
//! ```text
//!   <cluster id>/changes/00000000000000000017              what some entries changed, in the order of the log
//!   <cluster id>/snapshots/00000000000000000015-...db      a state in etcd's format; what followed is in 15, 16, ...
//! ```
//! An object is written once and never changed: of two members that take each other for dead, one finds the next number taken,
//! and goes on behind it. Both would have written the same, because entries are the same on all members. Each object names the
//! one before it by its checksum. A number that is left out is a gap: what happened there was forgotten before it could be
//! written.
//!
//! Not here: what a change is (`kv::backup`), and when something is written (the member's).

mod error;
mod line;
mod names;
mod place;
mod reading;
mod snapshots;
mod spans;
mod tail;
#[cfg(test)]
mod tests;

pub use self::{
    error::Error,
    line::Line,
    place::Archive,
    reading::{Changes, Until},
    snapshots::{Snapshot, Upload},
    spans::Span,
    tail::Tail,
};
