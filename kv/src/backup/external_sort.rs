//! External merge sort of the live keys by modification revision. Values are not written to the temporary files,
//! because that would take as much disk space as the whole store.

use std::{
    fs::File,
    io::{self, BufReader, BufWriter, Read, Seek, Write},
    path::{Path, PathBuf},
    vec,
};

use bytes::{Buf, Bytes};
use itertools::Itertools as _;

use crate::format::{
    layout::{self, revision_of},
    record::Revision,
};

/// I/O buffer size for each run on disk.
const READ_BYTES: usize = 64 << 10;
/// Size of a change's header: main and sub revision, delete flag, record length and key length.
const HEAD_BYTES: usize = 16 + 1 + 4 + 4;

/// A key and the revision of its latest change.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Change {
    pub at: Revision,
    pub is_delete: bool,
    /// Size of the key's record in the latest-values column family (`cur`).
    pub row_bytes: u32,
    pub key: Bytes,
}

/// Changes in the order of revisions. They are incomplete after an error.
pub type Sorted = Box<dyn Iterator<Item = io::Result<Change>> + Send + Sync>;

/// Collects changes in any order for sorting.
pub struct Sorter {
    directory: PathBuf,
    run_bytes: usize,
    run: Vec<u8>,
    starts: Vec<u32>,
    full: Vec<File>,
}

impl Sorter {
    /// Creates a sorter that spills runs of `run_bytes` to unnamed temporary files in `directory`.
    pub fn new(run_bytes: usize, directory: &Path) -> Self {
        Self {
            directory: directory.to_owned(),
            run_bytes,
            run: Vec::new(),
            starts: Vec::new(),
            full: Vec::new(),
        }
    }

    pub fn add(&mut self, at: Revision, is_delete: bool, row_bytes: usize, key: &[u8]) -> io::Result<()> {
        let bytes = HEAD_BYTES + key.len();
        if !self.starts.is_empty() && self.run.len() + bytes + 4 * self.starts.len() > self.run_bytes {
            self.write_run()?;
        }
        self.starts.push(self.run.len() as u32);
        self.run.extend(layout::revision_bytes(at));
        self.run.push(u8::from(is_delete));
        self.run.extend((row_bytes as u32).to_be_bytes());
        self.run.extend((key.len() as u32).to_be_bytes());
        self.run.extend_from_slice(key);
        Ok(())
    }

    fn sort(&mut self) {
        let run = &self.run;
        let at = |start: &u32| &run[*start as usize..][..16];
        self.starts.sort_unstable_by(|a, b| at(a).cmp(at(b)));
    }

    fn write_run(&mut self) -> io::Result<()> {
        self.sort();
        let mut file = BufWriter::with_capacity(READ_BYTES, tempfile::tempfile_in(&self.directory)?);
        for start in self.starts.drain(..) {
            let change = &self.run[start as usize..];
            file.write_all(&change[..HEAD_BYTES + key_bytes(change)])?;
        }
        self.run.clear();
        let mut file = file.into_inner().map_err(io::IntoInnerError::into_error)?;
        file.rewind()?;
        self.full.push(file);
        Ok(())
    }

    /// Returns all changes in revision order.
    pub fn finish(mut self) -> Sorted {
        self.sort();
        let mut runs = vec![Run::InMemory {
            bytes: self.run.into(),
            starts: self.starts.into_iter(),
        }];
        let files = self.full.into_iter();
        runs.extend(files.map(|file| Run::OnDisk(BufReader::with_capacity(READ_BYTES, file))));
        // An error ends its run and sorts first, so that no later change is returned before it.
        let runs = runs.into_iter().map(|run| run.take_while_inclusive(Result::is_ok));
        let position = |change: &io::Result<Change>| change.as_ref().ok().map(|change| change.at);
        Box::new(runs.kmerge_by(move |a, b| position(a) < position(b)))
    }
}

fn key_bytes(change: &[u8]) -> usize {
    (&change[HEAD_BYTES - 4..HEAD_BYTES]).get_u32() as usize
}

enum Run {
    InMemory { bytes: Bytes, starts: vec::IntoIter<u32> },
    OnDisk(BufReader<File>),
}

impl Iterator for Run {
    type Item = io::Result<Change>;

    fn next(&mut self) -> Option<Self::Item> {
        self.read().transpose()
    }
}

impl Run {
    fn read(&mut self) -> io::Result<Option<Change>> {
        let (head, key) = match self {
            Self::InMemory { bytes, starts } => {
                let Some(start) = starts.next() else { return Ok(None) };
                let start = start as usize;
                let key = start + HEAD_BYTES;
                let end = key + key_bytes(&bytes[start..]);
                (bytes.slice(start..key), bytes.slice(key..end))
            }
            Self::OnDisk(file) => {
                let mut head = [0; HEAD_BYTES];
                match file.read_exact(&mut head) {
                    Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Ok(None),
                    read => read?,
                }
                let mut key = vec![0; key_bytes(&head)];
                file.read_exact(&mut key)?;
                (Bytes::copy_from_slice(&head), key.into())
            }
        };
        Ok(Some(Change {
            at: revision_of(&head[..16]),
            is_delete: head[16] != 0,
            row_bytes: (&head[17..]).get_u32(),
            key,
        }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn spilled_runs_merge_with_the_in_memory_run() {
        let directory = tempfile::tempdir().expect("a directory");
        for count in [0, 1, 1000] {
            let mut sorter = Sorter::new(2000, directory.path());
            let change = |number: i64| Change {
                at: Revision {
                    main: number / 3,
                    sub: number % 3,
                },
                is_delete: number % 7 == 0,
                row_bytes: number as u32,
                key: Bytes::from(vec![b'k'; (number % 50) as usize]),
            };
            // 7 and 1000 are coprime, so this adds every change once, out of order.
            for number in 0..count {
                let Change {
                    at,
                    is_delete,
                    row_bytes,
                    key,
                } = change(number * 7 % count);
                sorter
                    .add(at, is_delete, row_bytes as usize, &key)
                    .expect("the write succeeds");
            }
            assert!(count < 1000 || sorter.full.len() > 10);
            let mut sorted = sorter.finish().map(|change| change.expect("the runs can be read"));
            for number in 0..count {
                assert_eq!(sorted.next(), Some(change(number)));
            }
            assert_eq!(sorted.next(), None);
        }
    }

    #[test]
    fn unreadable_run_fails_before_any_later_change() {
        let directory = tempfile::tempdir().expect("a directory");
        let mut sorter = Sorter::new(100, directory.path());
        for main in 0..10 {
            let at = Revision { main, sub: 0 };
            sorter.add(at, false, 0, b"key").expect("the write succeeds");
        }
        // Cut the key of the second change.
        let length = 2 * (HEAD_BYTES + b"key".len()) - 1;
        sorter.full[0].set_len(length as u64).expect("the file is writable");
        let revisions = sorter.finish().map(|change| change.ok().map(|change| change.at.main));
        assert_eq!(revisions.take(2).collect_vec(), [Some(0), None]);
    }
}
