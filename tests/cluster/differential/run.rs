//! Runs each step on both systems. Responses are compared immediately. Watch events are compared at checkpoints.
//!
//! Revisions must match exactly at every step, so an extra revision is detected in the next response.

use std::{
    collections::{BTreeMap, VecDeque},
    time::{Duration, Instant},
};

use proto::{
    KeyRange,
    etcdserverpb::WatchCreateRequest,
    mvccpb::{Event, event::EventType},
};
use testkit::request::{self, CompactExt, RangeExt, WatchExt};

use super::{
    compare::{canonical, print_allowed},
    concurrent,
    generate::{self, Known, Random, STREAMS},
    request::{Answer, Request},
    side::{Side, refused},
    watching::WatchStream,
};

/// Number of steps between comparisons of all watches and the whole state.
const CHECKPOINT_EVERY: usize = 250;
/// Number of steps between phases of concurrent writes.
const CONCURRENT_EVERY: usize = 4000;
/// Time to wait for etcd to sync a historical watch: three iterations of its 100 ms sync loop.
const SYNCED_WITHIN: Duration = Duration::from_millis(300);
/// Number of preceding steps printed with a difference.
const SHOWN_BEFORE: usize = 4;

/// The two systems under comparison, and what the test knows about their state.
pub struct Pair {
    pub oracle: Side,
    pub subject: Side,
    known: Known,
    /// Reference watch on the oracle. It receives every event since revision 2, from which the expected events of the
    /// other watches are derived.
    truth: WatchStream,
    opened: [Vec<Opened>; STREAMS],
    opened_in_the_past: Option<Instant>,
    recent: VecDeque<String>,
    pub differences: Vec<String>,
    differences_max: usize,
    pub asked: BTreeMap<&'static str, usize>,
}

/// A watch that the test has opened on both systems.
struct Opened {
    id: i64,
    request: WatchCreateRequest,
    start: i64,
    /// Last revision for which the watch must deliver events, or `None` while it has not been canceled.
    until: Option<i64>,
    /// The compaction revision at the time the watch was opened.
    compact_revision: i64,
}

/// Returns whether the oracle's response to `request` depends on timing, in which case the request is skipped.
///
/// etcd 3.7 ignores a progress request while any watch on the stream is unsynced. Its HashKV reports the previous
/// compaction until the latest compaction is complete on disk. Both requests are still tested against older versions.
fn depends_on_the_moment(request: &Request, oracle: (u32, u32)) -> bool {
    oracle >= (3, 7) && matches!(request, Request::Progress { .. } | Request::HashKv(_))
}

impl Pair {
    /// Pairs two systems, which must both be freshly started.
    pub async fn new(oracle: Side, subject: Side, differences_max: usize) -> Pair {
        let mut truth = WatchStream::open(&oracle.rpcs[0], 0);
        let everything = request::watch_all().start_revision(2);
        truth.create(everything).await;
        Pair {
            oracle,
            known: Known {
                revision: 1,
                compact_revision: -1,
                // Before etcd 3.7, a member skips a transaction's ranges if its client is connected to another member.
                // A failing range then makes the members diverge (etcd #18667).
                txn_ranges_may_fail: subject.version >= (3, 7) || subject.rpcs.len() == 1,
                watches: [0; STREAMS],
            },
            subject,
            truth,
            opened: [const { Vec::new() }; STREAMS],
            opened_in_the_past: None,
            recent: VecDeque::new(),
            differences: Vec::new(),
            differences_max,
            asked: BTreeMap::new(),
        }
    }

    /// Returns the revision of the last response.
    pub fn revision(&self) -> i64 {
        self.known.revision
    }

