//! Tracks which peers the leader can reach, and for how long it has been able to.
//!
//! A paused peer takes no entries, so it counts as unreachable. It only still confirms its leader, which can then serve
//! reads and tell it how much space it needs.

use std::collections::{BTreeMap, BTreeSet};

use super::timing::AdaptiveTiming;
use crate::{
    consensus::Raft,
    member_id::MemberId,
    status::RaftStatus,
    time::{ProcessStall, Time},
};

/// The leader's contacts with its peers since it was elected.
pub struct Contacts {
    led_since: Time,
    heard: BTreeMap<MemberId, Contact>,
    /// The peers whose last frame said that they are paused. Followers track them too.
    paused: BTreeSet<MemberId>,
    silence_max: Time,
}

/// The contact history of one member.
#[derive(Clone, Copy)]
struct Contact {
    /// Time of the first contact, reset after a gap of at least `silence_max`.
    since: Time,
    last: Time,
}

impl Contacts {
    pub fn new(silence_max: Time) -> Self {
        Self {
            led_since: Time::ZERO,
            heard: BTreeMap::new(),
            paused: BTreeSet::new(),
            silence_max,
        }
    }

    /// Returns how long a peer may be silent and still count as reachable.
    pub fn silence_max(&self) -> Time {
        self.silence_max
    }

    pub fn set_silence_max(&mut self, silence_max: Time) {
        self.silence_max = silence_max;
    }

    /// Starts a new history, because this member has become leader.
    pub fn restart(&mut self, now: Time) {
        self.led_since = now;
        self.heard.clear();
    }

    pub fn record(&mut self, id: MemberId, now: Time) {
        let heard = self.heard.entry(id).or_insert(Contact { since: now, last: now });
        if now.saturating_sub(heard.last) >= self.silence_max {
            heard.since = now;
        }
        heard.last = now;
    }

    /// Records whether member `id` is paused. One that has resumed is reachable since `now`.
    pub fn record_pause(&mut self, id: MemberId, is_paused: bool, now: Time) {
        if is_paused {
            self.paused.insert(id);
        } else if self.paused.remove(&id)
            && let Some(heard) = self.heard.get_mut(&id)
        {
            heard.since = now;
        }
    }

    /// Marks member `id` as unreachable, even if it sent a message recently.
    pub fn forget(&mut self, id: MemberId) {
        self.heard.remove(&id);
    }

    /// Returns how long a member has been continuously reachable, or `None` if it is unreachable.
    pub fn reachable_for(&self, id: MemberId, now: Time) -> Option<Time> {
        let heard = self.heard.get(&id).filter(|_| !self.paused.contains(&id))?;
        (now.saturating_sub(heard.last) < self.silence_max).then(|| now.saturating_sub(heard.since))
    }

    /// Returns how long this member has been leader.
    pub fn leader_duration(&self, now: Time) -> Time {
        now.saturating_sub(self.led_since)
    }

    /// Returns whether member `id` sent a message within the last `timeout`. The start of this member's leadership
    /// counts as a message from every member.
    pub fn was_heard_within(&self, id: MemberId, now: Time, timeout: Time) -> bool {
        let at = self.heard.get(&id).map_or(Time::ZERO, |heard| heard.last);
        now.saturating_sub(at.max(self.led_since)) < timeout
    }

    /// Returns whether this leader has had no contact with a quorum for one election timeout. raft-rs's check-quorum
    /// runs only once per election timeout, so on its own it lets a partitioned leader block clients for up to two.
    pub fn has_lost_quorum(&self, raft: &Raft, timing: &AdaptiveTiming, now: Time) -> bool {
        let (own, voters) = (raft.id(), raft.voters());
        let timeout = |voter| timing.election_timeout_at(timing.round_trip_to(voter));
        let is_reachable = |voter: &&MemberId| **voter == own || self.was_heard_within(**voter, now, timeout(**voter));
        voters.iter().filter(is_reachable).count() <= voters.len() / 2 && voters.contains(&own)
    }

    pub fn report(&self, status: &mut RaftStatus) {
        status.paused_peers.clone_from(&self.paused);
    }

    pub fn discount(&mut self, stall: ProcessStall) {
        stall.discount(&mut self.led_since);
        for heard in self.heard.values_mut() {
            stall.discount(&mut heard.last);
        }
    }
}
