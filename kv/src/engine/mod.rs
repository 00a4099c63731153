//! What the state machine asks of the thing below it: ordered bytes in a few families, atomic writes,
//! consistent snapshots, and a durability that is asked for, not implied.
//!
//! Deliberately not here: meaning. An engine knows neither keys nor revisions. There are two: `rocks` for
//! members and `memory` for the simulator; `tests/engines.rs` is the contract that both keep.
//!
//! A disk error is never an answer: reading or writing either works or panics, so that no signature
//! below carries an error that a caller could forget.

mod apart;
mod checkpoint;
mod file_error;
pub mod memory;
pub mod rocks;

pub use self::{
    apart::{apart, place},
    checkpoint::{checkpoint, flushed, members},
    file_error::FileError,
};
use crate::notes::Notebook;
use bytes::Bytes;
use std::{
    fs::{self, OpenOptions},
    io,
    ops::ControlFlow,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
};

/// One of the ordered maps of an engine.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Family {
    /// Live key -> its latest record, overwritten in place.
    Cur,
    /// Revision -> the event of one key's change, append-only.
    Ev,
    /// Deleted key -> the revision of its delete, until that is compacted.
    Gone,
    /// Everything else.
    Meta,
    /// Parts of rows of `cur` and `ev` that are stored apart. An instance has it from [`Engine::store_apart`] on.
    Val,
}

impl Family {
    /// Those that every instance has, in the order of their discriminants.
    pub const ALL: [Self; 4] = [Self::Cur, Self::Ev, Self::Gone, Self::Meta];
    /// All of them.
    pub(crate) const KNOWN: [Self; 5] = [Self::Cur, Self::Ev, Self::Gone, Self::Meta, Self::Val];

    /// The name on disk.
    pub fn name(self) -> &'static str {
        match self {
            Self::Cur => "cur",
            Self::Ev => "ev",
            Self::Gone => "gone",
            Self::Meta => "meta",
            Self::Val => "val",
        }
    }
}

/// One change of a [`Batch`].
#[derive(Clone, Debug)]
pub enum Op {
    /// Sets a row.
    Put(Family, Bytes, Bytes),
    /// Removes a row, if it is there.
    Delete(Family, Bytes),
}

/// Changes that become visible together, applied in order.
#[derive(Clone, Debug, Default)]
pub struct Batch {
    ops: Vec<Op>,
}

impl Batch {
    /// With room for so many changes.
    pub(crate) fn with_room(changes: usize) -> Self {
        let ops = Vec::with_capacity(changes);
        Self { ops }
    }

    /// Sets a row.
    pub fn put(&mut self, family: Family, key: Bytes, value: Bytes) {
        self.ops.push(Op::Put(family, key, value));
    }

    /// Removes a row, if it is there.
    pub fn delete(&mut self, family: Family, key: Bytes) {
        self.ops.push(Op::Delete(family, key));
    }

    /// The changes in order.
    pub fn ops(&self) -> &[Op] {
        &self.ops
    }

    /// Whether there is nothing to write.
    pub fn is_empty(&self) -> bool {
        self.ops.is_empty()
    }
}

/// A row as a scan yields it.
pub type Row = (Bytes, Bytes);

/// Ordered rows that can be read: a snapshot, or a snapshot under changes that are not written yet.
pub trait Rows {
    /// The row, if it is there.
    fn get(&self, family: Family, key: &[u8]) -> Option<Bytes>;

    /// The rows of these keys, which are in order.
    fn get_all(&self, family: Family, keys: &[Bytes]) -> Vec<Option<Bytes>> {
        keys.iter().map(|key| self.get(family, key)).collect()
    }

