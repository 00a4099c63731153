//! DNS lookups that the system resolver does not offer: the SRV records of a name, and all names of an address.
//!
//! Queries go to the name servers of `/etc/resolv.conf` in order, over UDP, and over TCP if the response is truncated.
//! Earlier queries stay pending while later ones are sent, so a slow response is still accepted.
//!
//! Nothing is cached, because lookups are rare. SRV records are looked up only at a first start with `--discovery-srv`
//! (`config::discovery`). The names of an address are looked up only when a member connects with a certificate that has
//! a host name (`tls::address`). Ordinary host name lookups use the system resolver.
//!
//! `hickory-resolver` 0.26 is not used because it cannot stagger queries: it sends them in batches that share one
//! deadline. If it queries one server at a time, an unresponsive first server delays the next. If it queries all
//! servers together, an empty response or a refusal from a fallback server ends the lookup before a slower first server
//! responds.

use std::{
    collections::VecDeque,
    fs,
    io::{self, Read as _, Write as _},
    net::{IpAddr, Ipv4Addr, SocketAddr, TcpStream, UdpSocket},
    time::{Duration, Instant},
};

use simple_dns::{CLASS, Name, Packet, PacketFlag, Question, RCODE, TYPE, rdata::RData};

/// Timeout of a whole lookup. A fallback to TCP gets a separate timeout of the same length. The value matches the time
/// that glibc's resolver waits for one server (2 x 5 s).
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(10);
/// Number of queries sent to each server. More than one is needed because a UDP datagram may be lost.
const ATTEMPTS: u32 = 2;
/// Delay before a server is queried again.
const RESEND_AFTER: Duration = Duration::from_secs(2);
/// Delay between the queries to successive servers. It is short enough to reach all servers within [`RESEND_AFTER`].
const NEXT_SERVER_AFTER: Duration = Duration::from_millis(500);
/// Time spent waiting on one pending query before the next one is checked.
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// Maximum number of name servers, as in other resolvers.
const SERVERS_MAX: usize = 3;
const PORT: u16 = 53;

/// The host and port of an SRV record.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Srv {
    /// Host name without the trailing dot.
    pub target: String,
    pub port: u16,
}

/// The name servers to query, in order.
#[derive(Clone, Debug)]
pub struct NameServers(pub Vec<SocketAddr>);

impl NameServers {
    /// Returns the name servers of `/etc/resolv.conf`.
    pub fn of_system() -> Self {
        Self::listed(&fs::read_to_string("/etc/resolv.conf").unwrap_or_default())
    }

    fn listed(text: &str) -> Self {
        let listed = text.lines().filter_map(|line| {
            let mut words = line.split_whitespace();
            let address: IpAddr = words
                .next()
                .filter(|word| *word == "nameserver")
                .and(words.next())?
                .parse()
                .ok()?;
            Some(SocketAddr::new(address, PORT))
        });
        let mut servers: Vec<SocketAddr> = listed.take(SERVERS_MAX).collect();
        if servers.is_empty() {
            servers.push(SocketAddr::new(Ipv4Addr::LOCALHOST.into(), PORT));
        }
        Self(servers)
    }

    /// Returns the SRV records of `name`, or an empty list if there are none. Blocks for up to [`LOOKUP_TIMEOUT`].
    pub fn srv(&self, name: &str) -> io::Result<Vec<Srv>> {
        let read = |record: &RData<'_>| match record {
            RData::SRV(srv) => Some(Srv {
                target: without_dot(&srv.target),
                port: srv.port,
            }),
            _ => None,
        };
        self.lookup(name, TYPE::SRV, read)
    }

    /// Returns the PTR names of `address`, or an empty list if there are none. Blocks for up to [`LOOKUP_TIMEOUT`].
    pub fn names(&self, address: IpAddr) -> io::Result<Vec<String>> {
        let read = |record: &RData<'_>| match record {
            RData::PTR(name) => Some(without_dot(&name.0)),
            _ => None,
        };
        self.lookup(&reversed(address), TYPE::PTR, read)
    }

    fn lookup<T>(&self, name: &str, kind: TYPE, read: impl Fn(&RData<'_>) -> Option<T>) -> io::Result<Vec<T>> {
        let began = Instant::now();
        let mut unsent = self.schedule();
        let mut pending: VecDeque<(usize, Query)> = VecDeque::new();
        let mut outcome = Err(io::Error::other("no name server is configured"));
        let failure = |server: usize, error: io::Error| {
            io::Error::new(error.kind(), format!("name server {}: {error}", self.0[server]))
        };
        while began.elapsed() < LOOKUP_TIMEOUT {
            if let Some(&(due, server)) = unsent.front()
                && (pending.is_empty() || began.elapsed() >= due)
            {
                unsent.pop_front();
                match Query::send(self.0[server], name, kind) {
                    Ok(query) => pending.push_back((server, query)),
                    Err(error) => outcome = outcome.or(Err(failure(server, error))),
                }
                continue;
            }
            let Some((server, query)) = pending.pop_front() else {
                return outcome;
            };
            match query.poll(&read) {
                Ok(None) => pending.push_back((server, query)),
                Ok(Some(records)) if !records.is_empty() => return Ok(records),
                // A fallback server may not know a private zone, so its "no records" response must not end the lookup
                // while an earlier server may still respond.
                Ok(Some(none)) => {
                    outcome = Ok(none);
                    pending.retain(|(other, _)| *other < server);
                    unsent.retain(|(_, other)| *other < server);
                }
                Err(error) => outcome = outcome.or(Err(failure(server, error))),
            }
        }
        match pending.iter().map(|(server, _)| *server).min() {
            Some(server) => outcome.or(Err(failure(server, io::ErrorKind::TimedOut.into()))),
            None => outcome,
        }
    }

    /// Returns the planned queries, each as a delay from the start of the lookup and the index of a server.
    fn schedule(&self) -> VecDeque<(Duration, usize)> {
        let round = |attempt: u32| {
            (0..self.0.len()).map(move |server| (RESEND_AFTER * attempt + NEXT_SERVER_AFTER * server as u32, server))
        };
        (0..ATTEMPTS).flat_map(round).collect()
    }
}

