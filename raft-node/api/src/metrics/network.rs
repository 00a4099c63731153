//! Metrics for peer traffic and snapshot transfers.
//!
//! The labels match etcd's: `To`, `From`, `Local` and `Remote`, with member IDs in hexadecimal.

use super::{exposition::Page, hex};
use crate::{
    histogram::Histogram,
    status::{LongHistogram, SlowHistogram, Status},
};

/// Round-trip times, with etcd's buckets: 0.1 ms to 3.3 s.
pub type RoundTrips = Histogram<100, 16>;

/// Traffic statistics for one peer.
#[derive(Clone, Debug, Default)]
pub struct PeerMetrics {
    /// The peer's member ID.
    pub id: u64,
    /// Whether the peer is currently connected.
    pub connected: bool,
    /// The address of a second process that is dialling with the peer's ID.
    pub duplicate: Option<std::net::IpAddr>,
    /// Number of times that the connection was lost.
    pub disconnects: u64,
    /// Bytes sent to the peer.
    pub sent_bytes: u64,
    /// Bytes received from the peer.
    pub received_bytes: u64,
    /// Frames not delivered because the connection was missing or broken, or the queue was full.
    pub send_failures: u64,
    /// Number of times that input from the peer was malformed or rejected.
    pub receive_failures: u64,
    /// Ping round-trip times, if they are measured.
    pub round_trips: Option<RoundTrips>,
    /// Snapshots sent successfully.
    pub snapshots_sent: u64,
    /// Snapshot sends that were aborted.
    pub snapshots_send_failures: u64,
    /// Snapshots received successfully.
    pub snapshots_received: u64,
    /// Incoming snapshots that were aborted or corrupt.
    pub snapshots_receive_failures: u64,
    /// Durations of successful snapshot sends and receives.
    pub snapshot_sends: LongHistogram,
    pub snapshot_receives: LongHistogram,
    /// Latency of fsyncs on received snapshot files.
    pub snapshot_syncs: SlowHistogram,
}

/// Bytes transferred on gRPC client connections.
#[derive(Clone, Copy, Debug, Default)]
pub struct ClientBytes {
    /// Bytes received from clients.
    pub received: u64,
    /// Bytes sent to clients.
    pub sent: u64,
}

/// Writes the per-peer metrics: connections, bytes, failures, round-trip times and snapshots.
pub(super) fn peers(page: &mut Page, status: &Status, peers: &[PeerMetrics]) {
    if peers.is_empty() {
        return;
    }
    by_peer(
        page,
        peers,
        "etcd_network_peer_sent_bytes_total",
        "The total number of bytes sent to peers.",
        "To",
        |peer| peer.sent_bytes,
    );
    by_peer(
        page,
        peers,
        "etcd_network_peer_received_bytes_total",
        "The total number of bytes received from peers.",
        "From",
        |peer| peer.received_bytes,
    );
    by_peer(
        page,
        peers,
        "etcd_network_peer_sent_failures_total",
        "The total number of send failures to peers.",
        "To",
        |peer| peer.send_failures,
    );
    by_peer(
        page,
        peers,
        "etcd_network_peer_received_failures_total",
        "The total number of receive failures from peers.",
        "From",
        |peer| peer.receive_failures,
    );
    connections(page, &hex(status.member_id), peers);
    round_trips(page, peers);
    snapshots(page, peers);
}

fn connections(page: &mut Page, local: &str, peers: &[PeerMetrics]) {
    between(
        page,
        local,
        peers,
        "etcd_network_known_peers",
        "gauge",
        "The current number of known peers.",
        |_| 1,
    );
    between(
        page,
        local,
        peers,
        "etcd_network_active_peers",
        "gauge",
        "The current number of active peer connections.",
        |peer| u64::from(peer.connected),
    );
    between(
        page,
        local,
        peers,
        "etcd_network_disconnected_peers_total",
        "counter",
        "The total number of disconnected peers.",
        |peer| peer.disconnects,
    );
}

fn round_trips(page: &mut Page, peers: &[PeerMetrics]) {
    if peers.iter().any(|peer| peer.round_trips.is_some()) {
        let name = "etcd_network_peer_round_trip_time_seconds";
        let mut family = page.family(name, "histogram", "Round-Trip-Time histogram between peers");
        for peer in peers {
            if let Some(round_trips) = &peer.round_trips {
                family.histogram(&[("To", &hex(peer.id))], round_trips);
            }
        }
    }
}

fn by_peer(
    page: &mut Page,
    peers: &[PeerMetrics],
    name: &str,
    help: &str,
    label: &str,
    number: impl Fn(&PeerMetrics) -> u64,
) {
    let mut family = page.family(name, "counter", help);
    for peer in peers {
        family.series(&[(label, &hex(peer.id))], number(peer));
    }
}

fn between(
    page: &mut Page,
    local: &str,
    peers: &[PeerMetrics],
    name: &str,
    kind: &str,
    help: &str,
    number: impl Fn(&PeerMetrics) -> u64,
) {
    let mut family = page.family(name, kind, help);
    for peer in peers {
        family.series(&[("Local", local), ("Remote", &hex(peer.id))], number(peer));
    }
}

fn snapshot_durations(page: &mut Page, peers: &[PeerMetrics]) {
    let mut sends = page.family(
        "etcd_network_snapshot_send_total_duration_seconds",
        "histogram",
        "Total latency distributions of v3 snapshot sends",
    );
    for peer in peers {
        sends.histogram(&[("To", &hex(peer.id))], &peer.snapshot_sends);
    }
    let mut receives = page.family(
        "etcd_network_snapshot_receive_total_duration_seconds",
        "histogram",
        "Total latency distributions of v3 snapshot receives",
    );
    let (mut all, mut syncs) = (LongHistogram::new(), SlowHistogram::new());
    for peer in peers {
        receives.histogram(&[("From", &hex(peer.id))], &peer.snapshot_receives);
        all.merge(&peer.snapshot_receives);
        syncs.merge(&peer.snapshot_syncs);
    }
    page.histogram(
        "etcd_snap_db_save_total_duration_seconds",
        "The total latency distributions of v3 snapshot save",
        &all,
    );
    page.histogram(
        "etcd_snap_db_fsync_duration_seconds",
        "The latency distributions of fsyncing files of an arriving snapshot",
        &syncs,
    );
}

fn snapshots(page: &mut Page, peers: &[PeerMetrics]) {
    snapshot_durations(page, peers);
    let (to, from) = ("To", "From");
    let sends = "Total number of successful snapshot sends";
    by_peer(page, peers, "etcd_network_snapshot_send_success", sends, to, |peer| {
        peer.snapshots_sent
    });
    let failures = "Total number of snapshot send failures";
    by_peer(
        page,
        peers,
        "etcd_network_snapshot_send_failures",
        failures,
        to,
        |peer| peer.snapshots_send_failures,
    );
    let receives = "Total number of successful snapshot receives";
    by_peer(
        page,
        peers,
        "etcd_network_snapshot_receive_success",
        receives,
        from,
        |peer| peer.snapshots_received,
    );
    let failures = "Total number of snapshot receive failures";
    by_peer(
        page,
        peers,
        "etcd_network_snapshot_receive_failures",
        failures,
        from,
        |peer| peer.snapshots_receive_failures,
    );
}
