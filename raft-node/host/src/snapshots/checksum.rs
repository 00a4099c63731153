//! A writer that appends the SHA-256 checksum of everything written through it, as etcd does for snapshots.

use std::io::{self, Write};

use aws_lc_rs::digest::{Context, SHA256, SHA256_OUTPUT_LEN};

/// Size of the checksum at the end of a snapshot.
pub const CHECKSUM_BYTES: usize = SHA256_OUTPUT_LEN;

pub(super) struct ChecksumWriter<W> {
    to: W,
    sum: Context,
}

impl<W: Write> ChecksumWriter<W> {
    pub(super) fn new(to: W) -> Self {
        Self {
            to,
            sum: Context::new(&SHA256),
        }
    }

    /// Appends the checksum and returns the inner writer. Flushes first, so that a streaming client receives the
    /// checksum in a separate message.
    pub(super) fn finish(mut self) -> io::Result<W> {
        self.to.flush()?;
        self.to.write_all(self.sum.finish().as_ref())?;
        self.to.flush()?;
        Ok(self.to)
    }
}

impl<W: Write> Write for ChecksumWriter<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let written = self.to.write(bytes)?;
        self.sum.update(&bytes[..written]);
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.to.flush()
    }
}
