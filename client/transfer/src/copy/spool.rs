//! A queue of the source's changes in a scratch file. It keeps those that the source compacts during a fill.

use std::{
    cell::Cell,
    fs::File,
    io::{self, Write},
    os::unix::fs::FileExt,
};

use bytes::Bytes;
use dipper_client::{follow::MoveChangesResponse, mvccpb::Event};
use prost::Message;

/// The file holds pages of complete revisions, each after its length in 8 bytes. It has no name, so it cannot outlive
/// the process.
pub struct Spool {
    file: File,
    written_bytes: Cell<u64>,
    read_bytes: Cell<u64>,
    /// The revision up to which all changes were pushed.
    complete_revision: Cell<i64>,
}

impl Spool {
    pub fn new() -> io::Result<Self> {
        Ok(Self {
            file: tempfile::tempfile()?,
            written_bytes: Cell::new(0),
            read_bytes: Cell::new(0),
            complete_revision: Cell::new(0),
        })
    }

    /// Appends the next `events`, which are all changes up to `complete_revision`.
    pub fn push(&self, events: Vec<Event>, complete_revision: i64) -> io::Result<()> {
        if !events.is_empty() {
            let page = MoveChangesResponse {
                events,
                complete_revision,
                ..MoveChangesResponse::default()
            };
            let mut record = (page.encoded_len() as u64).to_be_bytes().to_vec();
            page.encode(&mut record)?;
            (&self.file).write_all(&record)?;
            self.written_bytes.set(self.written_bytes.get() + record.len() as u64);
        }
        self.complete_revision.set(complete_revision);
        Ok(())
    }

    /// Removes about `bytes_max` bytes of events. Also returns the revision up to which all changes were removed.
    pub fn pop(&self, bytes_max: usize) -> io::Result<(Vec<Event>, i64)> {
        let end = self.read_bytes.get() + bytes_max as u64;
        let mut events = Vec::new();
        while self.read_bytes.get() < self.written_bytes.get() {
            let mut length = [0; size_of::<u64>()];
            self.read(&mut length)?;
            let mut record = vec![0; u64::from_be_bytes(length) as usize];
            self.read(&mut record)?;
            let page = MoveChangesResponse::decode(Bytes::from(record))?;
            events.extend(page.events);
            if self.read_bytes.get() >= end {
                return Ok((events, page.complete_revision));
            }
        }
        Ok((events, self.complete_revision.get()))
    }

    fn read(&self, buffer: &mut [u8]) -> io::Result<()> {
        self.file.read_exact_at(buffer, self.read_bytes.get())?;
        self.read_bytes.set(self.read_bytes.get() + buffer.len() as u64);
        Ok(())
    }
}
