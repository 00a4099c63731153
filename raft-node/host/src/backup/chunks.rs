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
    piece: Vec<u8>,
}

impl ChunkWriter {
    pub(super) fn new(runtime: Handle, to: Sender<io::Result<Bytes>>) -> Self {
        Self {
            runtime,
            to,
            piece: Vec::with_capacity(limits::BACKUP_CHUNK_BYTES),
        }
    }

    /// Sends a chunk. Times out on a stalled client, because a running backup keeps the state's files from being
    /// deleted.
    pub(super) fn send(&self, piece: io::Result<Bytes>) -> io::Result<()> {
        let sent = self
            .runtime
            .block_on(async { timeout(limits::BACKUP_TAKEN_WITHIN, self.to.send(piece)).await });
        match sent {
            Ok(Ok(())) => Ok(()),
            Ok(Err(_)) => Err(io::ErrorKind::BrokenPipe.into()),
            Err(_) => Err(io::ErrorKind::TimedOut.into()),
        }
    }
}

impl Write for ChunkWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let room = limits::BACKUP_CHUNK_BYTES - self.piece.len();
        let taken = bytes.len().min(room);
        self.piece.extend_from_slice(&bytes[..taken]);
        if taken == room {
            self.flush()?;
        }
        Ok(taken)
    }

    fn flush(&mut self) -> io::Result<()> {
        if self.piece.is_empty() {
            return Ok(());
        }
        let next = Vec::with_capacity(limits::BACKUP_CHUNK_BYTES);
        let piece = mem::replace(&mut self.piece, next);
        self.send(Ok(piece.into()))
    }
}