    /// Every row with `from <= key < to` in order; without `to`, every row from `from` on. Rows may share
    /// memory: whoever keeps one of them for long copies it.
    fn scan<'a>(&'a self, family: Family, from: &'a [u8], to: Option<&'a [u8]>) -> impl Iterator<Item = Row> + 'a;

    /// Shows every row that a scan would yield, without a copy of it, until `see` has seen enough.
    fn visit(
        &self,
        family: Family,
        from: &[u8],
        to: Option<&[u8]>,
        mut see: impl FnMut(&[u8], &[u8]) -> ControlFlow<()>,
    ) {
        for (key, row) in self.scan(family, from, to) {
            if see(&key, &row).is_break() {
                return;
            }
        }
    }

    /// The same for somebody who needs no values: of large ones only the length may be right.
    fn measure(
        &self,
        family: Family,
        from: &[u8],
        to: Option<&[u8]>,
        see: impl FnMut(&[u8], &[u8]) -> ControlFlow<()>,
    ) {
        self.visit(family, from, to, see);
    }

    /// The keys of the rows that a scan would yield.
    fn keys<'a>(&'a self, family: Family, from: &'a [u8], to: Option<&'a [u8]>) -> impl Iterator<Item = Bytes> + 'a {
        self.scan(family, from, to).map(|(key, _)| key)
    }

    /// How many there are.
    fn count(&self, family: Family, from: &[u8], to: Option<&[u8]>) -> usize {
        self.keys(family, from, to).count()
    }

    /// What readers of the past share, if they do: a View's, not an engine's.
    fn notebook(&self) -> Option<&Notebook> {
        None
    }
}

/// What a read that must not touch the disk found.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Cached {
    /// The answer was in memory.
    Hit(Option<Bytes>),
    /// Only the disk knows.
    Miss,
}

/// All families as they were when it was taken.
pub trait Snapshot: Rows + Clone + Send + Sync + 'static {
    /// The row, if memory alone can tell.
    fn get_cached(&self, family: Family, key: &[u8]) -> Cached;

    /// As [`Rows::get_all`], for somebody who reads much and none of it again: what others read stays in memory.
    fn get_once(&self, family: Family, keys: &[Bytes]) -> Vec<Option<Bytes>> {
        self.get_all(family, keys)
    }

    /// Shows every row, for the same.
    fn visit_once(&self, family: Family, see: impl FnMut(&[u8], &[u8]) -> ControlFlow<()>) {
        self.visit(family, &[], None, see);
    }
}

/// Files that nobody needs any more, but that still hold their disk space. It is given back in steps: to remove a file
/// of 16 MiB keeps the disk from the log's syncs for 10 ms, and hundreds of them for seconds.
///
/// What is not removed of an engine's is there again at the next [`Engine::reclaim`].
#[derive(Debug)]
#[must_use = "disk space is given back by its steps"]
pub struct Void {
    /// The last one goes first; a directory stands before its files.
    files: Vec<PathBuf>,
    /// Steps that may wait for somebody who still reads a file: an old snapshot, or a copy of the state on its way.
    patience: u32,
}

impl Void {
    /// What a step takes off a file.
    const STEP_BYTES: u64 = 1 << 20;
    const PATIENCE: u32 = 2_000;

    /// These.
    pub fn new(files: Vec<PathBuf>) -> Self {
        let patience = Self::PATIENCE;
        Self { files, patience }
    }

    /// A directory with all that is in it. Its files may have other names elsewhere.
    pub fn directory(path: &Path) -> io::Result<Self> {
        let mut files = vec![path.to_owned()];
        for entry in fs::read_dir(path)? {
            let entry = entry?;
            if entry.file_type()?.is_dir() {
                files.extend(Self::directory(&entry.path())?.files);
            } else {
                files.push(entry.path());
            }
        }
        Ok(Self { files, patience: 0 })
    }

    /// Whether all are removed.
    pub fn is_empty(&self) -> bool {
        self.files.is_empty()
    }

    /// Gives back a little. What cannot be removed is left, for the next reclaim to try again.
    pub fn step(&mut self) {
        let Some(path) = self.files.last() else { return };
        let Ok(found) = fs::metadata(path) else {
            self.files.pop();
            return;
        };
        if found.is_dir() {
            drop(fs::remove_dir(path));
            self.files.pop();
            return;
        }
        // Whoever reads it has a name of their own for it, and must find all of it.
        let is_read = found.nlink() > 1;
        if is_read && self.patience > 0 {
            self.patience -= 1;
            return;
        }
        let rest = found.len().saturating_sub(Self::STEP_BYTES);
        let is_shorter = !is_read && rest > 0 && shorten(path, rest).is_ok();
        if !is_shorter {
            drop(fs::remove_file(path));
            self.files.pop();
        }
    }

    /// Gives back all of it at once.
    pub fn remove(self) {
        for path in self.files.iter().rev() {
            drop(fs::remove_file(path).or_else(|_| fs::remove_dir(path)));
        }
    }
}

