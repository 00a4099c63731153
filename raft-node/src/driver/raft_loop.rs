//! One iteration of the Raft event loop: feeds the inputs to the replica's `step` and executes its output.
//!
//! `scheduler.rs` decides which thread runs the loop.

use std::{
    sync::{Arc, PoisonError, atomic::Ordering},
    time::{Duration, Instant},
};

use api::status::{Queue, Status};
use host::{data_dir::state_directory::StateDirectory, unix_ms};
use proto::node::Lane;
use replica::{Committed, Input, MemberId, Output, RaftStatus, Replica, SnapshotToSend, Time};
use slog::{Logger, info, warn};
use tokio::sync::watch;

use super::{ApplyTask, Outcome, Published, RaftInbox, Waiter, log::LogTask, outcomes::Outcomes, scheduler::EventLoop};
use crate::{
    ending::End,
    inbox::{Inbox, Priority::Urgent, Unbounded, Wake, WakePolicy},
    peer::{PeerNet, SnapshotSource},
};

/// Maximum interval between status updates.
const PUBLISH_EVERY: Duration = Duration::from_secs(1);

/// The Raft event loop.
pub struct RaftLoop {
    pub replica: Replica<Waiter>,
    pub inbox: Arc<RaftInbox>,
    pub inputs: Vec<Input<Waiter>>,
    pub outcomes: Outcomes,
    pub log: Arc<Inbox<LogTask>>,
    pub apply: Arc<Inbox<ApplyTask>>,
    pub peers: Arc<PeerNet>,
    pub published: Arc<Published>,
    pub state_directory: StateDirectory,
    pub clock: Instant,
    pub published_at: Time,
    pub heartbeats_dropped: u64,
    pub last: RaftStatus,
    pub stopping: watch::Receiver<bool>,
    pub logger: Logger,
}

impl EventLoop for RaftLoop {
    /// Runs one iteration. Returns false when the member is stopping, or has lost its files.
    fn run_once(&mut self) -> bool {
        if *self.stopping.borrow() || self.published.ending.loss().is_some() {
            return false;
        }
        self.inbox.take(&mut self.inputs);
        let is_short_of_space = self.published.is_short_of_space.load(Ordering::Relaxed);
        self.replica.set_short_of_space(is_short_of_space);
        self.replica
            .hold_expiry(self.published.holds_expiry.load(Ordering::Relaxed));
        let catch_up_bytes_max = self.published.catch_up_bytes_max.load(Ordering::Relaxed);
        self.replica.set_catch_up_bytes_max(catch_up_bytes_max);
        self.replica.set_wall_clock(unix_ms() as u64);
        let output = self.replica.step(self.clock.elapsed(), self.inputs.drain(..));
        self.execute(output);
        self.publish();
        // Send the outcomes after publishing the status. An error response names the current leader, and this iteration
        // may have changed the leader.
        self.outcomes.send();
        let idle = self.replica.idle();
        let policy = WakePolicy {
            weight_min: idle.writes,
            ignores_quiet: idle.applied,
        };
        self.inbox.plan_sleep(self.clock + idle.until, policy);
        true
    }
}