    /// Generates `ops` requests from `seed` and runs them on both systems. Records mismatches in `self.differences`.
    pub async fn run(&mut self, seed: u64, ops: usize) {
        let started = Instant::now();
        println!("seed {seed} (DIPPER_SEED), {ops} operations (DIPPER_OPS)");
        print_allowed(self.oracle.version, self.subject.version);
        let mut random = Random::new(seed);
        for i in 1..=ops {
            let request = generate::request(&mut random, &self.known);
            if !depends_on_the_moment(&request, self.oracle.version) {
                self.step(&request).await;
            }
            if i % CHECKPOINT_EVERY == 0 || i == ops {
                self.checkpoint(&mut random).await;
            }
            if i % CONCURRENT_EVERY == CONCURRENT_EVERY / 2 {
                self.concurrent_phase(&mut random).await;
            }
            if self.differences.len() >= self.differences_max {
                println!("stopped after step {i}");
                break;
            }
        }
        println!(
            "asked in {:?}, up to revision {}: {:?}",
            started.elapsed(),
            self.known.revision,
            self.asked
        );
    }

    /// Runs one step on both systems concurrently.
    pub async fn step(&mut self, request: &Request) {
        *self.asked.entry(name(request)).or_default() += 1;
        match request {
            Request::Watch { stream, request } => self.open_watch(*stream, request).await,
            Request::CancelWatch { stream, id } => self.cancel_watch(*stream, *id).await,
            Request::Progress { stream } => self.progress(*stream).await,
            Request::CloseStream { stream } => self.close_stream(*stream).await,
            // Deliver all pending events first. An event that is delivered after a compaction may lack its `prev_kv`.
            Request::Compact(_) => {
                self.settle_all().await;
                self.await_synced().await;
                self.ask(request).await;
            }
            _ => self.ask(request).await,
        }
    }

    /// Waits until etcd has synced recently opened historical watches, which it does every 100 ms. etcd cancels an
    /// unsynced watch if a compaction passes its start revision. The sync cannot be observed on a watch with no events
    /// to deliver, so this function sleeps.
    async fn await_synced(&self) {
        if let Some(opened) = self.opened_in_the_past {
            tokio::time::sleep_until(tokio::time::Instant::from_std(opened + SYNCED_WITHIN)).await;
        }
    }

    async fn ask(&mut self, request: &Request) {
        let (oracle, subject) = tokio::join!(self.oracle.answer(request), self.subject.answer(request));
        if let (Request::Compact(compact), Answer::Compact(_)) = (request, &oracle) {
            self.known.compact_revision = compact.revision;
        }
        self.known.revision = self.known.revision.max(oracle.revision());
        self.judge(request, oracle, subject);
    }

    fn judge(&mut self, request: &Request, oracle: Answer, subject: Answer) {
        let (oracle, subject) = canonical(request, oracle, self.oracle.version, subject, self.subject.version);
        if oracle == subject {
            if self.recent.len() == SHOWN_BEFORE {
                self.recent.pop_front();
            }
            self.recent.push_back(format!("{request:?}\n    -> {oracle:?}"));
            return;
        }
        self.difference(format!("{request:?}\n  oracle:  {oracle:?}\n  subject: {subject:?}"));
    }

    pub fn difference(&mut self, what: impl std::fmt::Display) {
        let before: Vec<String> = self
            .recent
            .drain(..)
            .map(|step| format!("  before: {step}\n"))
            .collect();
        let known = format!(
            "revision {}, compacted {}",
            self.known.revision, self.known.compact_revision
        );
        self.differences.push(format!("{}at {known}: {what}", before.concat()));
    }

