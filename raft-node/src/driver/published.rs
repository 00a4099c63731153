//! The state that the driver threads share with the rest of the member.

use std::{
    collections::BTreeMap,
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
};

use api::{
    status::{Status, Timings},
    watch::Watchers,
    work::Work,
};
use arc_swap::ArcSwap;
use kv::{RocksEngine, engine::SpaceWait};
use proto::node::Membership;
use replica::{Input, Watermarks};
use tokio::sync::watch;

use super::{Waiter, fsync_times::FsyncTimes};
use crate::ending::Ending;
use crate::inbox::Inbox;

/// A `View` of the state machine on RocksDB.
pub type View = kv::View<RocksEngine>;

/// State that the driver threads publish to the rest of the member.
pub struct Published {
    /// The engine of the active state. Installing a snapshot replaces it.
    pub engine: ArcSwap<RocksEngine>,
    pub view: ArcSwap<View>,
    pub status: ArcSwap<Status>,
    pub leader: watch::Sender<u64>,
    pub serving: watch::Sender<bool>,
    pub watchers: Watchers,
    /// Whether a disk is low on space. While set, flushes and deletions that free space run without delay.
    pub is_short_of_space: AtomicBool,
    /// The threads that wait for disk space.
    pub space_wait: SpaceWait,
    /// Size of the applied entries that are not flushed yet.
    pub unflushed_bytes: AtomicU64,
    /// Maximum size of the log that the leader keeps for followers that are catching up.
    pub catch_up_bytes_max: AtomicU64,
    /// Whether leases must be measured before they expire.
    pub holds_expiry: AtomicBool,
    /// The reasons why this member must stop.
    pub ending: Arc<Ending>,
    /// The peers that have rejected this member as removed, with their reasons, until that has been checked.
    pub rejections: watch::Sender<BTreeMap<u64, String>>,
    /// The peer URLs of the last unknown member that has greeted this one, until that has been checked.
    pub unknown_peer_urls: watch::Sender<Vec<String>>,
    /// The member table that Raft currently uses.
    pub members: watch::Sender<Arc<Membership>>,
    /// The peers' watermarks, for the task that stores them.
    pub watermarks: watch::Sender<Watermarks>,
    /// Whether this member is a learner or is missing from its member table. Read on every request.
    pub has_no_vote: AtomicBool,
    pub(super) timings: Mutex<Timings>,
    work: Mutex<Work>,
    pub(super) fsync_times: FsyncTimes,
    /// The state's durable index.
    pub flushed: AtomicU64,
    pub(super) log_bytes: AtomicU64,
    pub(super) installing: AtomicU64,
    pub(super) installed: AtomicU64,
    pub(super) slow_applies: AtomicU64,
}

impl Published {
    pub fn new(engine: RocksEngine, view: Arc<View>, status: Status, ending: Arc<Ending>) -> Self {
        let watchers = Watchers::new(view.revision());
        let members = Arc::clone(view.membership());
        let has_no_vote = has_no_vote(&members, status.member_id);
        Self {
            engine: ArcSwap::from_pointee(engine),
            view: ArcSwap::new(view),
            status: ArcSwap::from_pointee(status),
            leader: watch::Sender::new(0),
            serving: watch::Sender::new(false),
            watchers,
            is_short_of_space: AtomicBool::new(false),
            space_wait: SpaceWait::default(),
            unflushed_bytes: AtomicU64::new(0),
            holds_expiry: AtomicBool::new(false),
            catch_up_bytes_max: AtomicU64::new(replica::limits::CATCH_UP_LOG_BYTES),
            ending,
            unknown_peer_urls: watch::Sender::default(),
            rejections: watch::Sender::default(),
            members: watch::Sender::new(members),
            watermarks: watch::Sender::default(),
            has_no_vote: AtomicBool::new(has_no_vote),
            timings: Mutex::default(),
            work: Mutex::default(),
            fsync_times: FsyncTimes::default(),
            flushed: AtomicU64::new(0),
            log_bytes: AtomicU64::new(0),
            installing: AtomicU64::new(0),
            installed: AtomicU64::new(0),
            slow_applies: AtomicU64::new(0),
        }
    }

    /// Publishes a changed member table.
    pub(super) fn set_members(&self, members: Arc<Membership>) {
        let has_no_vote = has_no_vote(&members, self.status.load().member_id);
        self.has_no_vote.store(has_no_vote, Ordering::Relaxed);
        self.members.send_replace(members);
    }

    /// Returns the work counters since startup.
    pub fn work(&self) -> Work {
        self.work.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    pub(crate) fn note(&self, note: impl FnOnce(&mut Work)) {
        note(&mut self.work.lock().unwrap_or_else(PoisonError::into_inner));
    }

    pub(super) fn record_timings(&self, observe: impl FnOnce(&mut Timings)) {
        observe(&mut self.timings.lock().unwrap_or_else(PoisonError::into_inner));
    }
}

/// Returns whether member `own` is a learner or is missing from `members`.
fn has_no_vote(members: &Membership, own: u64) -> bool {
    let own = members.members.iter().find(|member| member.id == own);
    own.is_none_or(|own| own.is_learner)
}

/// The Raft thread's input queue.
pub type RaftInbox = Inbox<Input<Waiter>>;
