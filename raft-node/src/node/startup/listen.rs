//! Binds a member's listeners. Startup binds them first, so that a port conflict is reported before anything on disk is
//! changed.

use std::{
    fs, io,
    net::{SocketAddr, TcpListener},
    os::unix::{
        fs::FileTypeExt as _,
        net::{UnixListener, UnixStream},
    },
    path::Path,
    sync::Arc,
};

use api::tls::{Acceptor, Listener, Tls};
use host::{ListenSocket, ListenUrl, StartError};
use rustix::{
    fd::OwnedFd,
    net::{self, AddressFamily, SocketFlags, SocketType, sockopt},
};

use crate::config::Ports;

/// The listen backlog. The kernel has its own limit, usually 4096.
const BACKLOG: i32 = 1024;

/// The listeners that are open before the member starts.
pub struct Listeners {
    pub peer: Vec<Listener>,
    pub pages: Vec<Listener>,
}

/// Binds every URL of a flag, and accepts connections.
pub fn bind(
    flag: &'static str,
    urls: &[ListenUrl],
    tls: Option<&Arc<Tls>>,
    ports: Ports,
) -> Result<Vec<Listener>, StartError> {
    reserve(flag, urls, tls, ports)?.listen()
}

/// Bound ports that still refuse connections.
pub struct Reserved {
    flag: &'static str,
    listeners: Vec<(ListenUrl, Listener)>,
}

impl Reserved {
    /// Starts to accept connections, and returns new handles to the ports.
    pub fn listen(&self) -> Result<Vec<Listener>, StartError> {
        let listen = |(bound, listener): &(ListenUrl, Listener)| {
            sockopt::set_socket_reuseaddr(&listener.socket, true)
                .and_then(|()| net::listen(&listener.socket, BACKLOG))
                .map_err(io::Error::from)
                .and_then(|()| listener.try_clone())
                .map_err(|error| StartError::cannot_listen(self.flag, bound.url.as_str(), &error))
        };
        self.listeners.iter().map(listen).collect()
    }
}

/// Binds every URL of a flag. An address listed with both `http://` and `https://` gets a single listener that serves
/// both schemes.
pub fn reserve(
    flag: &'static str,
    urls: &[ListenUrl],
    tls: Option<&Arc<Tls>>,
    ports: Ports,
) -> Result<Reserved, StartError> {
    let mut bound: Vec<(ListenUrl, Listener)> = Vec::new();
    for listen in urls {
        let other = bound.iter_mut().find(|(known, _)| is_same_port(known, listen));
        let is_plain_too = other.is_some();
        let acceptor = match tls.filter(|_| listen.url.is_tls() || is_plain_too) {
            Some(tls) => Acceptor::new(Arc::clone(tls), is_plain_too),
            None => Acceptor::default(),
        };
        if let Some((_, listener)) = other {
            listener.acceptor = acceptor;
            continue;
        }
        let listener = socket(listen.addr, ports).map(TcpListener::from);
        let listener = listener.map_err(|error| StartError::cannot_listen(flag, listen.url.as_str(), &error))?;
        bound.push((
            listen.clone(),
            Listener {
                socket: listener,
                acceptor,
            },
        ));
    }
    Ok(Reserved { flag, listeners: bound })
}

/// Binds the Unix sockets for clients, replacing stale socket files. A path listed with both `unix:` and `unixs:` gets
/// one listener for both.
pub fn sockets(sockets: &[ListenSocket], tls: Option<&Arc<Tls>>) -> Result<Vec<Listener<UnixListener>>, StartError> {
    let mut bound: Vec<(&ListenSocket, Listener<UnixListener>)> = Vec::new();
    for socket in sockets {
        let is_same = |(known, _): &&mut (&ListenSocket, Listener<_>)| {
            known.path == socket.path && known.url.is_tls() != socket.url.is_tls()
        };
        let other = bound.iter_mut().find(is_same);
        let is_plain_too = other.is_some();
        let acceptor = match tls.filter(|_| socket.url.is_tls() || is_plain_too) {
            Some(tls) => Acceptor::new(Arc::clone(tls), is_plain_too),
            None => Acceptor::default(),
        };
        if let Some((_, listener)) = other {
            listener.acceptor = acceptor;
            continue;
        }
        let path = &socket.path;
        if is_stale_socket(path) {
            // If the removal fails, `bind` reports the error.
            drop(fs::remove_file(path));
        }
        let listener = UnixListener::bind(path)
            .map_err(|error| StartError::cannot_listen("listen-client-urls", socket.url.as_str(), &error))?;
        bound.push((
            socket,
            Listener {
                socket: listener,
                acceptor,
            },
        ));
    }
    Ok(bound.into_iter().map(|(_, listener)| listener).collect())
}

