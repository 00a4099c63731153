//! Lists and closes the TCP connections of this network namespace, through Linux's `sock_diag(7)` interface.
//!
//! The offsets are those of the structures in `linux/netlink.h`, `linux/inet_diag.h` and `linux/tcp.h`.

use std::{
    collections::BTreeSet,
    fs, io,
    net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener, TcpStream},
    os::{
        fd::OwnedFd,
        unix::fs::{FileTypeExt as _, MetadataExt as _},
    },
    time::Duration,
};

use rustix::{
    io::Errno,
    net::{AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType, netlink, recv, send, socket_with},
};

use crate::failure::{Exit, Failure};

const NLMSG_ERROR: u16 = 2;
const NLMSG_DONE: u16 = 3;
const SOCK_DIAG_BY_FAMILY: u16 = 20;
const SOCK_DESTROY: u16 = 21;
const NLM_F_REQUEST: u16 = 0x1;
const NLM_F_ACK: u16 = 0x4;
const NLM_F_DUMP: u16 = 0x300;
const IPPROTO_TCP: u8 = 6;
const INET_DIAG_INFO: u16 = 2;
/// The mask of `TCP_ESTABLISHED` and `TCP_SYN_SENT`. In any other state, one side has already closed the connection.
const OPEN_STATES: u32 = 1 << 1 | 1 << 2;

/// Sizes of `nlmsghdr`, `rtattr`, `inet_diag_sockid` and `inet_diag_msg`.
const HEADER_BYTES: usize = 16;
const ATTRIBUTE_HEADER_BYTES: usize = 4;
const ID_BYTES: usize = 48;
const SOCKET_BYTES: usize = 72;
/// The kernel sends a list in datagrams of at most this size.
const DATAGRAM_BYTES_MAX: usize = 32 << 10;

const ID_DESTINATION_PORT: usize = 2;
const ID_DESTINATION: usize = 20;
const SOCKET_ID: usize = 4;
const SOCKET_INODE: usize = 68;
const TCP_INFO_LAST_DATA_RECV: usize = 52;
const TCP_INFO_BYTES_RECEIVED: usize = 128;

/// Closes the connections of other processes to `address`, and returns their number. Returns `None` instead if any
/// connection has received data from there within `timeout`.
pub fn close_if_silent(address: SocketAddr, timeout: Duration) -> io::Result<Option<u64>> {
    let kernel = SockDiag::open()?;
    let sockets = kernel.connected_to(address)?;
    if sockets
        .iter()
        .any(|socket| socket.quiet_for.is_some_and(|quiet| quiet < timeout))
    {
        return Ok(None);
    }
    let own = own_inodes()?;
    let mut closed = 0;
    for socket in sockets.iter().filter(|socket| !own.contains(&socket.inode)) {
        closed += u64::from(kernel.close(socket)?);
    }
    Ok(Some(closed))
}

/// Closes a connection of this process to itself, to find out now whether a cut would work.
pub fn check_support() -> Result<(), Failure> {
    let closes = || {
        own_inodes()?;
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
        let address = listener.local_addr()?;
        let _connection = TcpStream::connect(address)?;
        let kernel = SockDiag::open()?;
        match kernel.connected_to(address)?.first() {
            Some(socket) if kernel.close(socket)? => Ok(()),
            _ => Err(io::Error::from(Errno::OPNOTSUPP)),
        }
    };
    closes().map_err(|error: io::Error| {
        let advice = match Errno::from_io_error(&error) {
            Some(Errno::PERM | Errno::ACCESS) => "Give it the capability CAP_NET_ADMIN",
            Some(Errno::OPNOTSUPP | Errno::PROTONOSUPPORT | Errno::NOENT | Errno::INVAL) => {
                "It needs a kernel with CONFIG_INET_DIAG_DESTROY and the module tcp_diag"
            }
            _ => "It needs netlink sockets, /proc and a loopback interface",
        };
        Failure::new(
            Exit::Error,
            format!("the guard cannot close connections: {error}. {advice}"),
        )
    })
}

fn own_inodes() -> io::Result<BTreeSet<u64>> {
    let files = fs::read_dir("/proc/self/fd").map_err(|error| io::Error::other(format!("/proc/self/fd: {error}")))?;
    let files = files.filter_map(|entry| fs::metadata(entry.ok()?.path()).ok());
    let sockets = files.filter(|file| file.file_type().is_socket());
    Ok(sockets.map(|socket| socket.ino()).collect())
}

/// A netlink socket. The kernel responds during each call, so none of them blocks.
struct SockDiag(OwnedFd);

struct Socket {
    family: AddressFamily,
    /// Includes a cookie that is unique, so it cannot name a later connection between the same ports.
    id: [u8; ID_BYTES],
    peer: SocketAddr,
    inode: u64,
    /// The time since data last arrived, if any has. A frozen member's kernel still accepts connections.
    quiet_for: Option<Duration>,
}

impl SockDiag {
    fn open() -> io::Result<Self> {
        let protocol = Some(netlink::SOCK_DIAG);
        let socket = socket_with(
            AddressFamily::NETLINK,
            SocketType::DGRAM,
            SocketFlags::CLOEXEC,
            protocol,
        )?;
        Ok(Self(socket))
    }

