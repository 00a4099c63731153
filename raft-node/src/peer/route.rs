//! Decides where a peer is dialled, and which process is that peer.
//!
//! A copy of a data directory has the same cluster ID, member ID and incarnation as the original, and dials the same
//! peers. Only the address tells them apart, so **a member is the process that responds at its peer URLs**. Every process
//! has a random ID, and a Hello is accepted only from a process that this member's own dial has reached.
//!
//! ```text
//!   B has restarted:   B -> A   UNVERIFIED. B learns A's process from the refusal, and A dials without a delay
//!                      A -> B   accepted. A learns B's process, and B dials without a delay
//!                      B -> A   accepted
//!   C is a copy of B:  C -> A   UNVERIFIED every time, because A's dials reach B or nothing
//! ```
//! A member sends only on the connections that it has dialled, so a peer that it cannot dial is of no use to it anyway.

use std::{collections::VecDeque, net::IpAddr};

use tokio::time::Instant;

use crate::limits;

/// The URLs of one peer, and the processes that have used its ID.
#[derive(Default)]
pub(super) struct Route {
    /// The URLs at which automatic membership has found the peer.
    suggested: Vec<String>,
    /// The URLs in the member table.
    listed: Vec<String>,
    /// The URLs in the peer's last Hello. They can be newer than `listed` if the peer moved while this member was down.
    announced: Vec<String>,
    /// The process that last responded to a dial, even with a refusal.
    reached: u64,
    /// The process that last accepted a dial.
    connected: u64,
    /// The last process that responded to a dial with a release before the last.
    too_old: u64,
    /// The processes that were refused, oldest first.
    claimants: VecDeque<Claimant>,
}

/// A process that uses the peer's ID, and that no dial has reached.
struct Claimant {
    process: u64,
    address: IpAddr,
    first_seen: Instant,
    last_seen: Instant,
    /// Whether it has run at the same time as the peer, so that it cannot be the peer after a restart or a move.
    is_duplicate: bool,
}

/// The far end of an outbound connection.
pub(super) struct Destination {
    pub url: String,
    pub process: u64,
    /// The suggested URLs when the dial began.
    pub suggested: Vec<String>,
}

impl Route {
    pub fn new(listed: Vec<String>) -> Self {
        Self {
            listed,
            ..Self::default()
        }
    }

    /// Returns the URLs to dial, in order.
    pub fn urls(&self) -> Vec<String> {
        let mut urls = Vec::new();
        for url in self.suggested.iter().chain(&self.listed).chain(&self.announced) {
            if !urls.contains(url) {
                urls.push(url.clone());
            }
        }
        urls
    }

    pub fn suggested(&self) -> Vec<String> {
        self.suggested.clone()
    }

    /// Sets the suggested URLs. Returns whether they have changed.
    pub fn suggest(&mut self, urls: Vec<String>) -> bool {
        std::mem::replace(&mut self.suggested, urls) != self.suggested
    }

    /// Sets the URLs of the member table. Returns whether they have changed.
    pub fn list(&mut self, urls: Vec<String>) -> bool {
        let is_new = std::mem::replace(&mut self.listed, urls) != self.listed;
        if is_new {
            self.announced.clear();
        }
        is_new
    }

    /// Sets the announced URLs. Returns whether they have changed.
    pub fn announce(&mut self, urls: Vec<String>) -> bool {
        std::mem::replace(&mut self.announced, urls) != self.announced
    }

    /// Records that `process` has responded to a dial.
    pub fn reach(&mut self, process: u64) {
        self.reached = process;
        self.claimants.retain(|claimant| claimant.process != process);
    }

    /// Records that `process` has accepted a dial.
    pub fn connect(&mut self, process: u64) {
        self.connected = process;
    }

    /// Records that `process` has responded to a dial, and runs a release before the last.
    pub fn mark_too_old(&mut self, process: u64) {
        self.too_old = process;
        self.claimants.retain(|claimant| claimant.process != process);
    }

    /// Returns whether `process` is known to run a release before the last. The oldest ones send no process ID.
    pub fn is_too_old(&self, process: u64) -> bool {
        [0, self.too_old].contains(&process)
    }

    /// Returns whether `process`, which must have an ID, may connect as the peer.
    pub fn is_verified(&self, process: u64) -> bool {
        [self.reached, self.connected].contains(&process)
    }

    /// Returns why the connection to `destination` must be closed, if it must.
    pub fn supersedes(&self, destination: &Destination) -> Option<&'static str> {
        if self.connected != destination.process {
            return Some("the peer has restarted or moved");
        }
        let has_moved = self.suggested != destination.suggested && !self.suggested.contains(&destination.url);
        has_moved.then_some("the peer runs at its declared URLs")
    }

    /// Records a Hello of an unverified process. Returns whether it is the first one.
    pub fn refuse(&mut self, process: u64, address: IpAddr, now: Instant) -> bool {
        if let Some(known) = self.claimants.iter_mut().find(|known| known.process == process) {
            known.last_seen = now;
            return false;
        }
        if self.claimants.len() >= limits::PEER_CLAIMANTS_MAX {
            self.claimants.pop_front();
        }
        self.claimants.push_back(Claimant {
            process,
            address,
            first_seen: now,
            last_seen: now,
            is_duplicate: false,
        });
        true
    }

    /// Records that the peer is alive. Returns the addresses of the processes that this proves to be duplicates.
    pub fn hear(&mut self, now: Instant) -> Vec<IpAddr> {
        let overlaps = |claimant: &&mut Claimant| {
            !claimant.is_duplicate && now.duration_since(claimant.first_seen) >= limits::PEER_DUPLICATE_AFTER
        };
        let mark = |claimant: &mut Claimant| {
            claimant.is_duplicate = true;
            claimant.address
        };
        self.claimants.iter_mut().filter(overlaps).map(mark).collect()
    }

    pub fn is_duplicate(&self, process: u64) -> bool {
        let mut claimants = self.claimants.iter();
        claimants.any(|claimant| claimant.process == process && claimant.is_duplicate)
    }

    /// Returns the address of a duplicate that is still dialling.
    pub fn duplicate(&self, now: Instant) -> Option<IpAddr> {
        let is_active = |claimant: &&Claimant| {
            claimant.is_duplicate && now.duration_since(claimant.last_seen) < limits::PEER_DUPLICATE_REPORTED_FOR
        };
        self.claimants.iter().find(is_active).map(|claimant| claimant.address)
    }
}