impl RaftLoop {
    fn execute(&mut self, output: Output<Waiter>) {
        let mut committed = output.committed;
        if !committed.is_empty() && !can_wait(&committed, !output.writes.is_empty()) {
            let task = ApplyTask::Entries(std::mem::take(&mut committed), Instant::now());
            self.apply.push(task, Unbounded, Wake::Now(Urgent));
        }
        let sends = !output.frames.is_empty();
        for frame in output.frames {
            let urgent = frame.lane == Lane::Urgent;
            let forward = frame.forward();
            let sent = self.peers.send(frame.to.0, frame.lane, frame.frame);
            if sent == crate::peer::Sent::Dropped {
                self.heartbeats_dropped += u64::from(urgent);
                if let Some(request) = forward {
                    self.inbox
                        .push(Input::NotForwarded { request }, Unbounded, Wake::Now(Urgent));
                }
            }
        }
        if sends {
            self.peers.flush();
        }
        // Wakes the apply thread for entries that the previous iteration queued without waking it.
        self.apply.announce();
        if !committed.is_empty() {
            let task = ApplyTask::Entries(committed, Instant::now());
            self.apply.push(task, Unbounded, Wake::Batched(Urgent));
        }
        for write in output.writes {
            self.log.push(LogTask::Write(write), Unbounded, Wake::Batched(Urgent));
        }
        for (waiter, answer) in output.answers {
            self.outcomes.add(waiter, Outcome::Answered(answer));
        }
        if let Some(to) = output.truncate {
            self.log.push(LogTask::Truncate(to), Unbounded, Wake::Batched(Urgent));
        }
        for snapshot in output.send_snapshots {
            self.send_snapshot(snapshot);
        }
        for checkpoint in output.remove_checkpoints {
            let directory = self.state_directory.outgoing(checkpoint);
            self.apply
                .push(ApplyTask::Remove(directory), Unbounded, Wake::Now(Urgent));
        }
        if let Some(checkpoint) = output.make_checkpoint {
            let directory = self.state_directory.outgoing(checkpoint);
            self.apply
                .push(ApplyTask::Checkpoint(directory), Unbounded, Wake::Now(Urgent));
        }
        if let Some(install) = output.install {
            self.published.installing.store(1, Ordering::Relaxed);
            info!(self.logger, "installing snapshot"; "index" => install.at.index);
            self.log
                .push(LogTask::Install(install), Unbounded, Wake::Batched(Urgent));
        }
        self.log.announce();
        if let Some(members) = output.members {
            let others = members.members.iter();
            let others = others.map(|member| (member.id, member.peer_urls.clone())).collect();
            self.peers.set_peers(others, Arc::clone(&members));
            self.published.set_members(members);
        }
        if let Some(watermarks) = output.watermarks {
            self.published.watermarks.send_replace(watermarks);
        }
        for at in output.discard_snapshots {
            warn!(self.logger, "ignoring stale snapshot"; "index" => at.index);
            self.apply.push(ApplyTask::Forget(at), Unbounded, Wake::Now(Urgent));
        }
    }

    fn send_snapshot(&self, snapshot: SnapshotToSend) {
        let SnapshotToSend {
            to,
            checkpoint,
            at,
            message,
        } = snapshot;
        info!(self.logger, "sending snapshot"; "to" => %to, "index" => at.index);
        let source = SnapshotSource {
            id: checkpoint,
            index: at.index,
            term: at.term,
            directory: self.state_directory.outgoing(checkpoint),
            install: message,
        };
        self.peers.send_snapshot(to.0, source);
    }

    fn publish(&mut self) {
        let raft = self.replica.status();
        if raft.departures != self.last.departures
            && let Some(why) = raft.departure
        {
            info!(self.logger, "this member leads no more"; "why" => why.text(), "term" => raft.term);
        }
        let leadership = (raft.leader, raft.term, raft.role, raft.serving, raft.is_behind);
        let previous = (
            self.last.leader,
            self.last.term,
            self.last.role,
            self.last.serving,
            self.last.is_behind,
        );
        let has_same_space =
            (raft.room.accepts_puts, raft.pause.is_some()) == (self.last.room.accepts_puts, self.last.pause.is_some());
        // Publish role changes and a full disk immediately. Otherwise, Raft's own fields may be up to one tick stale, and the other
        // threads' counters up to 1 s.
        let now = self.clock.elapsed();
        let age = now.saturating_sub(self.published_at);
        if leadership == previous
            && has_same_space
            // A linearizable read must find the terms of all entries that it has seen.
            && Arc::ptr_eq(&raft.terms, &self.last.terms)
            && (age < replica::limits::TICK || (*raft == self.last && age < PUBLISH_EVERY))
        {
            return;
        }
        self.published_at = now;
        self.log_rollback(raft);
        self.log_pause(raft);
        if raft.leader != self.last.leader || raft.role != self.last.role {
            info!(self.logger, "raft status changed"; "role" => format!("{:?}", raft.role),
                "term" => raft.term, "leader" => format!("{:x}", MemberId::to_raw(raft.leader)),
                "committed" => raft.committed, "last" => raft.last_index);
        }
        let has_fallen_behind = raft.is_behind && !self.last.is_behind;
        self.last = raft.clone();
        self.published.status.store(Arc::new(self.status()));
        set_if_new(&self.published.leader, MemberId::to_raw(self.last.leader));
        set_if_new(&self.published.serving, self.last.serving);
        if has_fallen_behind || !has_same_space {
            // This wakes the lifecycle, which then polls the status.
            self.published.serving.send_modify(|_| {});
        }
        if self.last.is_diverged {
            let reason = "a leader has committed entries that conflict with its log";
            self.published.ending.raise(End::Diverged(reason.to_owned()));
        }
    }

