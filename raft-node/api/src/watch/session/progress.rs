//! Progress notifications. Each carries the index's `notified` revision, and is sent only after the watch has pulled
//! its events up to that revision; see `index`.
//!
//! ```text
//!   requested   once per request, for the whole stream, or for each watch once the member has canceled one
//!   periodic    for each idle watch with `progress_notify`
//!   follow-up   for each watch with `progress_notify`, when the revision advances shortly after a request
//!   final       before the member ends the stream, for each quiet watch that has `progress_notify` or would resume
//!               at a compacted revision; below `notified` if an event is unsent
//! ```
//! Follow-ups are for Kubernetes. Its API server serves a consistent read once a watch has reported the current
//! revision, but requests progress at most every 100 ms. A read between two requests would wait for the second.

use std::{pin::Pin, time::Duration};

use tokio::time::{Instant, Sleep, sleep};

use super::{Cursor, NO_WATCH, Session};
use crate::{
    limits::{FOLLOW_UP_EVERY, FOLLOW_UP_PERIOD, FOLLOW_UP_WATCHES_MAX},
    member::Member,
};

/// The schedule of one stream's progress notifications.
pub(super) struct Progress {
    /// The revision at which the client sent its pending progress request, if any.
    pub(super) requested_at: Option<i64>,
    /// Whether a request is answered for each watch instead of for the stream. Set once the member has canceled a watch
    /// with a reason: etcd's Go client panics with "send on closed channel" if a stream-wide notification arrives before
    /// it has cleaned up that watch (etcd issue 21969).
    pub(super) is_per_watch: bool,
    /// The timer is reused, because creating one costs more than the rest of an iteration.
    pub(super) timer: Pin<Box<Sleep>>,
    interval: Duration,
    periodic_at: Instant,
    follow_up_until: Instant,
    /// The revision of the last requested or follow-up notification.
    reported: i64,
}

impl Progress {
    pub(super) fn new(interval: Duration, stream: usize) -> Self {
        let (now, interval) = (Instant::now(), spread(interval, stream));
        let timer = Box::pin(sleep(interval));
        Self {
            requested_at: None,
            is_per_watch: false,
            periodic_at: timer.deadline(),
            timer,
            interval,
            follow_up_until: now,
            reported: 0,
        }
    }

    /// Sets the timer to the next follow-up or periodic notification.
    fn reset_timer(&mut self, now: Instant) {
        let due = if now < self.follow_up_until {
            self.periodic_at.min(now + FOLLOW_UP_EVERY)
        } else {
            self.periodic_at
        };
        self.timer.as_mut().reset(due);
    }
}

impl<M: Member> Session<M> {
    /// Responds to a progress request once all events up to the revision of that request have been sent.
    pub(super) fn respond_to_progress(&mut self) {
        let Some(requested) = self.progress.requested_at else {
            return;
        };
        if self.cursors.is_empty() {
            self.progress.requested_at = None;
            return;
        }
        if !self.lagging.is_empty() {
            return;
        }
        // Read `notified` before checking the marks, so that all marks up to that revision are already set.
        let notified = self.progress_revision();
        let needed = self
            .cursors
            .values()
            .try_fold(requested, |needed, cursor| Some(needed.max(cursor.progress_from()?)));
        match needed {
            Some(needed) if needed <= notified => {
                self.progress.requested_at = None;
                self.send_requested_progress(notified);
                self.begin_follow_ups(notified);
            }
            Some(needed) => self.context.member.watchers().wake_after(&self.stream, needed),
            // A watch has a pending mark. That mark has also woken the stream, so the next iteration tries again.
            None => {}
        }
    }

    fn send_requested_progress(&mut self, revision: i64) {
        if self.progress.is_per_watch {
            for &watch_id in self.cursors.keys() {
                self.outbox.push(self.response(watch_id, revision));
            }
        } else {
            self.outbox.push(self.response(NO_WATCH, revision));
        }
    }

    /// Tells the client where to resume its watches. It would otherwise resume a quiet watch after its last event, which
    /// may have been compacted long ago.
    pub(super) fn send_final_progress(&mut self) {
        let notified = self.progress_revision();
        let compact_revision = self.context.member.view().compact_revision();
        let cursors = self.cursors.iter_mut();
        let mut revisions: Vec<_> = cursors
            .filter_map(|(&id, cursor)| Some((id, cursor.final_progress(notified, compact_revision)?)))
            .collect();
        revisions.sort_unstable();
        for (watch_id, revision) in revisions {
            self.outbox.push(self.response(watch_id, revision));
        }
    }

    fn begin_follow_ups(&mut self, revision: i64) {
        if self.cursors.len() <= FOLLOW_UP_WATCHES_MAX && self.cursors.values().any(Cursor::wants_progress) {
            let now = Instant::now();
            (self.progress.follow_up_until, self.progress.reported) = (now + FOLLOW_UP_PERIOD, revision);
            self.progress.reset_timer(now);
        }
    }

    /// Handles the expiry of the timer.
    pub(super) fn send_due_progress(&mut self) {
        let now = Instant::now();
        if now >= self.progress.periodic_at {
            self.progress.periodic_at = now + self.progress.interval;
            self.notify_idle_watches();
        } else {
            self.follow_up();
        }
        self.progress.reset_timer(now);
    }

    /// Reports a new revision to the watches that accept progress notifications, if none of them has pending events.
    fn follow_up(&mut self) {
        let notified = self.progress_revision();
        let watches = || self.cursors.iter().filter(|(_, cursor)| cursor.wants_progress());
        if notified > self.progress.reported && watches().all(|(_, cursor)| has_seen_all(cursor, notified)) {
            self.progress.reported = notified;
            for (&watch_id, _) in watches() {
                self.outbox.push(self.response(watch_id, notified));
            }
        }
    }

    fn notify_idle_watches(&mut self) {
        let notified = self.progress_revision();
        let mut quiet = Vec::new();
        for (&watch_id, cursor) in self.cursors.iter_mut().filter(|(_, cursor)| cursor.wants_progress()) {
            if cursor.take_quiet() && has_seen_all(cursor, notified) {
                quiet.push(watch_id);
            }
        }
        for watch_id in quiet {
            self.outbox.push(self.response(watch_id, notified));
        }
    }
}

/// Returns whether the watch has pulled all its events up to `notified`, which the caller must have read first.
fn has_seen_all(cursor: &Cursor, notified: i64) -> bool {
    cursor.progress_from().is_some_and(|needed| needed <= notified)
}

/// Adds up to 10% of jitter to `interval`, derived from the stream's number, so that streams do not all send progress
/// notifications together.
fn spread(interval: Duration, stream: usize) -> Duration {
    interval + interval * u32::try_from(stream % 11).expect("it is below 11") / 100
}
