//! A wide-area network of three zones, built on `network`.
//!
//! ```text
//!   a: m0 m1 + application ---- 1 ms ---- b: m2 m3 + application
//!                 \                          /
//!                  far: m4 + application              the far delay, one way, on both links
//! ```
//! Packets between zones are routed through the hub, where one queue delays or drops them. Packets within a zone, and
//! the hub's own packets, are not delayed. The harness therefore observes the members from the hub.

use std::{
    collections::HashMap,
    fmt,
    net::Ipv4Addr,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use crate::{
    faults::delay::Delay,
    os::{
        command::{Result, failed, run_with},
        network::{HUB_ADDRESS, Network, Node, client_address, peer_address},
    },
};

pub const MEMBERS: usize = 5;
/// Number of namespaces: one per member, followed by one per application.
pub const HOSTS: usize = MEMBERS + Zone::ALL.len();
const NEAR_DELAY: Duration = Duration::from_millis(1);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Zone {
    A,
    B,
    Far,
}

impl Zone {
    pub const ALL: [Self; 3] = [Self::A, Self::B, Self::Far];

    pub fn of(member: usize) -> Self {
        Self::ALL[member / 2]
    }

    pub fn members(self) -> impl Iterator<Item = usize> {
        (0..MEMBERS).filter(move |member| Self::of(*member) == self)
    }

    pub fn first_member(self) -> usize {
        self as usize * 2
    }

    pub fn application_host(self) -> usize {
        MEMBERS + self as usize
    }

    /// Returns the best zone for the leader while this zone is down.
    pub fn fallback(self) -> Self {
        if self == Self::A { Self::B } else { Self::A }
    }

    fn hosts(self) -> impl Iterator<Item = usize> {
        self.members().chain([self.application_host()])
    }

    fn addresses(self) -> Vec<String> {
        let both = |host| [peer_address(host), client_address(host)];
        self.hosts().flat_map(both).collect()
    }

    fn foreign_addresses(self) -> Vec<String> {
        let others = Self::ALL.into_iter().filter(|other| *other != self);
        others.flat_map(Self::addresses).collect()
    }
}

impl fmt::Display for Zone {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(["a", "b", "far"][*self as usize])
    }
}

/// The links between the zones. Dropping this value ends the delays.
pub struct Wan {
    outages: Arc<Outages>,
    far_delay: Duration,
    _delay: Delay,
}

#[derive(Default)]
struct Outages {
    is_down: [AtomicBool; 3],
    dropped_packets: AtomicU64,
}

impl Wan {
    /// Divides a network of [`HOSTS`] namespaces into zones.
    pub fn new(network: &Network, far_delay: Duration) -> Result<Self> {
        route_through_hub(network)?;
        let mut zones = HashMap::new();
        let mut rules = Vec::new();
        for zone in Zone::ALL {
            let own = zone.addresses();
            let foreign = zone.foreign_addresses();
            rules.push(format!("FORWARD -s {} -d {}", own.join(","), foreign.join(",")));
            for address in own {
                let address: Ipv4Addr = address.parse().expect("the address is well formed");
                zones.insert(address.octets(), zone);
            }
        }
        let outages = Arc::new(Outages::default());
        let shared = Arc::clone(&outages);
        let delay = Delay::per_packet(network.namespace(Node::Clients), rules, move |packet| {
            // The source and the destination in an IPv4 header.
            let ends = [zones[&packet[12..16]], zones[&packet[16..20]]];
            let is_down = |zone: &Zone| shared.is_down[*zone as usize].load(Ordering::Relaxed);
            if ends.iter().any(is_down) {
                shared.dropped_packets.fetch_add(1, Ordering::Relaxed);
                return None;
            }
            Some(if ends.contains(&Zone::Far) {
                far_delay
            } else {
                NEAR_DELAY
            })
        })?;
        Ok(Self {
            outages,
            far_delay,
            _delay: delay,
        })
    }

    /// Pings zones `b` and `far` from the application in `a`. Fails if a delay has not taken effect.
    pub fn round_trips_ms(&self, network: &Network) -> Result<(f64, f64)> {
        let ping = |to: Zone, delay: Duration| {
            let from = Node::Member(Zone::A.application_host());
            match network.round_trip_ms(from, to.first_member()) {
                Some(ms) if ms >= delay.as_secs_f64() * 2000.0 => Ok(ms),
                Some(ms) => failed(format!("a ping to zone {to} took {ms} ms despite a delay of {delay:?}")),
                None => failed(format!("zone {to} does not respond to a ping from zone a")),
            }
        };
        Ok((ping(Zone::B, NEAR_DELAY)?, ping(Zone::Far, self.far_delay)?))
    }

    /// Silently drops all further packets to and from `zone`. Packets that are already in flight still arrive.
    pub fn disconnect(&self, zone: Zone) {
        self.outages.is_down[zone as usize].store(true, Ordering::Relaxed);
    }

    /// Ends the outage of `zone`. Fails if the outage had no effect.
    pub fn reconnect(&self, zone: Zone) -> Result<()> {
        self.outages.is_down[zone as usize].store(false, Ordering::Relaxed);
        if self.outages.dropped_packets.swap(0, Ordering::Relaxed) == 0 {
            return failed(format!("no packet was dropped while zone {zone} was down"));
        }
        Ok(())
    }
}

fn route_through_hub(network: &Network) -> Result<()> {
    let hub = network.namespace(Node::Clients);
    // A redirect would tell the hosts that they can bypass the hub.
    for (setting, value) in [
        ("ip_forward", "1"),
        ("conf/all/send_redirects", "0"),
        ("conf/br0/send_redirects", "0"),
    ] {
        run_with(&format!("ip netns exec {hub} tee /proc/sys/net/ipv4/{setting}"), value)?;
    }
    for zone in Zone::ALL {
        let route = |address| format!("route add {address}/32 via {HUB_ADDRESS}\n");
        let routes: String = zone.foreign_addresses().into_iter().map(route).collect();
        for host in zone.hosts() {
            let namespace = network.namespace(Node::Member(host));
            run_with(&format!("ip -n {namespace} -batch -"), &routes)?;
        }
    }
    Ok(())
}
