//! Splits a byte stream into chunks and sends them over a channel.

use std::{
    io::{self, Write},
    mem,
};

use bytes::Bytes;
use tokio::{runtime::Handle, sync::mpsc::Sender, time::timeout};

use crate::limits;

/// The writing end of the channel. A flush ends the current chunk.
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

    /// Sends a chunk. Fails with a timeout if the client stalls, because a running backup prevents the state machine's
    /// obsolete files from being deleted.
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
