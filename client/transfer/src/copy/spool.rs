//! Queues of a cluster's changes in a scratch file. They keep those that it compacts during a fill or a restore.

use std::{
    cell::Cell,
    fs::File,
    io::{self, Write},
    os::unix::fs::FileExt,
};

use bytes::Bytes;
use dipper_client::{follow::MoveChangesResponse, mvccpb::Event};
use prost::Message;

/// A queue of the events of complete revisions.
pub struct Spool {
    pages: PageQueue,
    /// The revision up to which all changes were pushed.
    complete_revision: Cell<i64>,
}

impl Spool {
    pub fn new() -> io::Result<Self> {
        Ok(Self {
            pages: PageQueue::new()?,
            complete_revision: Cell::new(0),
        })
    }

    /// Appends the next `events`, which are all changes up to `complete_revision`.
    pub fn push(&self, events: Vec<Event>, complete_revision: i64) -> io::Result<()> {
        if !events.is_empty() {
            self.pages.push(&MoveChangesResponse {
                events,
                complete_revision,
                ..MoveChangesResponse::default()
            })?;
        }
        self.complete_revision.set(complete_revision);
        Ok(())
    }

    /// Removes about `bytes_max` bytes of events. Also returns the revision up to which all changes were removed.
    pub fn pop(&self, bytes_max: usize) -> io::Result<(Vec<Event>, i64)> {
        let pages = self.pages.pop(bytes_max)?;
        let last = pages.last().filter(|_| !self.pages.is_empty());
        let complete_revision = last.map_or(self.complete_revision.get(), |page| page.complete_revision);
        Ok((
            pages.into_iter().flat_map(|page| page.events).collect(),
            complete_revision,
        ))
    }
}

/// A queue of pages. The file holds each after its length in 8 bytes. It has no name, so it cannot outlive the process.
pub struct PageQueue {
    file: File,
    written_bytes: Cell<u64>,
    read_bytes: Cell<u64>,
}

impl PageQueue {
    pub fn new() -> io::Result<Self> {
        Ok(Self {
            file: tempfile::tempfile()?,
            written_bytes: Cell::new(0),
            read_bytes: Cell::new(0),
        })
    }

    pub fn push(&self, page: &MoveChangesResponse) -> io::Result<()> {
        let mut record = (page.encoded_len() as u64).to_be_bytes().to_vec();
        page.encode(&mut record)?;
        (&self.file).write_all(&record)?;
        self.written_bytes.set(self.written_bytes.get() + record.len() as u64);
        Ok(())
    }

    /// Removes pages until they have `bytes_max` bytes, or none is left.
    pub fn pop(&self, bytes_max: usize) -> io::Result<Vec<MoveChangesResponse>> {
        let end = self.read_bytes.get() + bytes_max as u64;
        let mut pages = Vec::new();
        while !self.is_empty() && self.read_bytes.get() < end {
            let mut length = [0; size_of::<u64>()];
            self.read(&mut length)?;
            let mut record = vec![0; u64::from_be_bytes(length) as usize];
            self.read(&mut record)?;
            pages.push(MoveChangesResponse::decode(Bytes::from(record))?);
        }
        Ok(pages)
    }

    fn is_empty(&self) -> bool {
        self.read_bytes.get() == self.written_bytes.get()
    }

    fn read(&self, buffer: &mut [u8]) -> io::Result<()> {
        self.file.read_exact_at(buffer, self.read_bytes.get())?;
        self.read_bytes.set(self.read_bytes.get() + buffer.len() as u64);
        Ok(())
    }
}
