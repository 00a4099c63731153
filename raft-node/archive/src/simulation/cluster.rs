//! A model of a cluster: its history with the real time of each entry, and members that act as a [`Source`].

use std::sync::{Arc, Mutex, MutexGuard};

use aws_lc_rs::digest::{SHA256, digest};
use bytes::Bytes;
use futures_util::{StreamExt, stream};
use prost::Message;
use proto::node::{ArchivedEntry, ArchivedEvent, Journal, Place};

use crate::{Clock, Compacted, Event, Export, Incarnation, Source};

pub const MEMBERS: usize = 3;
/// Part of every value, so that a test can search the storage for plaintext.
pub const SECRET: &[u8] = b"secret value";

/// Returns the state after applying `entry` to `state`. A state is a hash of all entries.
pub fn apply(state: u64, entry: &ArchivedEntry) -> u64 {
    let mix = |hash: u64, byte: &u8| (hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3);
    entry.encode_to_vec().iter().fold(state, mix)
}

/// An entry of the history.
#[derive(Clone, Debug)]
pub struct Applied {
    pub entry: ArchivedEntry,
    pub real_ms: u64,
    /// The state after the entry.
    pub state: u64,
}

impl Applied {
    pub fn position(&self) -> Place {
        self.entry.place.unwrap_or_default()
    }
}

#[derive(Clone, Debug, Default)]
pub struct Member {
    pub incarnation: Incarnation,
    pub clock_offset_ms: i64,
    /// The revision that the archiver has released.
    pub released: i64,
    /// Whether the member still considers itself the leader after it was deposed.
    pub is_stale_leader: bool,
}

#[derive(Clone, Debug, Default)]
pub struct State {
    pub now_ms: u64,
    /// Starts with a placeholder for the empty store.
    pub history: Vec<Applied>,
    /// The last log index, which need not belong to an entry of the history.
    pub index: u64,
    pub compacted: i64,
    /// History up to this revision is gone although it may not be archived, as when the hold exceeds its bound.
    pub dropped: i64,
    pub leader: Option<usize>,
    pub members: [Member; MEMBERS],
    /// Real time until which exports sort their keys, after they have chosen their state.
    pub exports_begin_at_ms: u64,
    /// Real time until which exports do not deliver their content.
    pub exports_stall_until_ms: u64,
    pub events: Vec<Event>,
    pub peer_urls: Vec<String>,
}

impl State {
    /// Returns a new, empty cluster. `seed` determines the incarnations.
    pub fn new(now_ms: u64, seed: u64) -> Self {
        let empty = ArchivedEntry {
            place: Some(Place { revision: 1, index: 0 }),
            ..ArchivedEntry::default()
        };
        let mut state = Self {
            now_ms,
            history: vec![Applied {
                entry: empty,
                real_ms: 0,
                state: 1,
            }],
            index: 1,
            leader: Some(0),
            ..Self::default()
        };
        for (member, number) in state.members.iter_mut().zip(0..) {
            member.incarnation = (u128::from(seed) << 64 | number).to_be_bytes();
        }
        state
    }

    pub fn last(&self) -> &Applied {
        self.history.last().expect("the history has a placeholder")
    }

    pub fn revision(&self) -> i64 {
        self.last().position().revision
    }

    pub fn wall_ms(&self, member: usize) -> u64 {
        self.now_ms.saturating_add_signed(self.members[member].clock_offset_ms)
    }

    /// Applies an entry that creates `revisions` revisions; with 0, it changes only a lease.
    pub fn write(&mut self, revisions: i64, nonce: u64) {
        let Some(leader) = self.leader else { return };
        let first = self.revision() + 1;
        let event = |revision| ArchivedEvent {
            revision,
            key: nonce.to_string().into(),
            value: Bytes::from_static(SECRET),
            ..ArchivedEvent::default()
        };
        // Some log entries, such as membership changes, are not archived.
        self.index += 1 + nonce % 2;
        let entry = ArchivedEntry {
            place: Some(Place {
                revision: first + revisions - 1,
                index: self.index,
            }),
            journal: Some(Journal {
                time_ms: self.wall_ms(leader),
                first,
                ..Journal::default()
            }),
            events: (first..first + revisions).map(event).collect(),
        };
        self.index += u64::from(nonce.is_multiple_of(3));
        let (state, real_ms) = (apply(self.last().state, &entry), self.now_ms);
        self.history.push(Applied { entry, real_ms, state });
    }

