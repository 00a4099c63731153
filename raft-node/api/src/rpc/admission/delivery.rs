//! Measures a client's progress. Writes to its socket cannot: Linux reports a full socket as writable only after a third
//! of its buffer has drained, which can be more than 1 MB.

use std::os::fd::{AsFd as _, AsRawFd as _};

use proto::socket::Socket;

/// Returns the bytes that the client has sent or acknowledged so far.
pub(super) fn delivered_bytes(socket: &Socket) -> usize {
    let mut queued: libc::c_int = 0;
    // SAFETY: The descriptor is open while the stream is borrowed. The call writes one `int`, or nothing if it fails.
    #[allow(unsafe_code, reason = "rustix has no safe wrapper for this request")]
    socket.with_stream(|stream| unsafe { libc::ioctl(stream.as_fd().as_raw_fd(), libc::TIOCOUTQ, &raw mut queued) });
    socket.transferred_bytes().saturating_sub(queued as usize)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;
    use tokio::{
        io::{AsyncReadExt as _, AsyncWriteExt as _},
        net::TcpSocket,
        time::timeout,
    };

    #[tokio::test]
    async fn reading_from_a_full_socket_is_progress_without_another_write() {
        let listener = TcpSocket::new_v4().unwrap();
        listener.set_recv_buffer_size(16 << 10).unwrap();
        listener.bind(([127, 0, 0, 1], 0).into()).unwrap();
        let listener = listener.listen(1).unwrap();
        let sender = TcpSocket::new_v4().unwrap();
        sender.set_send_buffer_size(200 << 10).unwrap();
        let mut socket = Socket::new(sender.connect(listener.local_addr().unwrap()).await.unwrap());
        let (mut reader, _) = listener.accept().await.unwrap();
        let mut bytes = vec![0; 4 << 20];
        assert!(
            timeout(Duration::from_millis(100), socket.write_all(&bytes))
                .await
                .is_err()
        );
        let before = delivered_bytes(&socket);
        reader.read_exact(&mut bytes[..128 << 10]).await.unwrap();
        assert!(delivered_bytes(&socket) >= before + (32 << 10));
    }
}
