//! The state that the tasks of the peer thread share.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use api::tls::Tls;
use arc_swap::ArcSwap;
use proto::node::{Membership, Refusal};
use slog::Logger;

use super::{
    Incarnations, PeerSink, incoming::SnapshotReceiver, link::Link, provisional::ProvisionalPeers, secret::JoinSecret,
    timeouts::Timeouts,
};

/// Returns the JSON body for a `GET` of a path, or `None` for 404.
pub type Pages = Arc<dyn Fn(&str) -> Option<String> + Send + Sync>;

/// Returns whether a peer URL can belong to this cluster. With automatic membership, only the declared URLs can.
pub type IsDeclared = Box<dyn Fn(&str) -> bool + Send + Sync>;

/// State shared by all tasks of the peer thread.
pub(super) struct Local {
    pub cluster_id: u64,
    pub member_id: u64,
    pub incarnation: [u8; 16],
    /// Random ID of this process. See `route`.
    pub process: u64,
    pub held_version: Option<u32>,
    pub is_declared: IsDeclared,
    pub known: Mutex<Box<dyn Incarnations>>,
    pub table: ArcSwap<Membership>,
    pub provisional: ProvisionalPeers,
    pub timeouts: Timeouts,
    pub frame_bytes_max: usize,
    pub urgent_bytes_max: usize,
    pub bulk_bytes_max: usize,
    pub pages: Pages,
    pub tls: Option<Arc<Tls>>,
    pub secret: Arc<JoinSecret>,
    pub sink: Arc<dyn PeerSink>,
    pub logger: Logger,
    /// The link to each peer. Written by the peer thread, and read by the driver without a lock.
    pub links: ArcSwap<BTreeMap<u64, Arc<Link>>>,
    pub snapshot_receiver: SnapshotReceiver,
    pub garbage: AtomicU64,
    pub refused: AtomicU64,
    /// The latest refusals that were logged, with the process that got each.
    pub logged_refusals: Mutex<VecDeque<(u64, Refusal)>>,
}

impl Local {
    pub fn link(&self, peer: u64) -> Option<Arc<Link>> {
        self.links.load().get(&peer).cloned()
    }

    /// Returns the timeouts for an open connection to or from `link`'s peer.
    pub fn timeouts_of(&self, link: &Link) -> Timeouts {
        let round_trip = Duration::from_micros(link.round_trip_us.load(Ordering::Relaxed));
        self.timeouts.for_round_trip(round_trip)
    }

    /// Durably records a peer's incarnation. If a different incarnation is already recorded, returns an error that
    /// includes the recorded incarnation.
    pub fn learn(&self, peer: u64, incarnation: &[u8]) -> Result<(), String> {
        let incarnation: [u8; 16] = incarnation
            .try_into()
            .map_err(|_| format!("an incarnation of {} bytes, expected 16", incarnation.len()))?;
        self.known
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .learn(peer, incarnation)
            .map_err(|known| {
                format!(
                    "member {peer:x} is known with incarnation {}, not {}",
                    hex::encode(known.known),
                    hex::encode(incarnation)
                )
            })
    }
}
