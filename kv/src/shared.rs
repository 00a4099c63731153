//! What the writer and all Views share besides the engine: the ring and the fences, behind one short lock, and what
//! Views make for each other.
//!
//! The lock is held for a few comparisons or for the copying of references, never across a read of the
//! engine. What is behind it can be ahead of a View, never behind it: the View reads its revision and takes
//! back what happened since.

#![allow(
    clippy::disallowed_types,
    reason = "the short lock around ring and fences that Views share with the writer"
)]

use crate::{count::Fences, integrity::Hashes, notes::Notebook, ring::Ring};
use std::sync::{Arc, RwLock, RwLockReadGuard, RwLockWriteGuard};

/// The recent past and the counts, as of the last publication.
#[derive(Debug)]
pub struct Recent {
    /// Recent events.
    pub ring: Ring,
    /// Counts as of `revision`.
    pub fences: Fences,
    /// The latest published revision.
    pub revision: i64,
    /// The latest published compaction.
    pub compact_revision: i64,
    /// Hashes of the state, to be compared with those of other members.
    pub hashes: Hashes,
}

/// The lock around [`Recent`], and what readers of the past share.
#[derive(Debug)]
pub struct Shared {
    recent: RwLock<Recent>,
    pub(crate) notebook: Notebook,
    /// Each long answer that is not sent yet holds it, too.
    pub(crate) answering: Arc<()>,
}

impl Shared {
    /// Shares what the store knows when it opens.
    pub fn new(recent: Recent) -> Self {
        Self {
            recent: RwLock::new(recent),
            notebook: Notebook::default(),
            answering: Arc::default(),
        }
    }

    /// For anyone.
    pub fn read(&self) -> RwLockReadGuard<'_, Recent> {
        self.recent
            .read()
            .expect("nothing that holds this lock panics: a panic ends the process")
    }

    /// For the one writer.
    pub fn write(&self) -> RwLockWriteGuard<'_, Recent> {
        self.recent
            .write()
            .expect("nothing that holds this lock panics: a panic ends the process")
    }
}