    async fn open_watch(&mut self, slot: usize, request: &WatchCreateRequest) {
        // etcd rejects negative start revisions since 3.6.6. The behaviour of older versions is unspecified.
        let negative_refused = (3, 6);
        let negative = request.start_revision < 0;
        if negative && self.subject.version < negative_refused {
            return;
        }
        self.known.watches[slot] += 1;
        let oracle_version = self.oracle.version;
        let (oracle, subject) = tokio::join!(self.oracle.stream(slot), self.subject.stream(slot));
        if negative && oracle_version < negative_refused {
            subject.create(request.clone()).await;
            self.judge_negative_start(slot);
            return;
        }
        tokio::join!(oracle.create(request.clone()), subject.create(request.clone()));
        let created = oracle
            .log
            .controls
            .last()
            .filter(|created| created.created && !created.canceled)
            .cloned();
        let Some(created) = created else { return };
        let start = match request.start_revision {
            0 => created.header.as_ref().map_or(0, |header| header.revision) + 1,
            start => start,
        };
        let compact_revision = self.known.compact_revision;
        if request.start_revision > 0 && start < compact_revision {
            let (a, b) = (oracle.log.controls.len() + 1, subject.log.controls.len() + 1);
            tokio::join!(oracle.await_controls(a), subject.await_controls(b));
        }
        if request.start_revision > 0 {
            self.opened_in_the_past = Some(Instant::now());
        }
        let id = created.watch_id;
        let until = (start < compact_revision).then_some(0);
        self.opened[slot].push(Opened {
            id,
            request: request.clone(),
            start,
            until,
            compact_revision,
        });
    }

    /// Checks that the subject rejected a watch with a negative start revision, for an oracle that is too old to
    /// compare with. Removes the response from the subject's log.
    fn judge_negative_start(&mut self, slot: usize) {
        let revision = self.known.revision;
        let stream = self.subject.streams[slot].as_mut().expect("opened by the caller");
        let Some(answer) = stream.log.controls.pop() else {
            return self.difference("no answer to a watch from a negative revision".to_owned());
        };
        let reason = "etcdserver: mvcc: required revision has been compacted";
        let right = answer.created
            && answer.canceled
            && answer.watch_id == -1
            && answer.cancel_reason == reason
            && answer.header.as_ref().is_some_and(|header| header.revision == revision);
        if !right {
            self.difference(format!("a watch from a negative revision is answered with {answer:?}"));
        }
    }

    async fn cancel_watch(&mut self, slot: usize, id: i64) {
        if self.oracle.streams[slot].is_none() {
            return;
        }
        self.settle(slot).await;
        let (oracle, subject) = tokio::join!(self.oracle.stream(slot), self.subject.stream(slot));
        tokio::join!(oracle.cancel(id), subject.cancel(id));
        for opened in self.opened[slot]
            .iter_mut()
            .filter(|opened| opened.id == id && opened.until.is_none())
        {
            opened.until = Some(self.known.revision);
        }
    }

    /// Sends a progress request to both systems, but only if they must respond immediately. That requires at least one
    /// open watch, and no watch that starts at a future revision.
    async fn progress(&mut self, slot: usize) {
        self.settle(slot).await;
        let open: Vec<_> = self.opened[slot]
            .iter()
            .filter(|opened| opened.until.is_none())
            .collect();
        if open.is_empty() || open.iter().any(|opened| opened.start > self.known.revision) {
            return;
        }
        let (oracle, subject) = tokio::join!(self.oracle.stream(slot), self.subject.stream(slot));
        tokio::join!(oracle.progress(), subject.progress());
    }

    async fn close_stream(&mut self, slot: usize) {
        self.settle(slot).await;
        self.oracle.streams[slot] = None;
        self.subject.streams[slot] = None;
        self.opened[slot].clear();
        self.known.watches[slot] = 0;
    }

    async fn settle_all(&mut self) {
        for slot in 0..STREAMS {
            self.settle(slot).await;
        }
    }