/// Returns whether `path` is a socket without a listener. The file type is checked because connecting to a regular file
/// also fails with "connection refused".
fn is_stale_socket(path: &Path) -> bool {
    fs::metadata(path).is_ok_and(|metadata| metadata.file_type().is_socket())
        && UnixStream::connect(path).is_err_and(|error| error.kind() == io::ErrorKind::ConnectionRefused)
}

/// Returns whether another process uses the port of `listen`.
pub fn is_taken(listen: &ListenUrl) -> bool {
    socket(listen.addr, Ports::Own).is_err_and(|error| error.kind() == io::ErrorKind::AddrInUse)
}

/// Returns whether this process lacks the capability to bind the port of `listen`.
pub fn is_privileged(listen: &ListenUrl) -> bool {
    socket(listen.addr, Ports::Own).is_err_and(|error| error.kind() == io::ErrorKind::PermissionDenied)
}

fn is_same_port(known: &ListenUrl, listen: &ListenUrl) -> bool {
    listen.addr.port() != 0 && known.addr == listen.addr && known.url.is_tls() != listen.url.is_tls()
}

/// Returns a socket bound to `address`, which other programs cannot bind. It must not listen yet, however briefly: a
/// client whose connection is accepted and then reset cannot tell that its write was not executed.
///
/// Linux lets any socket with `SO_REUSEADDR` join a port if all sockets on it were bound with that option and none has
/// listened. The option is therefore set only if it is needed, for the `TIME_WAIT` connections of an earlier listener.
fn socket(address: SocketAddr, ports: Ports) -> io::Result<OwnedFd> {
    let family = match address {
        SocketAddr::V4(_) => AddressFamily::INET,
        SocketAddr::V6(_) => AddressFamily::INET6,
    };
    let socket = net::socket_with(family, SocketType::STREAM, SocketFlags::CLOEXEC, None)?;
    if ports == Ports::Shared {
        sockopt::set_socket_reuseport(&socket, true)?;
    }
    if net::bind(&socket, &address).is_err() {
        sockopt::set_socket_reuseaddr(&socket, true)?;
        net::bind(&socket, &address)?;
        sockopt::set_socket_reuseaddr(&socket, false)?;
    }
    Ok(socket)
}

#[cfg(test)]
mod tests {
    use std::net::TcpStream;

    use super::*;

    fn listen_on(path: &Path) -> Result<Vec<Listener<UnixListener>>, StartError> {
        let (urls, _) = host::addresses::url::split_sockets(&format!("unix://{}", path.display()), true);
        sockets(&urls, None)
    }

    fn reserve_url(url: &str) -> Result<Reserved, StartError> {
        reserve(
            "test",
            &host::addresses::url::parse_listen(url, "test").unwrap(),
            None,
            Ports::Own,
        )
    }

    #[test]
    fn reserved_port_refuses_other_programs_at_the_first_start_and_after_a_restart() {
        let first = reserve_url("http://127.0.0.1:0").unwrap();
        let address = first.listeners[0].1.socket.local_addr().unwrap();
        let url = format!("http://{address}");
        assert!(reserve_url(&url).is_err());
        assert!(TcpListener::bind(address).is_err());

        // The side that closes first keeps the port in use.
        let listeners = first.listen().unwrap();
        drop(first);
        let _client = TcpStream::connect(address).unwrap();
        drop(listeners[0].socket.accept().unwrap());
        drop(listeners);

        let second = reserve_url(&url).unwrap();
        assert!(reserve_url(&url).is_err());
        assert!(TcpListener::bind(address).is_err());
        let _listeners = second.listen().unwrap();
        TcpStream::connect(address).unwrap();
    }

    #[test]
    fn port_refuses_connections_while_it_is_being_reserved() {
        let port = testkit::ports::Port::reserve();
        std::thread::scope(|scope| {
            let restarts = scope.spawn(|| (0..50_000).for_each(|_| drop(reserve_url(&port.url()).unwrap())));
            while !restarts.is_finished() {
                let refusal = TcpStream::connect(port.address()).unwrap_err();
                assert_eq!(refusal.kind(), io::ErrorKind::ConnectionRefused);
            }
        });
    }

    #[test]
    fn regular_file_at_socket_path_is_kept() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("file");
        fs::write(&path, "data").unwrap();
        let cause = listen_on(&path).err().map(|error| error.cause());
        assert_eq!(cause, Some(host::Cause::Listen));
        assert_eq!(fs::read_to_string(&path).unwrap(), "data");
    }

    #[test]
    fn stale_socket_is_replaced_but_live_socket_is_not() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("socket");
        // Bound but never listening, so connections are refused as they are after a crash.
        let stale = net::socket_with(AddressFamily::UNIX, SocketType::STREAM, SocketFlags::CLOEXEC, None).unwrap();
        net::bind(&stale, &net::SocketAddrUnix::new(&path).unwrap()).unwrap();

        let _live = listen_on(&path).unwrap();
        assert!(listen_on(&path).is_err());
        UnixStream::connect(&path).unwrap();
    }
}
