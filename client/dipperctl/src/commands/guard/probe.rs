//! Requests `/livez` on a member's client port, over HTTP/1.1.
//!
//! Any byte in response proves that the member runs, so the response is not parsed. The request needs no login and no
//! quorum. gRPC would not do, because a member that sends its clients away delays their HTTP/2 handshakes, and etcd
//! limits pings.

use std::{
    io::{self, ErrorKind},
    time::Duration,
};

use tokio::{
    io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _},
    net::TcpStream,
    time::timeout,
};
use tokio_rustls::TlsConnector;

use super::targets::Target;

/// The excluded read could wait for a busy disk.
const PATH: &str = "/livez?exclude=serializable_read";
/// A response has about 150 bytes.
const RESPONSE_BYTES_MAX: usize = 4096;

pub trait Stream: AsyncRead + AsyncWrite + Unpin {}

impl<S: AsyncRead + AsyncWrite + Unpin> Stream for S {}

pub type Connection = Box<dyn Stream>;

#[derive(Debug)]
pub enum Outcome {
    Responded,
    /// The member has closed the connection of the earlier probes.
    Closed,
    /// A new connection failed for another reason than silence.
    Failed(io::Error),
    Silent,
}

/// Sends a probe on `connection`, or else on a new one. Also returns the connection, if it can be used again.
pub async fn send(
    target: &Target,
    connection: Option<Connection>,
    time_limit: Duration,
) -> (Outcome, Option<Connection>) {
    let probe = async {
        match connection {
            Some(connection) => request(target, connection).await.map_err(|_| Outcome::Closed),
            None => connect_and_request(target).await.map_err(|error| match error.kind() {
                ErrorKind::TimedOut | ErrorKind::HostUnreachable | ErrorKind::NetworkUnreachable => Outcome::Silent,
                _ => Outcome::Failed(error),
            }),
        }
    };
    match timeout(time_limit, probe).await {
        Ok(Ok(connection)) => (Outcome::Responded, connection),
        Ok(Err(outcome)) => (outcome, None),
        Err(_) => (Outcome::Silent, None),
    }
}

async fn connect_and_request(target: &Target) -> io::Result<Option<Connection>> {
    let stream = TcpStream::connect(target.address).await?;
    stream.set_nodelay(true)?;
    let Some((config, name)) = target.tls.clone() else {
        return request(target, Box::new(stream)).await;
    };
    let stream = TlsConnector::from(config).connect(name, stream).await?;
    // The handshake is a response too. A port that serves only gRPC, as with `--listen-client-http-urls`, sends no other.
    Ok(request(target, Box::new(stream)).await.unwrap_or_default())
}

async fn request(target: &Target, mut connection: Connection) -> io::Result<Option<Connection>> {
    let request = format!("GET {PATH} HTTP/1.1\r\nHost: {}\r\n\r\n", target.authority);
    connection.write_all(request.as_bytes()).await?;
    connection.flush().await?;
    let mut response = Vec::with_capacity(RESPONSE_BYTES_MAX);
    if connection.read_buf(&mut response).await? == 0 {
        return Err(io::Error::other("the connection was closed without a response"));
    }
    // Other bytes are an HTTP/2 frame, or the rest of an earlier response.
    let response = String::from_utf8_lossy(&response).to_ascii_lowercase();
    let stays_open = response.starts_with("http/1.1 ") && !response.contains("\r\nconnection: close");
    Ok(stays_open.then_some(connection))
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpListener;

    use super::{super::detector::Owner, *};

    #[tokio::test]
    async fn any_byte_is_a_response() {
        const SETTINGS_FRAME: &str = "\0\0\0\x04\0\0\0\0\0";
        // The server's bytes, whether they are a response, and whether the connection is used again.
        let cases = [
            ("HTTP/1.1 200 OK\r\nContent-Length: 3\r\n\r\nok\n", true, true),
            ("HTTP/1.1 404 Not Found\r\nConnection: close\r\n\r\n", true, false),
            (SETTINGS_FRAME, true, false),
            ("", false, false),
        ];
        for (bytes, is_response, is_kept) in cases {
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let target = Target {
                address: listener.local_addr().unwrap(),
                owner: Owner { id: 1, is_voter: true },
                name: "m1".to_owned(),
                authority: "m1:2379".parse().unwrap(),
                tls: None,
            };
            let server = async {
                let (mut stream, _) = listener.accept().await.unwrap();
                stream.write_all(bytes.as_bytes()).await.unwrap();
                stream.shutdown().await.unwrap();
                stream
            };
            let ((outcome, connection), _open) = tokio::join!(send(&target, None, Duration::from_mins(1)), server);
            assert_eq!(matches!(outcome, Outcome::Responded), is_response, "{bytes:?}");
            assert_eq!(connection.is_some(), is_kept, "{bytes:?}");
        }
    }
}