fn shorten(path: &Path, length: u64) -> io::Result<()> {
    OpenOptions::new().write(true).open(path)?.set_len(length)
}

/// Ordered bytes, on disk or in memory; clones are handles to the same.
pub trait Engine: Clone + Send + Sync + 'static {
    /// Its snapshots.
    type Snapshot: Snapshot;

    /// All families as they are now; cheap.
    fn snapshot(&self) -> Self::Snapshot;

    /// The latest row.
    fn get(&self, family: Family, key: &[u8]) -> Option<Bytes>;

    /// The latest rows, in the order of the keys asked for, which are in order.
    fn multi_get(&self, family: Family, keys: &[Bytes]) -> Vec<Option<Bytes>>;

    /// Makes place for parts of rows that are stored apart, if there is none: the first release cannot open an instance that
    /// has one.
    fn store_apart(&self) {}

    /// Makes the changes visible together. Not durable before the next [`Engine::flush`].
    fn write(&self, batch: &Batch);

    /// Makes everything written so far durable, as one atomic cut.
    fn flush(&self);

    /// The row as a crash at this moment would leave it.
    fn get_persisted(&self, family: Family, key: &[u8]) -> Option<Bytes>;

    /// Prepares [`Engine::reclaim`], before the flush that it follows: what takes time is done then.
    fn set_aside(&self, family: Family, last: &[u8]);

    /// May forget rows up to and with `last`, from all snapshots, too: in whole files, and without a look at what they
    /// hold. What is flushed must say that nobody needs them.
    fn reclaim(&self, family: Family, last: &[u8]) -> Void;

    /// Puts a copy of everything written so far into a new `directory`, in time independent of the size.
    fn checkpoint(&self, directory: &Path) -> Result<(), String>;

    /// A row of the copy that [`Engine::checkpoint`] has put into `directory`.
    fn get_in_checkpoint(&self, _directory: &Path, family: Family, key: &[u8]) -> Result<Option<Bytes>, String> {
        // True of an engine that is written by one thread, which waits for the copy.
        Ok(self.get_persisted(family, key))
    }

    /// Bytes held on disk (in memory, for an engine that has no disk).
    fn disk_bytes(&self) -> u64;
}

#[cfg(test)]
mod tests {
    use super::*;

    fn file(directory: &Path, name: &str) -> PathBuf {
        let path = directory.join(name);
        fs::write(&path, vec![1; 2 * Void::STEP_BYTES as usize + 1]).expect("the directory is there");
        path
    }

    #[test]
    fn space_is_given_back_in_steps() {
        let directory = tempfile::tempdir().expect("a directory");
        let path = file(directory.path(), "a");
        let mut void = Void::new(vec![directory.path().join("gone"), path.clone()]);
        let mut lengths = Vec::new();
        while !void.is_empty() {
            void.step();
            lengths.extend(fs::metadata(&path).map(|found| found.len()));
        }
        assert_eq!(lengths, [Void::STEP_BYTES + 1, 1]);
    }

    #[test]
    fn a_directory_goes_after_its_files() {
        let parent = tempfile::tempdir().expect("a directory");
        let directory = parent.path().join("old");
        fs::create_dir(&directory).expect("a new directory");
        let kept = parent.path().join("kept");
        fs::hard_link(file(&directory, "a"), &kept).expect("a second name");
        fs::create_dir(directory.join("within")).expect("a new directory");
        file(&directory.join("within"), "b");
        let mut void = Void::directory(&directory).expect("it is there");
        while !void.is_empty() {
            void.step();
        }
        assert!(!directory.exists());
        assert_eq!(
            fs::metadata(kept).expect("it is of others, too").len(),
            2 * Void::STEP_BYTES + 1
        );
    }

    #[test]
    fn what_somebody_reads_stays_whole_for_him() {
        let directory = tempfile::tempdir().expect("a directory");
        let path = file(directory.path(), "a");
        let read = directory.path().join("read");
        fs::hard_link(&path, &read).expect("a second name");
        let mut void = Void::new(vec![path.clone()]);
        for _ in 0..Void::PATIENCE {
            void.step();
        }
        assert!(path.exists(), "they may be done soon");
        void.step();
        assert!(void.is_empty() && !path.exists());
        assert_eq!(
            fs::metadata(read).expect("it is theirs").len(),
            2 * Void::STEP_BYTES + 1
        );
    }
}