/// Returns all host names of `address` from `/etc/hosts`, or from DNS if that file lists none. The system resolver is
/// not used because it returns only one name.
pub fn names_of(address: IpAddr) -> io::Result<Vec<String>> {
    let hosts = fs::read_to_string("/etc/hosts").unwrap_or_default();
    match names_in(&hosts, address) {
        names if names.is_empty() => NameServers::of_system().names(address),
        names => Ok(names),
    }
}

fn names_in(hosts: &str, address: IpAddr) -> Vec<String> {
    let lines = hosts.lines().map(|line| line.split('#').next().unwrap_or_default());
    let names = lines.flat_map(|line| {
        let mut words = line.split_whitespace();
        let is_it = words.next().and_then(|word| word.parse().ok()) == Some(address);
        words.filter(move |_| is_it).map(str::to_owned)
    });
    names.collect()
}

fn without_dot(name: &Name<'_>) -> String {
    name.to_string().trim_end_matches('.').to_owned()
}

/// Returns the name for a reverse lookup of an address.
fn reversed(address: IpAddr) -> String {
    match address {
        IpAddr::V4(address) => {
            let [a, b, c, d] = address.octets();
            format!("{d}.{c}.{b}.{a}.in-addr.arpa")
        }
        IpAddr::V6(address) => {
            let digits = format!("{:032x}", address.to_bits());
            let digits: String = digits.chars().rev().flat_map(|digit| [digit, '.']).collect();
            digits + "ip6.arpa"
        }
    }
}

/// A query that was sent over UDP.
struct Query {
    server: SocketAddr,
    socket: UdpSocket,
    id: u16,
    question: Vec<u8>,
}

impl Query {
    fn send(server: SocketAddr, name: &str, kind: TYPE) -> io::Result<Self> {
        let mut id = [0; 2];
        getrandom::fill(&mut id).expect("the OS provides random bytes");
        let id = u16::from_ne_bytes(id);
        let question = question(id, name, kind).map_err(io::Error::other)?;
        let any: IpAddr = if server.is_ipv4() {
            [0; 4].into()
        } else {
            [0; 16].into()
        };
        let socket = UdpSocket::bind((any, 0))?;
        // A connected socket ignores datagrams from other addresses.
        socket.connect(server)?;
        socket.set_read_timeout(Some(POLL_INTERVAL))?;
        socket.send(&question)?;
        Ok(Self {
            server,
            socket,
            id,
            question,
        })
    }