    /// Waits until both systems have delivered all expected events on a stream, and compares the logs.
    async fn settle(&mut self, slot: usize) {
        self.await_truth().await;
        let truth = &self.truth.log.events[0];
        let (Some(oracle), Some(subject)) = (&mut self.oracle.streams[slot], &mut self.subject.streams[slot]) else {
            return;
        };
        let oracle_keeps = self.oracle.version >= (3, 6);
        let subject_keeps = self.subject.version >= (3, 6);
        let mut found = Vec::new();
        for (index, opened) in self.opened[slot].iter().enumerate() {
            if index >= oracle.log.events.len() || index >= subject.log.events.len() {
                break;
            }
            let due: Vec<&Event> = truth.iter().filter(|event| opened.is_due(event)).collect();
            // etcd before 3.6 drops a delete event at exactly the compaction revision (etcd #19179). If either system
            // has that bug, the event is left out of the comparison. A system without the bug must still deliver the
            // event.
            let lost = |event: &Event, kept: bool| !kept && opened.is_compacted_tombstone(event);
            let due_of_oracle = due.iter().filter(|event| !lost(event, oracle_keeps)).count();
            let due_of_subject = due.iter().filter(|event| !lost(event, subject_keeps)).count();
            tokio::join!(
                oracle.await_counted(index, due_of_oracle, |event| !lost(event, oracle_keeps)),
                subject.await_counted(index, due_of_subject, |event| !lost(event, subject_keeps))
            );
            let both = oracle_keeps && subject_keeps;
            let told = |side: &WatchStream, kept: bool| -> Vec<Event> {
                let events = side.log.events[index].iter();
                events.filter(|event| !lost(event, kept)).cloned().collect()
            };
            let (theirs, ours) = (told(oracle, both), told(subject, both));
            let due_of_both = due.iter().filter(|event| !lost(event, both)).count();
            let missing = told(subject, subject_keeps).len() < due_of_subject;
            if !are_same(&theirs, &ours) || missing || ours.len() != due_of_both {
                found.push(first_difference(opened, due.len(), &theirs, &ours));
            }
        }
        oracle.drain();
        subject.drain();
        if oracle.log.controls != subject.log.controls {
            let different = oracle
                .log
                .controls
                .iter()
                .zip(&subject.log.controls)
                .find(|(a, b)| a != b);
            let counts = (oracle.log.controls.len(), subject.log.controls.len());
            found.push(format!(
                "created, canceled, progress: first different {different:?}, counts {counts:?}"
            ));
        }
        for fault in oracle.log.faults.drain(..) {
            println!("note: the oracle's watch stream {slot}: {fault}");
        }
        found.append(&mut subject.log.faults);
        if !found.is_empty() {
            // Close the stream. Otherwise every later checkpoint would report the same difference again.
            self.oracle.streams[slot] = None;
            self.subject.streams[slot] = None;
            self.opened[slot].clear();
            self.known.watches[slot] = 0;
        }
        for what in found {
            self.difference(format!("watch stream {slot}: {what}"));
        }
    }

    /// Waits until the reference watch has received every event up to the highest revision in a response. Every
    /// revision has at least one event, so it is enough to check the revision of the last event.
    async fn await_truth(&mut self) {
        loop {
            let last = self.truth.log.events[0].last().map_or(1, mod_revision);
            if last >= self.known.revision {
                return;
            }
            let count = self.truth.log.events[0].len();
            self.truth.await_events(0, count + 1).await;
            if self.truth.log.events[0].len() == count {
                return self.difference(format!("the oracle's own watch stays at {last}"));
            }
        }
    }

    /// Compares all watches, the current and historical states, and the hashes of the subject's members.
    async fn checkpoint(&mut self, random: &mut Random) {
        self.settle_all().await;
        let oldest = self.known.compact_revision.max(1);
        let older = oldest + random.below((self.known.revision - oldest + 1) as u64) as i64;
        for revision in [0, older, oldest] {
            self.ask(&Request::Range(request::get_all().revision(revision))).await;
        }
        self.ask(&Request::Leases).await;
        self.compare_hashes().await;
    }

    async fn compare_hashes(&mut self) {
        let request = Request::HashKv(self.known.revision);
        let mut hashes = Vec::new();
        for member in 0..self.subject.rpcs.len() {
            self.subject.catch_up(member).await;
            let answer = self
                .subject
                .ask(self.subject.rpcs[member].clone(), &request)
                .await
                .unwrap_or_else(refused);
            hashes.push(match answer {
                Answer::HashKv(hash) => Ok((hash.hash, hash.compact_revision)),
                other => Err(other),
            });
        }
        if hashes.iter().any(|hash| hash.is_err() || *hash != hashes[0]) {
            self.difference(format!("HashKV of the subject's members: {hashes:?}"));
        }
    }

