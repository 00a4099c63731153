//! The layout of the zones, the delays between them, and a model of the peer transport's pings (`peer/outbound.rs`).

use replica::{Input, MemberId, Time};

use super::{Ping, Zone, ZoneEvent};
use crate::{
    swarm::{MS, S},
    world::{Event, Index, World, id_of},
};
use checkers::rng::Rng;

/// Members per zone. Each of the last 4 layouts has a zone whose loss stops the cluster.
const LAYOUTS: [&[usize]; 12] = [
    &[2, 2, 1],
    &[2, 2, 1],
    &[2, 2, 1],
    &[2, 2, 1],
    &[1, 1, 1],
    &[1, 1, 1],
    &[1, 1, 1],
    &[1, 1, 1, 1, 1],
    &[2, 1],
    &[2, 2],
    &[2, 1, 1],
    &[3, 1, 1],
];
/// One-way delays between zones.
const DELAYS_MS: [u32; 6] = [1, 5, 15, 40, 100, 200];
/// `PEER_PING_URGENT` and `PEER_SILENCE_URGENT` of the real transport.
const PING_EVERY: Time = S;
const PONG_WITHIN: Time = Time::from_secs(3);

/// The zone of each member, and the delays between the zones.
#[derive(Clone, Debug)]
pub struct Topology {
    pub zone_of: Vec<Zone>,
    /// One-way delays, indexed by both zones.
    delays: Vec<Vec<Time>>,
    /// Maximum random addition to a delay, in percent.
    jitter_percent: u32,
}

impl Topology {
    pub fn of(rng: &mut Rng) -> Self {
        let layout = rng.pick(&LAYOUTS);
        let mut zone_of = Vec::new();
        for (zone, members) in layout.iter().enumerate() {
            for _ in 0..*members {
                // The campaign order follows the member IDs, so it must not depend on the zone.
                zone_of.insert(rng.below(zone_of.len() as u64 + 1) as usize, zone);
            }
        }
        let (zones, shape, far) = (layout.len(), rng.below(3), rng.pick(&[15, 15, 100, 200]));
        let mut delays = vec![vec![Time::ZERO; zones]; zones];
        for (a, b) in (0..zones).flat_map(|a| (0..a).map(move |b| (a, b))) {
            let delay_ms = match shape {
                // The last zone is far from the others.
                0 if a < zones - 1 => 1,
                // All zones are equally far apart.
                0 | 1 => far,
                _ => rng.pick(&DELAYS_MS),
            };
            (delays[a][b], delays[b][a]) = (MS * delay_ms, MS * delay_ms);
        }
        Self {
            zone_of,
            delays,
            jitter_percent: rng.pick(&[0, 5, 20]),
        }
    }

    /// Returns a layout with each member in a zone of its own, and no delays.
    pub fn near(members: usize) -> Self {
        Self {
            zone_of: (0..members).collect(),
            delays: vec![vec![Time::ZERO; members]; members],
            jitter_percent: 0,
        }
    }

    pub fn zones(&self) -> usize {
        self.delays.len()
    }

    /// Returns the one-way delay between two members, without jitter.
    pub fn delay(&self, from: Index, to: Index) -> Time {
        self.delays[self.zone_of[from]][self.zone_of[to]]
    }

    pub fn jitter_max(&self, from: Index, to: Index) -> Time {
        self.delay(from, to) * self.jitter_percent / 100
    }

    /// Returns the longest one-way delay, with jitter.
    pub fn delay_max(&self) -> Time {
        let longest = self.delays.iter().flatten().max().expect("there is a zone");
        *longest * (100 + self.jitter_percent) / 100
    }
}

impl World {
    /// Starts the pings of a new process, unless all links are instant. Members space their campaigns by the result.
    pub fn start_pings(&mut self, index: Index) {
        if self.swarm.topology.is_some() || !self.swarm.latency.is_zero() {
            self.for_node(index, MS, Event::Zone(ZoneEvent::PingTimer(index)));
        }
    }

    pub(super) fn ping_peers(&mut self, index: Index) {
        self.for_node(index, PING_EVERY, Event::Zone(ZoneEvent::PingTimer(index)));
        let (from, sent) = ((index, self.nodes[index].life), self.now);
        for to in (0..self.members()).filter(|to| *to != index) {
            self.transmit(index, to, ZoneEvent::Ping(Ping { from, to, sent }));
        }
    }

    pub(super) fn ping_arrives(&mut self, ping: Ping) {
        let (from, node) = (ping.from.0, &self.nodes[ping.to]);
        if self.is_cut(from, ping.to) || node.process.is_none() || !self.is_admitted(from, ping.to) {
            return;
        }
        if node.paused_until > self.now {
            return self.after(node.paused_until - self.now, Event::Zone(ZoneEvent::Ping(ping)));
        }
        self.transmit(ping.to, from, ZoneEvent::Pong(ping));
    }

    pub(super) fn pong_arrives(&mut self, ping: Ping) {
        let ((index, life), time) = (ping.from, self.now - ping.sent);
        let node = &self.nodes[index];
        if self.is_cut(ping.to, index) || node.life != life || time > PONG_WITHIN {
            return;
        }
        if node.paused_until > self.now {
            // The pause becomes part of the measured time.
            return self.after(node.paused_until - self.now, Event::Zone(ZoneEvent::Pong(ping)));
        }
        let peer = MemberId(id_of(ping.to));
        self.push(index, Input::RoundTrip { peer, time });
    }

    fn transmit(&mut self, from: Index, to: Index, event: ZoneEvent) {
        let is_lost = self.is_faulty && self.rng.permille(self.swarm.loss);
        if !is_lost && !self.is_cut(from, to) {
            let delay = self.transit_time(from, to) + self.slow_link_delay(from, to, None);
            self.after(delay, Event::Zone(event));
        }
    }
}
