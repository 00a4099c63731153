//! Ends a snapshot transfer from outside its thread.

use std::{
    net::{Shutdown, TcpStream as StdTcpStream},
    sync::Arc,
};

/// A second handle to a transfer's socket, for ending the transfer from another thread.
#[derive(Clone)]
pub(super) struct ShutdownHandle(Arc<StdTcpStream>);

impl ShutdownHandle {
    pub fn new(handle: StdTcpStream) -> ShutdownHandle {
        ShutdownHandle(Arc::new(handle))
    }

    /// Shuts down the socket, so that the transfer thread's reads and writes fail.
    pub fn shut_down(&self) {
        // Fails only if the peer has already closed the connection.
        let _closed = self.0.shutdown(Shutdown::Both);
    }
}

/// Shuts down the socket when the task that owns the transfer ends or is aborted.
pub(super) struct ShutdownOnDrop(pub ShutdownHandle);

impl Drop for ShutdownOnDrop {
    fn drop(&mut self) {
        self.0.shut_down();
    }
}