    /// Runs the concurrent tasks. Their revisions depend on scheduling, so streams are closed before the phase and
    /// history is compacted after it.
    async fn concurrent_phase(&mut self, random: &mut Random) {
        for slot in 0..STREAMS {
            self.close_stream(slot).await;
        }
        let found = concurrent::phase(&mut self.oracle, &mut self.subject, random).await;
        *self.asked.entry("concurrent").or_default() += concurrent::OPERATIONS;
        for what in found {
            self.difference(what);
        }
        for request in concurrent::clean_up() {
            self.ask(&request).await;
        }
        let everything = request::compact(self.known.revision).physical();
        self.ask(&Request::Compact(everything)).await;
    }
}

impl Opened {
    fn is_due(&self, event: &Event) -> bool {
        let key = event.kv.as_ref().map_or_default(|kv| kv.key.clone());
        // 0 is NOPUT, 1 is NODELETE.
        let filter = i32::from(event.r#type == EventType::Delete as i32);
        // In a watch, an empty key means the smallest key.
        let from = if self.request.key.is_empty() {
            b"\0".to_vec().into()
        } else {
            self.request.key.clone()
        };
        mod_revision(event) >= self.start
            && self.until.is_none_or(|until| mod_revision(event) <= until)
            && !self.request.filters.contains(&filter)
            && in_range(&KeyRange::new(from, self.request.range_end.clone()), &key)
    }

    fn is_compacted_tombstone(&self, event: &Event) -> bool {
        event.r#type == EventType::Delete as i32 && mod_revision(event) == self.compact_revision
    }
}

fn mod_revision(event: &Event) -> i64 {
    event.kv.as_ref().map_or(0, |kv| kv.mod_revision)
}

fn in_range(range: &KeyRange, key: &[u8]) -> bool {
    range.contains(key)
}

/// Compares events, allowing one difference. When a transaction deletes a key that it has just put, etcd's `prev_kv` is
/// the value before the transaction, and Dipper's is the deleted value.
fn is_same(theirs: &Event, ours: &Event) -> bool {
    let is_replaced_in_place = ours.prev_kv.as_ref().map(|prev| prev.mod_revision) == Some(mod_revision(ours));
    let same_prev = is_replaced_in_place || theirs.prev_kv == ours.prev_kv;
    same_prev && (theirs.r#type, &theirs.kv) == (ours.r#type, &ours.kv)
}

fn are_same(theirs: &[Event], ours: &[Event]) -> bool {
    theirs.len() == ours.len() && theirs.iter().zip(ours).all(|(a, b)| is_same(a, b))
}

fn first_difference(opened: &Opened, due: usize, theirs: &[Event], ours: &[Event]) -> String {
    let at = theirs
        .iter()
        .zip(ours)
        .position(|(a, b)| !is_same(a, b))
        .unwrap_or(theirs.len().min(ours.len()));
    format!(
        "watch {} {:?} from {}: expected {due} events, oracle sent {}, subject {} (as far as comparable); \
         first difference at {at}:\n  oracle:  {:?}\n  subject: {:?}",
        opened.id,
        opened.request,
        opened.start,
        theirs.len(),
        ours.len(),
        theirs.get(at),
        ours.get(at)
    )
}

fn name(request: &Request) -> &'static str {
    match request {
        Request::Range(_) => "range",
        Request::RangeStream(_) => "range stream",
        Request::Put(_) => "put",
        Request::DeleteRange(_) => "delete",
        Request::Txn(_) => "txn",
        Request::Compact(_) => "compact",
        Request::Grant(_) | Request::GrantThenRevoke(_) => "grant",
        Request::Revoke(_) => "revoke",
        Request::TimeToLive(_) => "time to live",
        Request::Leases => "leases",
        Request::KeepAlive(_) => "keep-alive",
        Request::HashKv(_) => "hash kv",
        Request::Alarms => "alarms",
        Request::Watch { .. } => "watch",
        Request::CancelWatch { .. } => "cancel watch",
        Request::Progress { .. } => "progress",
        Request::CloseStream { .. } => "close stream",
    }
}
