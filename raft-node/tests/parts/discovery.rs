//! `--discovery-srv` and reverse lookups, against a test DNS server.

use std::{
    io::{Read, Write},
    net::{IpAddr, SocketAddr, TcpListener, UdpSocket},
    thread::{self, JoinHandle},
    time::{Duration, Instant},
};

use host::{
    addresses::dns::{NameServers, Srv},
    limits::PEER_HANDSHAKE,
};
use raft_node::config::{Config, Parsed};
use simple_dns::{
    CLASS, Name, Packet, PacketFlag, RCODE, ResourceRecord,
    rdata::{PTR, RData, SRV},
};

/// The server's SRV records. Their targets are IP addresses, so no further lookup is needed.
const RECORDS: &[(&str, u16)] = &[("127.0.0.1", 2380), ("127.0.0.2", 2380), ("127.0.0.3", 2380)];
const NAME: &str = "_etcd-server._tcp.dipper.test";
/// The host names in the PTR records of 192.0.2.1. `REVERSED` is the query name for that address.
const NAMES: &[&str] = &["m1.dipper.test", "1.dipper.test"];
const REVERSED: &str = "1.2.0.192.in-addr.arpa";

/// The kind of response that the test server sends over UDP.
#[derive(Clone, Copy, PartialEq)]
enum Answers {
    Whole,
    /// Truncated, so the client must retry over TCP.
    Cut,
    /// REFUSED, as from a server that restricts its clients.
    Refused,
    /// NXDOMAIN, as from a server that does not know the zone.
    Unknown,
}

fn answer(question: &[u8], answers: Answers) -> Vec<u8> {
    let mut packet = Packet::parse(question).unwrap().into_reply();
    let name = packet.questions[0].qname.to_string();
    match answers {
        Answers::Cut => packet.set_flags(PacketFlag::TRUNCATION),
        Answers::Unknown => *packet.rcode_mut() = RCODE::NameError,
        Answers::Refused => *packet.rcode_mut() = RCODE::Refused,
        Answers::Whole if name.trim_end_matches('.') == REVERSED => {
            let names = NAMES.iter().map(|name| RData::PTR(PTR(Name::new(name).unwrap())));
            let records = names.map(|name| ResourceRecord::new(Name::new(REVERSED).unwrap(), CLASS::IN, 60, name));
            packet.answers.extend(records);
        }
        Answers::Whole if name.trim_end_matches('.') != NAME => *packet.rcode_mut() = RCODE::NameError,
        Answers::Whole => {
            for (target, port) in RECORDS {
                let srv = SRV {
                    priority: 0,
                    weight: 0,
                    port: *port,
                    target: Name::new(target).unwrap(),
                };
                let name = Name::new(NAME).unwrap();
                packet
                    .answers
                    .push(ResourceRecord::new(name, CLASS::IN, 60, RData::SRV(srv)));
            }
        }
    }
    packet.build_bytes_vec().unwrap()
}

/// Serves `questions` queries over UDP, and their retries over TCP.
fn serve(questions: usize, answers: Answers) -> (SocketAddr, JoinHandle<()>) {
    let (udp, tcp) = loop {
        let udp = UdpSocket::bind("127.0.0.1:0").unwrap();
        // UDP and TCP must use the same port number. If another process holds that TCP port, try another number.
        if let Ok(tcp) = TcpListener::bind(udp.local_addr().unwrap()) {
            break (udp, tcp);
        }
    };
    let address = udp.local_addr().unwrap();
    let serving = thread::spawn(move || {
        let mut question = [0; 512];
        for _ in 0..questions {
            let (length, client) = udp.recv_from(&mut question).unwrap();
            udp.send_to(&answer(&question[..length], answers), client).unwrap();
            if answers == Answers::Cut {
                let (mut stream, _) = tcp.accept().unwrap();
                let mut length = [0; 2];
                stream.read_exact(&mut length).unwrap();
                let question = &mut question[..usize::from(u16::from_be_bytes(length))];
                stream.read_exact(question).unwrap();
                let answer = answer(question, Answers::Whole);
                let length = u16::try_from(answer.len()).unwrap().to_be_bytes();
                stream.write_all(&[&length[..], &answer].concat()).unwrap();
            }
        }
    });
    (address, serving)
}

fn config(flags: &[&str]) -> Config {
    let Parsed::Run { config, .. } = Config::parse(flags.iter().map(Into::into), std::iter::empty()).unwrap() else {
        panic!("not a run");
    };
    *config
}

#[allow(clippy::unnecessary_wraps)] // Matches the resolver's signature.
fn resolve(host: &str) -> std::io::Result<Vec<IpAddr>> {
    Ok(vec![host.parse().expect("the server's hosts are addresses")])
}

