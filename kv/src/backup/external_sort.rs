//! External merge sort of the live keys by modification revision. Values are not written to the temporary files,
//! because that would take as much disk space as the whole store.

use std::{
    cmp::Reverse,
    collections::BinaryHeap,
    fs::File,
    io::{self, BufReader, BufWriter, Read, Seek, Write},
    path::{Path, PathBuf},
    vec,
};

use bytes::{Buf, Bytes};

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
    pub fn finish(mut self) -> io::Result<Sorted> {
        self.sort();
        let mut runs = vec![Run::InMemory {
            bytes: self.run.into(),
            starts: self.starts.into_iter(),
        }];
        let files = self.full.into_iter();
        runs.extend(files.map(|file| Run::OnDisk(BufReader::with_capacity(READ_BYTES, file))));
        let mut next = BinaryHeap::with_capacity(runs.len());
        for (number, run) in runs.iter_mut().enumerate() {
            next.extend(run.next()?.map(|change| Reverse(Next(number, change))));
        }
        Ok(Sorted { runs, next })
    }
}

fn key_bytes(change: &[u8]) -> usize {
    (&change[HEAD_BYTES - 4..HEAD_BYTES]).get_u32() as usize
}

enum Run {
    InMemory { bytes: Bytes, starts: vec::IntoIter<u32> },
    OnDisk(BufReader<File>),
}

impl Run {
    fn next(&mut self) -> io::Result<Option<Change>> {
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

/// The index of a sorted run, and the next change that the run yields.
struct Next(usize, Change);

impl PartialEq for Next {
    fn eq(&self, other: &Self) -> bool {
        self.1.at == other.1.at
    }
}

impl Eq for Next {}

impl PartialOrd for Next {
    fn partial_cmp(&self, other: &Self) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for Next {
    fn cmp(&self, other: &Self) -> std::cmp::Ordering {
        self.1.at.cmp(&other.1.at)
    }
}

/// Changes in the order of revisions.
pub struct Sorted {
    runs: Vec<Run>,
    next: BinaryHeap<Reverse<Next>>,
}

impl Sorted {
    pub fn next(&mut self) -> io::Result<Option<Change>> {
        let Some(Reverse(Next(number, change))) = self.next.pop() else {
            return Ok(None);
        };
        let next = self.runs[number].next()?;
        self.next.extend(next.map(|change| Reverse(Next(number, change))));
        Ok(Some(change))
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
            let mut sorted = sorter.finish().expect("the runs can be read");
            for number in 0..count {
                assert_eq!(sorted.next().expect("the runs can be read"), Some(change(number)));
            }
            assert_eq!(sorted.next().expect("the runs can be read"), None);
        }
    }
}