    /// Returns the records, or `None` if no response arrives within [`POLL_INTERVAL`].
    fn poll<T>(&self, wanted: &impl Fn(&RData<'_>) -> Option<T>) -> io::Result<Option<Vec<T>>> {
        let mut answer = [0; 4096];
        let length = match self.socket.recv(&mut answer) {
            Err(error) if matches!(error.kind(), io::ErrorKind::WouldBlock | io::ErrorKind::Interrupted) => {
                return Ok(None);
            }
            received => received?,
        };
        if let Answer::Complete(records) = read(&answer[..length], self.id, wanted)? {
            return Ok(Some(records));
        }
        match read(
            &query_over_tcp(self.server, &self.question, LOOKUP_TIMEOUT)?,
            self.id,
            wanted,
        )? {
            Answer::Complete(records) => Ok(Some(records)),
            Answer::Truncated => Err(io::Error::other("its response is truncated over TCP too")),
        }
    }
}

fn question(id: u16, name: &str, kind: TYPE) -> Result<Vec<u8>, simple_dns::SimpleDnsError> {
    let mut packet = Packet::new_query(id);
    packet.set_flags(PacketFlag::RECURSION_DESIRED);
    packet
        .questions
        .push(Question::new(Name::new(name)?, kind.into(), CLASS::IN.into(), false));
    packet.build_bytes_vec()
}

/// Sends a query over TCP, where messages are length-prefixed, and returns the response.
fn query_over_tcp(server: SocketAddr, question: &[u8], within: Duration) -> io::Result<Vec<u8>> {
    let ends = Instant::now() + within;
    let mut stream = TcpStream::connect_timeout(&server, within)?;
    stream.set_write_timeout(Some(within))?;
    let length = u16::try_from(question.len()).expect("a name has at most 255 bytes");
    stream.write_all(&[&length.to_be_bytes(), question].concat())?;
    let mut length = [0; 2];
    read_until(ends, &mut stream, &mut length)?;
    let mut answer = vec![0; usize::from(u16::from_be_bytes(length))];
    read_until(ends, &mut stream, &mut answer)?;
    Ok(answer)
}

/// Reads from `stream` until `buffer` is full. Fails if the deadline `ends` passes first.
fn read_until(ends: Instant, stream: &mut TcpStream, mut buffer: &mut [u8]) -> io::Result<()> {
    while !buffer.is_empty() {
        let left = ends.saturating_duration_since(Instant::now());
        // The standard library rejects a zero timeout, which the kernel would treat as no timeout.
        stream.set_read_timeout(Some(left.max(Duration::from_millis(1))))?;
        match stream.read(buffer)? {
            0 => return Err(io::ErrorKind::UnexpectedEof.into()),
            _ if left.is_zero() => return Err(io::ErrorKind::TimedOut.into()),
            read => buffer = &mut buffer[read..],
        }
    }
    Ok(())
}

#[derive(Debug, PartialEq, Eq)]
enum Answer<T> {
    Complete(Vec<T>),
    Truncated,
}

fn read<T>(message: &[u8], id: u16, wanted: impl Fn(&RData<'_>) -> Option<T>) -> io::Result<Answer<T>> {
    let packet =
        Packet::parse(message).map_err(|error| io::Error::other(format!("invalid DNS response: {error:?}")))?;
    if packet.id() != id || !packet.has_flags(PacketFlag::RESPONSE) {
        return Err(io::Error::other("the response does not match the query"));
    }
    if packet.has_flags(PacketFlag::TRUNCATION) {
        return Ok(Answer::Truncated);
    }
    match packet.rcode() {
        RCODE::NoError | RCODE::NameError => {}
        refusal => return Err(io::Error::other(format!("{refusal:?}"))),
    }
    let records = packet.answers.iter().filter_map(|record| wanted(&record.rdata));
    Ok(Answer::Complete(records.collect()))
}

#[cfg(test)]
mod tests {
    use proptest::{
        prelude::any,
        test_runner::{Config, RngSeed, TestRunner},
    };

    use super::*;

    #[test]
    fn parses_name_servers_from_resolv_conf() {
        let listed = |text| {
            NameServers::listed(text)
                .0
                .iter()
                .map(ToString::to_string)
                .collect::<Vec<_>>()
        };
        let text = "# x\nsearch a.b\nnameserver 10.0.0.1\nnameserver fd00::1 # y\nnameserver z\noptions ndots:5\n";
        assert_eq!(listed(text), ["10.0.0.1:53", "[fd00::1]:53"]);
        assert_eq!(listed(""), ["127.0.0.1:53"]);
    }

    #[test]
    fn finds_all_names_in_hosts_file() {
        let hosts =
            "127.0.0.1 localhost a.test # not.test\n#127.0.0.1 old.test\n\n::1 ip6-localhost\n127.0.0.1\tb.test\n";
        let names = |address: &str| names_in(hosts, address.parse().unwrap());
        assert_eq!(names("127.0.0.1"), ["localhost", "a.test", "b.test"]);
        assert_eq!(names("::1"), ["ip6-localhost"]);
        assert!(names("127.0.0.2").is_empty());
    }

    #[test]
    fn builds_reverse_lookup_names() {
        assert_eq!(reversed([192, 0, 2, 1].into()), "1.2.0.192.in-addr.arpa");
        let long = format!("1.0.0.0.{}8.b.d.0.1.0.0.2.ip6.arpa", "0.".repeat(20));
        assert_eq!(reversed("2001:db8::1".parse().unwrap()), long);
    }

    #[test]
    fn parsing_arbitrary_dns_responses_does_not_panic() {
        let seeded = Config {
            cases: 5000,
            rng_seed: RngSeed::Fixed(53),
            failure_persistence: None,
            ..Config::default()
        };
        let mut begin = question(7, "_a._tcp.example.com", TYPE::SRV).unwrap();
        // A response with one answer record, whose name and content are arbitrary.
        (begin[2], begin[7]) = (0x80, 1);
        let any_end = proptest::collection::vec(any::<u8>(), 0..64);
        let wanted = |record: &RData<'_>| Some(format!("{record:?}"));
        let read_any = |end: Vec<u8>| {
            for kind in [12, 33] {
                let message = [&begin[..], &[0, 0, kind, 0, 1, 0, 0, 0, 0], &end].concat();
                drop(read(&message, 7, wanted));
            }
            drop(read(&end, 7, wanted));
            drop(names_in(&String::from_utf8_lossy(&end), [127, 0, 0, 1].into()));
            Ok(())
        };
        TestRunner::new(seeded).run(&any_end, read_any).unwrap();
    }
}
