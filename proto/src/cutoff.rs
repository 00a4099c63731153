//! Ends a connection from another thread, whichever task or thread is using it.
//!
//! Shutting the socket down would need a second file descriptor for each connection.

use std::{
    io::{self, Read, Write},
    sync::{Arc, Mutex, OnceLock, PoisonError},
    task::{Context, Poll, Waker},
};

/// A switch that makes all further reads and writes of one connection fail.
#[derive(Debug, Default)]
pub struct Cutoff {
    reason: OnceLock<String>,
    /// The task that last waited in each [`Direction`].
    wakers: Mutex<[Option<Waker>; 2]>,
}

#[derive(Clone, Copy)]
pub(crate) enum Direction {
    Read,
    Write,
}

impl Cutoff {
    /// Fails the connection's I/O with `reason`, and wakes the tasks that wait for it.
    pub fn trigger(&self, reason: String) {
        self.reason.get_or_init(|| reason);
        let wakers = std::mem::take(&mut *self.wakers.lock().unwrap_or_else(PoisonError::into_inner));
        wakers.into_iter().flatten().for_each(Waker::wake);
    }

    /// Polls the operation `io`, unless the connection is cut off.
    pub(crate) fn poll<T>(
        &self,
        direction: Direction,
        cx: &mut Context<'_>,
        io: impl FnOnce(&mut Context<'_>) -> Poll<io::Result<T>>,
    ) -> Poll<io::Result<T>> {
        self.check()?;
        let result = io(cx);
        if result.is_pending() {
            self.wakers.lock().unwrap_or_else(PoisonError::into_inner)[direction as usize] = Some(cx.waker().clone());
            // A trigger since the first check has not seen this waker.
            self.check()?;
        }
        result
    }

    fn check(&self) -> io::Result<()> {
        match self.reason.get() {
            Some(reason) => Err(io::Error::new(io::ErrorKind::ConnectionAborted, reason.clone())),
            None => Ok(()),
        }
    }
}

/// A blocking socket that obeys its [`Cutoff`], if it has one. A call that is already blocked lasts until its timeout.
pub(crate) struct Blocking {
    pub socket: std::net::TcpStream,
    pub cutoff: Option<Arc<Cutoff>>,
}

impl Blocking {
    fn check(&self) -> io::Result<()> {
        self.cutoff.as_deref().map_or(Ok(()), Cutoff::check)
    }
}

impl Read for Blocking {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let bytes = self.socket.read(buffer)?;
        self.check().map(|()| bytes)
    }
}

impl Write for Blocking {
    fn write(&mut self, buffer: &[u8]) -> io::Result<usize> {
        self.check()?;
        self.socket.write(buffer)
    }

    fn write_vectored(&mut self, buffers: &[io::IoSlice<'_>]) -> io::Result<usize> {
        self.check()?;
        self.socket.write_vectored(buffers)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.socket.flush()
    }
}
