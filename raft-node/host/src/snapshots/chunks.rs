//! Splits a byte stream into chunks and sends them over a channel.

use std::{
    io::{self, Write},
    mem,
};

use bytes::Bytes;
use tokio::{runtime::Handle, sync::mpsc::Sender, time::timeout};

use crate::limits;

/// A writer that sends its bytes over a channel in chunks. `flush` sends the current chunk even if it is not full.
pub(super) struct ChunkWriter {
    runtime: Handle,
    to: Sender<io::Result<Bytes>>,
    chunk: Vec<u8>,
}

impl ChunkWriter {
    pub(super) fn new(runtime: Handle, to: Sender<io::Result<Bytes>>) -> Self {
        Self {
            runtime,
            to,
            chunk: Vec::with_capacity(limits::BACKUP_CHUNK_BYTES),
        }
    }

    /// Sends a chunk, and fails with a timeout if the client stops reading. The wait is bounded because the state
    /// machine cannot delete its obsolete files while a backup is running.
    pub(super) fn send(&self, chunk: io::Result<Bytes>) -> io::Result<()> {
        let sent = self
            .runtime
            .block_on(async { timeout(limits::BACKUP_TAKEN_WITHIN, self.to.send(chunk)).await });
        match sent {
            Ok(Ok(())) => Ok(()),
            Ok(Err(_)) => Err(io::ErrorKind::BrokenPipe.into()),
            Err(_) => Err(io::ErrorKind::TimedOut.into()),
        }
    }
}

impl Write for ChunkWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let room = limits::BACKUP_CHUNK_BYTES - self.chunk.len();
        let taken = bytes.len().min(room);
        self.chunk.extend_from_slice(&bytes[..taken]);
        if taken == room {
            self.flush()?;
        }
        Ok(taken)
    }

    fn flush(&mut self) -> io::Result<()> {
        if self.chunk.is_empty() {
            return Ok(());
        }
        let next = Vec::with_capacity(limits::BACKUP_CHUNK_BYTES);
        let chunk = mem::replace(&mut self.chunk, next);
        self.send(Ok(chunk.into()))
    }
}