    /// Returns the entry that was the last one at a real time.
    pub fn at_time(&self, real_ms: u64) -> &Applied {
        &self.history[self.history.partition_point(|applied| applied.real_ms <= real_ms) - 1]
    }

    fn check_retained(&self, member: usize, revision: i64) -> Result<(), Compacted> {
        let first = self.compacted.min(self.members[member].released).max(self.dropped);
        if revision < first { Err(Compacted) } else { Ok(()) }
    }
}

#[derive(Clone, Debug)]
pub struct Cluster(pub Arc<Mutex<State>>);

impl Cluster {
    pub fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().expect("no test has panicked")
    }
}

/// One run of a member's process.
pub struct Process {
    pub cluster: Cluster,
    pub member: usize,
    pub started_ms: u64,
}

impl Source for Process {
    fn clock(&self) -> Clock {
        let state = self.cluster.state();
        Clock {
            wall_ms: state.wall_ms(self.member),
            monotonic_ms: state.now_ms - self.started_ms,
        }
    }

    fn is_leader(&self) -> bool {
        let state = self.cluster.state();
        state.leader == Some(self.member) || state.members[self.member].is_stale_leader
    }

    fn position(&self) -> Place {
        let state = self.cluster.state();
        Place {
            revision: state.revision(),
            index: state.index,
        }
    }

    async fn incarnations(&self) -> Vec<Incarnation> {
        let members = &self.cluster.state().members;
        let all = members.iter().cycle().skip(self.member).take(MEMBERS);
        all.map(|member| member.incarnation).collect()
    }

    fn peer_urls(&self) -> Vec<String> {
        self.cluster.state().peer_urls.clone()
    }

    // Succeeds on a stale leader too, like one that was deposed just after its read.
    async fn catch_up(&self) -> bool {
        tokio::task::yield_now().await;
        self.cluster.state().leader.is_some()
    }

    async fn journal_at(&self, position: Place) -> Result<Option<Journal>, Compacted> {
        let state = self.cluster.state();
        state.check_retained(self.member, position.revision)?;
        let found = state.history.iter().rfind(|applied| applied.position() == position);
        Ok(found.and_then(|applied| applied.entry.journal.clone()))
    }

    async fn changes_after(&self, position: Place, bytes_max: usize) -> Result<Vec<ArchivedEntry>, Compacted> {
        let state = self.cluster.state();
        state.check_retained(self.member, position.revision)?;
        let first = state
            .history
            .partition_point(|applied| applied.position().index <= position.index);
        let mut bytes = 0;
        let fits = |entry: &ArchivedEntry| {
            bytes += entry.encoded_len();
            bytes - entry.encoded_len() < bytes_max
        };
        let entries = state.history[first..].iter().map(|applied| applied.entry.clone());
        Ok(entries.take_while(fits).collect())
    }

    async fn export(&self) -> Result<Export, String> {
        let (cluster, body) = (self.cluster.clone(), self.cluster.state().last().state.to_be_bytes());
        let file = Bytes::from([&body, SECRET, digest(&SHA256, &[&body, SECRET].concat()).as_ref()].concat());
        let bytes = file.len() as u64;
        let content = async move {
            let is_stalled = || {
                let state = cluster.state();
                state.now_ms < state.exports_stall_until_ms
            };
            while is_stalled() {
                tokio::task::yield_now().await;
            }
            Ok(file)
        };
        let (position, time_ms) = (self.position(), self.clock().wall_ms);
        let begins_at_ms = self.cluster.state().exports_begin_at_ms;
        while self.cluster.state().now_ms < begins_at_ms {
            tokio::task::yield_now().await;
        }
        Ok(Export {
            position,
            time_ms,
            bytes,
            chunks: stream::once(content).boxed(),
        })
    }

    fn release_through(&self, revision: i64) {
        let released = &mut self.cluster.state().members[self.member].released;
        *released = revision.max(*released);
    }

    fn report(&self, event: Event) {
        self.cluster.state().events.push(event);
    }
}