#[test]
fn srv_discovery_yields_the_same_member_and_cluster_ids_as_initial_cluster_flag() {
    let own = "--initial-advertise-peer-urls=http://127.0.0.2:2380";
    let members = "--initial-cluster=a=http://127.0.0.1:2380,default=http://127.0.0.2:2380,c=http://127.0.0.3:2380";
    let named = config(&[own, members]);
    for answers in [Answers::Whole, Answers::Cut] {
        let (server, serving) = serve(2, answers);
        let mut found = config(&[own, "--discovery-srv=dipper.test"]);
        let servers = NameServers(vec![server]);
        found.discover(|name| servers.srv(name), resolve).unwrap();
        serving.join().unwrap();
        assert_eq!(
            (found.cluster_id(), found.member_id()),
            (named.cluster_id(), named.member_id())
        );
        found.check_advertised_urls(resolve).unwrap();
    }
}

#[test]
fn reverse_lookup_returns_all_names() {
    for answers in [Answers::Whole, Answers::Cut] {
        let (server, serving) = serve(2, answers);
        let servers = NameServers(vec![server]);
        assert_eq!(servers.names([192, 0, 2, 1].into()).unwrap(), NAMES);
        assert!(servers.names([192, 0, 2, 2].into()).unwrap().is_empty());
        serving.join().unwrap();
    }
}

/// Responds to the first query after `delay` and ignores retransmissions.
fn serve_slowly(delay: Duration) -> (SocketAddr, JoinHandle<()>) {
    let udp = UdpSocket::bind("127.0.0.1:0").unwrap();
    let address = udp.local_addr().unwrap();
    let serving = thread::spawn(move || {
        let mut question = [0; 512];
        let (length, client) = udp.recv_from(&mut question).unwrap();
        thread::sleep(delay);
        udp.send_to(&answer(&question[..length], Answers::Whole), client)
            .unwrap();
    });
    (address, serving)
}

#[test]
fn dns_response_delayed_by_up_to_5_s_is_accepted() {
    thread::scope(|scope| {
        for delay in [600, 2500, 5000].map(Duration::from_millis) {
            scope.spawn(move || {
                let (server, serving) = serve_slowly(delay);
                assert_eq!(NameServers(vec![server]).srv(NAME).unwrap().len(), RECORDS.len());
                serving.join().unwrap();
            });
            scope.spawn(move || {
                let (server, serving) = serve_slowly(delay);
                assert_eq!(NameServers(vec![server]).names([192, 0, 2, 1].into()).unwrap(), NAMES);
                serving.join().unwrap();
            });
        }
    });
}

#[test]
fn slow_dns_response_is_preferred_over_nxdomain_from_fallback_server() {
    let (slow, answered) = serve_slowly(Duration::from_millis(2500));
    let (fallback, denied) = serve(1, Answers::Unknown);
    assert_eq!(
        NameServers(vec![slow, fallback]).srv(NAME).unwrap().len(),
        RECORDS.len()
    );
    answered.join().unwrap();
    denied.join().unwrap();
}

#[test]
fn lookup_skips_unresponsive_dns_servers() {
    look_up_past_silent_servers();
}

#[test]
#[ignore = "make test-faults, alone: asserts latency"]
fn lookup_skips_unresponsive_dns_servers_within_the_peer_handshake_timeout() {
    let took = look_up_past_silent_servers();
    assert!(took < PEER_HANDSHAKE, "{took:?}");
}

/// Checks a lookup in which only the third server responds, and returns its duration.
fn look_up_past_silent_servers() -> Duration {
    let silent: Vec<UdpSocket> = (0..2).map(|_| UdpSocket::bind("127.0.0.1:0").unwrap()).collect();
    let mut servers: Vec<SocketAddr> = silent.iter().map(|server| server.local_addr().unwrap()).collect();
    let (answering, answered) = serve(1, Answers::Whole);
    servers.push(answering);
    let began = Instant::now();
    assert_eq!(NameServers(servers).names([192, 0, 2, 1].into()).unwrap(), NAMES);
    let took = began.elapsed();
    answered.join().unwrap();
    took
}

#[test]
fn lookup_times_out_if_no_dns_server_responds() {
    let silent = UdpSocket::bind("127.0.0.1:0").unwrap();
    let servers = NameServers(vec![silent.local_addr().unwrap()]);
    let failure = servers.names([192, 0, 2, 1].into()).unwrap_err();
    assert_eq!(failure.kind(), std::io::ErrorKind::TimedOut);
}

#[test]
fn refused_dns_query_falls_back_to_next_server() {
    let (refusing, refused) = serve(1, Answers::Refused);
    let (answering, answered) = serve(1, Answers::Whole);
    let records = NameServers(vec![refusing, answering]).srv(NAME).unwrap();
    let wanted = RECORDS.iter().map(|(target, port)| Srv {
        target: (*target).to_owned(),
        port: *port,
    });
    assert_eq!(records, wanted.collect::<Vec<_>>());
    refused.join().unwrap();
    answered.join().unwrap();

    let (refusing, refused) = serve(2, Answers::Refused);
    let failure = NameServers(vec![refusing]).srv(NAME).unwrap_err().to_string();
    assert_eq!(failure, format!("name server {refusing}: Refused"));
    refused.join().unwrap();
}