    /// Returns the open connections to `address`, including those of IPv6 sockets to its IPv4-mapped form.
    fn connected_to(&self, address: SocketAddr) -> io::Result<Vec<Socket>> {
        let mut filter = [0; ID_BYTES];
        filter[ID_DESTINATION_PORT..][..2].copy_from_slice(&address.port().to_be_bytes());
        let mut sockets = Vec::new();
        for family in [AddressFamily::INET, AddressFamily::INET6] {
            for message in self.request(SOCK_DIAG_BY_FAMILY, NLM_F_DUMP, family, &filter)? {
                sockets.push(Socket::parse(family, &message).ok_or_else(malformed)?);
            }
        }
        sockets.retain(|socket| socket.peer.ip() == address.ip() && socket.peer.port() == address.port());
        Ok(sockets)
    }

    /// Aborts a connection, which its owner sees as `ECONNABORTED`. Returns `false` if it was already gone.
    fn close(&self, socket: &Socket) -> io::Result<bool> {
        match self.request(SOCK_DESTROY, NLM_F_ACK, socket.family, &socket.id) {
            Ok(_) => Ok(true),
            Err(error) if matches!(Errno::from_io_error(&error), Some(Errno::NOENT | Errno::STALE)) => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Sends an `inet_diag_req_v2`, and returns the payloads of the response.
    fn request(&self, kind: u16, flags: u16, family: AddressFamily, id: &[u8; ID_BYTES]) -> io::Result<Vec<Vec<u8>>> {
        let extensions = 1 << (INET_DIAG_INFO - 1);
        let options = [family.as_raw() as u8, IPPROTO_TCP, extensions, 0];
        let body = [&options[..], &OPEN_STATES.to_ne_bytes(), id].concat();
        let length = (HEADER_BYTES + body.len()) as u32;
        let sequence_and_sender = [0; 8];
        let request = [
            &length.to_ne_bytes()[..],
            &kind.to_ne_bytes(),
            &(NLM_F_REQUEST | flags).to_ne_bytes(),
            &sequence_and_sender,
            &body,
        ];
        send(&self.0, &request.concat(), SendFlags::empty())?;

        let mut payloads = Vec::new();
        let mut datagram = vec![0; DATAGRAM_BYTES_MAX];
        loop {
            let (received, _) = recv(&self.0, &mut datagram[..], RecvFlags::DONTWAIT)?;
            let mut rest = &datagram[..received];
            while !rest.is_empty() {
                let (kind, payload) = take_message(&mut rest).ok_or_else(malformed)?;
                if matches!(kind, NLMSG_DONE | NLMSG_ERROR) {
                    return match i32::from_ne_bytes(field(payload, 0).ok_or_else(malformed)?) {
                        0 => Ok(payloads),
                        code => Err(io::Error::from_raw_os_error(-code)),
                    };
                }
                payloads.push(payload.to_vec());
            }
        }
    }
}

impl Socket {
    /// Parses an `inet_diag_msg` and its attributes.
    fn parse(family: AddressFamily, message: &[u8]) -> Option<Self> {
        let id: [u8; ID_BYTES] = field(message, SOCKET_ID)?;
        let ip = match family {
            AddressFamily::INET => IpAddr::from(field::<4>(&id, ID_DESTINATION)?),
            _ => IpAddr::from(field::<16>(&id, ID_DESTINATION)?).to_canonical(),
        };
        let mut quiet_for = None;
        let mut attributes = message.get(SOCKET_BYTES..)?;
        while !attributes.is_empty() {
            let (kind, value) = take_attribute(&mut attributes)?;
            if kind == INET_DIAG_INFO && u64::from_ne_bytes(field(value, TCP_INFO_BYTES_RECEIVED)?) > 0 {
                let quiet_ms = u32::from_ne_bytes(field(value, TCP_INFO_LAST_DATA_RECV)?);
                quiet_for = Some(Duration::from_millis(quiet_ms.into()));
            }
        }
        Some(Self {
            family,
            id,
            peer: SocketAddr::new(ip, u16::from_be_bytes(field(&id, ID_DESTINATION_PORT)?)),
            inode: u32::from_ne_bytes(field(message, SOCKET_INODE)?).into(),
            quiet_for,
        })
    }
}

/// Removes the first message from `bytes`, and returns its type and payload.
fn take_message<'a>(bytes: &mut &'a [u8]) -> Option<(u16, &'a [u8])> {
    let length = u32::from_ne_bytes(field(bytes, 0)?);
    let kind = u16::from_ne_bytes(field(bytes, 4)?);
    Some((kind, take(bytes, length as usize)?.get(HEADER_BYTES..)?))
}

/// Removes the first attribute from `bytes`, and returns its type and value.
fn take_attribute<'a>(bytes: &mut &'a [u8]) -> Option<(u16, &'a [u8])> {
    let length = u16::from_ne_bytes(field(bytes, 0)?);
    let kind = u16::from_ne_bytes(field(bytes, 2)?);
    Some((kind, take(bytes, length.into())?.get(ATTRIBUTE_HEADER_BYTES..)?))
}

/// Removes `length` bytes and their padding.
fn take<'a>(bytes: &mut &'a [u8], length: usize) -> Option<&'a [u8]> {
    let taken = bytes.get(..length)?;
    *bytes = bytes.get(length.next_multiple_of(4)..).unwrap_or_default();
    Some(taken)
}

fn field<const BYTES: usize>(bytes: &[u8], offset: usize) -> Option<[u8; BYTES]> {
    bytes.get(offset..)?.first_chunk().copied()
}

fn malformed() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, "the kernel's list of sockets is malformed")
}
