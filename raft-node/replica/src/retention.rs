//! Decides how much of the log to keep, and truncates the rest.
//!
//! Every member keeps the entries that its state machine has not flushed. The leader also keeps the configured number
//! of catch-up entries for members that are down. Beyond those, it keeps the entries that a follower needs while that
//! follower receives a snapshot or makes progress, up to a limit in bytes. Without them, a follower on a slow link
//! would need one snapshot after another.

use std::collections::BTreeMap;

use raft::ProgressState;

use super::{Replica, Time};
use crate::{
    limits,
    log::{EntryId, LogReader},
};

/// The followers' recent progress, and the limit on the log that the leader keeps for them.
pub(super) struct Retention {
    followers: BTreeMap<u64, Follower>,
    bytes_max: u64,
}

impl Default for Retention {
    fn default() -> Self {
        Self {
            followers: BTreeMap::new(),
            bytes_max: limits::CATCH_UP_LOG_BYTES,
        }
    }
}

#[derive(Default)]
struct Follower {
    matched: u64,
    /// When the follower last acknowledged a new entry, had the whole log or was receiving a snapshot.
    progressed_at: Time,
    /// Whether the follower lagged by more than the catch-up entries at that time.
    is_catching_up: bool,
}

impl<W, R: LogReader> Replica<W, R> {
    /// Sets the maximum size of the log that is kept for followers that are catching up.
    pub fn set_catch_up_bytes_max(&mut self, bytes: u64) {
        self.retention.bytes_max = bytes;
    }

    /// Truncates the log view if enough entries can be removed. Returns the last removed entry, or `None` if nothing
    /// was removed.
    pub(super) fn truncate(&mut self) -> Option<EntryId> {
        let view = self.raw.store();
        let (first, last) = (view.truncated().index, view.last().index);
        let mut keep_from = last.saturating_sub(self.catch_up_entries());
        let progress = self.raw.raft.prs();
        // Drop the catch-up entries early only if every member is active. An inactive member may be down only briefly,
        // or check-quorum may just have reset `recent_active`, which it does several times a second.
        if self.leads() && progress.iter().all(|(_, p)| p.recent_active) {
            let slowest = progress.iter().map(|(_, p)| p.matched).min();
            keep_from = keep_from.max(slowest.unwrap_or(0).min(last));
        } else if !self.leads() {
            // A follower keeps few old entries, because it needs them only if it becomes leader. At that point, each
            // peer either lags only slightly or lags so far that it needs a snapshot anyway.
            keep_from = keep_from.max(view.mebibytes().last_before(limits::FOLLOWER_LOG_MEBIBYTES));
        }
        let needed = self.kept_for_followers(first, last);
        let view = self.raw.store();
        let to = keep_from.min(self.disk.flushed.index).min(needed);
        // Truncate many entries at a time, because each truncation costs a disk write.
        let is_step = to >= first + limits::TRUNCATE_STEP.min(self.catch_up_entries().max(1));
        if !is_step && view.mebibytes().until(to) < limits::TRUNCATE_STEP_MEBIBYTES {
            return None;
        }
        let term = raft::Storage::term(view, to).expect("the entry lies between the first and the last");
        let to = EntryId { index: to, term };
        self.raw.mut_store().truncate(to);
        Some(to)
    }

    /// Records the followers' progress, and returns the index after which the log must be kept for them. The log holds
    /// the entries after `truncated`, up to `last`.
    fn kept_for_followers(&mut self, truncated: u64, last: u64) -> u64 {
        let (now, leads, catch_up) = (self.now, self.leads(), self.catch_up_entries());
        let Retention { followers, bytes_max } = &mut self.retention;
        let progress = self.raw.raft.prs();
        followers.retain(|id, _| leads && progress.get(*id).is_some());
        let oldest = self.raw.store().mebibytes().last_before((*bytes_max >> 20) as usize);
        let mut kept = u64::MAX;
        for (id, p) in progress.iter().filter(|(id, _)| leads && **id != self.id) {
            let follower = followers.entry(*id).or_default();
            let is_receiving = p.state == ProgressState::Snapshot;
            if is_receiving || p.matched > follower.matched || p.matched == last {
                follower.progressed_at = now;
                follower.is_catching_up = is_receiving || p.matched.saturating_add(catch_up) < last;
            }
            follower.matched = p.matched;
            let needed = match p.state {
                ProgressState::Snapshot => p.pending_snapshot,
                ProgressState::Replicate if p.next_idx > truncated => p.matched.max(truncated),
                // The follower is installing its snapshot, or its connection broke during the catch-up.
                ProgressState::Probe if follower.is_catching_up => p.next_idx - 1,
                ProgressState::Replicate | ProgressState::Probe => continue,
            };
            let is_stalled = now.saturating_sub(follower.progressed_at) >= limits::CATCH_UP_STALL_MAX;
            if !is_stalled && needed >= truncated.max(oldest) {
                kept = kept.min(needed);
            }
        }
        kept
    }
}
