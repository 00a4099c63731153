//! Cancels the watches whose keys have moved to another cluster.
//!
//! The destination continues at the revision at which the source closed the keys, and uses the later ones for changes of
//! its own. A watch that learned such a revision from the source would skip those changes when it resumes there.
//!
//! A cluster that has moved all its keys stays at its final revision. It cancels its watches after
//! [`MOVED_WATCH_DELAY`], each once it has been sent all events.

use std::{future::pending, pin::Pin};

use kv::{Compacted, View};
use proto::{Error, KeyRange, Reason};
use tokio::time::{Sleep, sleep};
use tonic::metadata::MetadataMap;

use super::Session;
use crate::{
    lifecycle::library::Library,
    limits::MOVED_WATCH_DELAY,
    member::Member,
    rpc::{audit::Via, metadata::is_dipper_client},
};

/// The way in which a client is told that the keys of its watch have moved.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum MoveNotice {
    /// The watch is canceled or refused with the reason. It can resume on the destination, whereas a compaction would
    /// make Kubernetes list again.
    Reason,
    /// The same, and a refusal also ends the stream. Node's `etcd3` creates no further watch on it, but reopens it.
    ReasonAndNewStream,
    /// The watch is canceled as compacted, which is the only cancellation that python-etcd3 and others report, and that
    /// `etcd grpc-proxy` forwards. The client then lists the keys, and gets the refusal.
    Compaction,
}

impl MoveNotice {
    pub(super) fn for_client(via: Via, metadata: &MetadataMap) -> Self {
        match Library::of(metadata.as_ref()) {
            Library::EtcdGo | Library::Java => Self::Reason,
            Library::Node => Self::ReasonAndNewStream,
            _ if via == Via::Console || is_dipper_client(metadata.as_ref()) => Self::Reason,
            Library::Go | Library::Grpc | Library::Unknown => Self::Compaction,
        }
    }
}

/// A stream's record of the move that has closed the whole cluster.
pub(super) struct Closure {
    /// The member ID of the move's alarm.
    alarm_id: u64,
    /// `None` once it has passed.
    delay: Option<Pin<Box<Sleep>>>,
}

impl Closure {
    /// Resolves once, when the delay of `closure` passes.
    pub(super) async fn delay_ends(closure: Option<&mut Self>) {
        if let Some(closure) = closure
            && let Some(delay) = &mut closure.delay
        {
            delay.await;
            closure.delay = None;
        } else {
            pending::<()>().await;
        }
    }
}

impl<M: Member> Session<M> {
    /// Starts the delay when a move has closed the cluster, and drops it when that move is abandoned.
    pub(super) fn track_closure(&mut self, view: &View<M::Engine>) {
        let alarm_id = view.move_alarm_id();
        if alarm_id != self.closure.as_ref().map(|closure| closure.alarm_id) {
            self.closure = alarm_id.map(|alarm_id| Closure {
                alarm_id,
                delay: Some(Box::pin(sleep(MOVED_WATCH_DELAY))),
            });
        }
    }

    /// Cancels the watches that have had all their events, if the cluster has been closed for the whole delay.
    pub(super) fn cancel_if_closed(&mut self) {
        let Some(Closure { alarm_id, delay: None }) = self.closure else {
            return;
        };
        let view = self.context.member.view();
        if view.move_alarm_id() != Some(alarm_id) {
            return;
        }
        // Only then are all marks set.
        let watchers = self.context.member.watchers();
        if watchers.notified() < view.revision() {
            return watchers.wake_after(&self.stream, view.revision());
        }
        let complete = self
            .cursors
            .iter()
            .filter(|(_, cursor)| cursor.progress_from().is_some());
        let complete: Vec<_> = complete.map(|(watch_id, _)| *watch_id).collect();
        if complete.is_empty() {
            return;
        }
        let error = Reason::ClusterMoved.error();
        let error = match view.departure() {
            Some(departure) => Error::Moved(format!(
                "{} to the cluster at {}",
                error.text(),
                departure.other_endpoints
            )),
            None => error,
        };
        for watch_id in complete {
            if self.move_notice == MoveNotice::Compaction {
                let compact_revision = view.revision() + 1;
                self.cancel_as_compacted(watch_id, Compacted { compact_revision }, Some(&error));
            } else {
                self.cancel_with(watch_id, &error);
            }
        }
    }

    /// Returns the error that ends the stream, if a refused watch of the moved `range` blocks the client's other watches.
    pub(super) fn reopen_if_blocked(&self, range: &KeyRange) -> Result<(), Error> {
        let is_moved = || self.context.member.view().moved().has_left(range);
        if self.move_notice == MoveNotice::ReasonAndNewStream && is_moved() {
            return Err(Library::Node.stream_error());
        }
        Ok(())
    }

    /// Returns the revision that progress notifications may report, after canceling the watches that it is too late for.
    pub(super) fn progress_revision(&mut self) -> i64 {
        let notified = self.context.member.watchers().notified();
        // This view is at least as new as `notified`.
        self.cancel_moved(&self.context.member.view());
        notified
    }

    /// Returns the header revision of a response that cancels or refuses a watch of `range`, whose next revision is
    /// `next`. A client may resume after it, so for moved keys it is the last revision that the watch has covered.
    pub(super) fn cancel_revision(&self, range: &KeyRange, next: i64) -> i64 {
        let view = self.context.member.view();
        match view.moved().check(range) {
            Ok(_) => view.revision(),
            Err(_) => next.max(1) - 1,
        }
    }

    /// Cancels the watches that a move affects, if one has begun or ended since the last call.
    pub(super) fn cancel_moved(&mut self, view: &View<M::Engine>) {
        let epoch = view.moved().epoch(view.revision());
        if std::mem::replace(&mut self.moved_epoch, epoch) != epoch {
            for watch_id in self.cursors.keys().copied().collect::<Vec<_>>() {
                self.cancel_if_moved(watch_id, view);
            }
        }
    }

    /// Cancels a watch if its keys have moved, or if it spans keys that have left or arrived since its last revision.
    pub(super) fn cancel_if_moved(&mut self, watch_id: i64, view: &View<M::Engine>) {
        let Some(cursor) = self.cursors.get(&watch_id) else {
            return;
        };
        let moved = view.moved();
        let range = cursor.range();
        match moved.check(range) {
            Err(error) if self.move_notice != MoveNotice::Compaction && moved.has_left(range) => {
                self.cancel_with(watch_id, &error);
            }
            Err(error) => {
                let compact_revision = moved.closed_at(range) + 1;
                self.cancel_as_compacted(watch_id, Compacted { compact_revision }, Some(&error));
            }
            Ok(_) if cursor.next() < moved.first_watchable(range, view.revision()) => {
                let compact_revision = view
                    .compact_revision()
                    .max(moved.first_watchable(range, view.revision()));
                self.cancel_compacted(watch_id, Compacted { compact_revision });
            }
            Ok(_) => {}
        }
    }
}