    fn log_rollback(&self, raft: &RaftStatus) {
        if raft.rollbacks != self.last.rollbacks {
            warn!(self.logger, "the data directory is an old copy: this member does not vote or count toward a quorum \
                until a leader and all other voters are reachable"; "term" => raft.term, "last" => raft.last_index);
        }
        if !raft.is_fenced && (self.last.is_fenced || raft.rollbacks != self.last.rollbacks) {
            info!(self.logger, "this member is safe again after the rollback of its data directory"; "term" => raft.term);
        }
    }

    fn log_pause(&self, raft: &RaftStatus) {
        match (self.last.pause, raft.pause) {
            (None, Some(pause)) => warn!(self.logger, "the disk is full: this member is paused until space is freed";
                "missing_mib" => pause.missing_bytes.div_ceil(1 << 20)),
            (Some(_), None) => info!(self.logger, "the disk has space again: this member resumes"),
            _ => {}
        }
    }

    fn status(&self) -> Status {
        let previous = self.published.status.load();
        Status {
            raft: self.last.clone(),
            flushed_index: self.published.flushed.load(Ordering::Relaxed),
            log_bytes: self.published.log_bytes.load(Ordering::Relaxed),
            heartbeat_send_failures: self.heartbeats_dropped,
            slow_applies: self.published.slow_applies.load(Ordering::Relaxed),
            snapshot_installing: self.published.installing.load(Ordering::Relaxed) > 0,
            snapshots_installed: self.published.installed.load(Ordering::Relaxed),
            queues: self.queues(),
            timings: self
                .published
                .timings
                .lock()
                .unwrap_or_else(PoisonError::into_inner)
                .clone(),
            ..(**previous).clone()
        }
    }

    fn queues(&self) -> Vec<Queue> {
        let queue = |name, depth: usize, capacity: usize, dropped| Queue {
            name,
            depth: depth as u64,
            capacity: capacity as u64,
            dropped,
        };
        vec![
            queue(
                "raft",
                self.inbox.len(),
                replica::limits::RAFT_INBOX_MAX,
                self.inbox.refused(),
            ),
            queue("log", self.log.len(), 0, 0),
            queue("apply", self.apply.len(), 0, 0),
            queue(
                "proposals",
                self.last.proposals_waiting,
                replica::limits::PROPOSALS_WAITING_MAX,
                0,
            ),
            queue("reads", self.last.reads_waiting, replica::limits::READS_WAITING_MAX, 0),
        ]
    }
}

/// Returns whether waking the apply thread can be deferred to the next iteration. That is the case if a log write is in
/// progress and no client waits for these entries. Waking the apply thread now could preempt this thread and delay the
/// acknowledgement of the write to the leader.
fn can_wait<W>(committed: &[Committed<W>], is_writing: bool) -> bool {
    is_writing && committed.iter().all(|entry| entry.waiters.is_empty())
}

fn set_if_new<T: PartialEq>(sender: &watch::Sender<T>, value: T) {
    sender.send_if_modified(|old| {
        let is_new = *old != value;
        *old = value;
        is_new
    });
}

#[cfg(test)]
mod tests {
    use kv::LogEntry;

    use super::*;

    #[test]
    fn entries_with_waiting_clients_wake_apply_thread_immediately() {
        let entries = |waiters: &[Vec<(usize, ())>]| {
            let committed = waiters.iter().map(|waiters| Committed {
                entry: LogEntry::default(),
                waiters: waiters.clone(),
            });
            committed.collect::<Vec<_>>()
        };
        let (unawaited, awaited) = (entries(&[vec![], vec![]]), entries(&[vec![], vec![(0, ())]]));
        assert!(can_wait(&unawaited, true));
        assert!(!can_wait(&awaited, true));
        assert!(
            !can_wait(&unawaited, false),
            "without a write, no further iteration is guaranteed"
        );
    }
}
