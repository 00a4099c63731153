//! Loopback ports that stay reserved for one test, so that tests can run in parallel.
//!
//! A reservation is a socket that is bound with `SO_REUSEADDR` and never listens. Linux does not hand such a port to
//! another `bind` of port 0 or to an outgoing connection. A server that sets `SO_REUSEADDR`, as Dipper and etcd do, can
//! still listen on it, also after a restart. While no server listens, connections are refused.

use std::{
    net::{Ipv4Addr, SocketAddrV4},
    os::fd::OwnedFd,
};

use rustix::net::{AddressFamily, SocketFlags, SocketType, bind, getsockname, socket_with, sockopt};

/// A port on 127.0.0.1 that is reserved until the value is dropped.
#[derive(Debug)]
pub struct Port {
    number: u16,
    _socket: OwnedFd,
}

impl Port {
    /// Reserves a port that the kernel chooses.
    pub fn reserve() -> Self {
        let socket = socket_with(AddressFamily::INET, SocketType::STREAM, SocketFlags::CLOEXEC, None).unwrap();
        sockopt::set_socket_reuseaddr(&socket, true).unwrap();
        bind(&socket, &SocketAddrV4::new(Ipv4Addr::LOCALHOST, 0)).expect("a free port on loopback");
        let address = SocketAddrV4::try_from(getsockname(&socket).unwrap()).unwrap();
        Self {
            number: address.port(),
            _socket: socket,
        }
    }

    /// Reserves port `number`. Returns `None` if it is in use or already reserved.
    pub fn try_reserve(number: u16) -> Option<Self> {
        let socket = socket_with(AddressFamily::INET, SocketType::STREAM, SocketFlags::CLOEXEC, None).unwrap();
        // Set `SO_REUSEADDR` only after `bind`. Otherwise `bind` would succeed on a port that another test has
        // reserved.
        bind(&socket, &SocketAddrV4::new(Ipv4Addr::LOCALHOST, number)).ok()?;
        sockopt::set_socket_reuseaddr(&socket, true).unwrap();
        Some(Self {
            number,
            _socket: socket,
        })
    }

    pub fn number(&self) -> u16 {
        self.number
    }

    /// Returns `127.0.0.1:PORT`.
    pub fn address(&self) -> String {
        format!("127.0.0.1:{}", self.number)
    }

    /// Returns `http://127.0.0.1:PORT`.
    pub fn url(&self) -> String {
        format!("http://127.0.0.1:{}", self.number)
    }
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream};

    use super::*;

    #[test]
    fn reserved_port_accepts_a_listener_and_is_not_handed_out_again() {
        let ports: Vec<Port> = (0..200).map(|_| Port::reserve()).collect();
        let address = ("127.0.0.1", ports[0].number());
        assert!(TcpStream::connect(address).is_err());
        for _restart in 0..2 {
            let _listener = TcpListener::bind(address).unwrap();
            TcpStream::connect(address).unwrap();
        }
        // If `ports` were not reserved, about 30 of these 2,000 ports would collide with them.
        for _ in 0..2_000 {
            let other = Port::reserve().number();
            assert!(ports.iter().all(|port| port.number() != other));
        }
    }

    #[test]
    fn try_reserve_fails_if_port_is_already_reserved() {
        let taken = Port::reserve();
        assert!(Port::try_reserve(taken.number()).is_none());
        let chosen = (1024..taken.number()).rev().find_map(Port::try_reserve).unwrap();
        assert!(Port::try_reserve(chosen.number()).is_none());
        let _listener = TcpListener::bind(chosen.address()).unwrap();
        TcpStream::connect(chosen.address()).unwrap();
    }
}
