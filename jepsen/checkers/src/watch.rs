//! The watch checker. Watches must be ordered, unique, atomic, reliable, resumable, bookmarkable and filtered, and must
//! report the correct `prev_kv`.
//!
//! ```text
//!   log          2    3    4    5    6          a prefix watch from revision 3 that matches 3, 5 and 6
//!   delivered         3         5    6          correct: nothing is missing, duplicated or reordered
//!   progress 4             ^                    correct: all events up to 4 were delivered, and none may follow
//! ```
//!
//! Each session of a watcher (from `Asked` to `Lost` or `Canceled`) is compared with the canonical log. A resumed
//! session starts at the revision that it requested. Fragmented responses are reassembled first. `canonical` and
//! `revision` check the log itself.

use super::{Anomaly, canonical::Log, compactions::Compactions, describe};
use crate::{
    expectations::Expectations,
    explain,
    history::{Event, Record, Watch, WatchRequest, WatchStep},
    model::contains,
};
use std::collections::BTreeMap;

const CHECKER: &str = "watch";

pub fn check(history: &[Record], log: &Log, expectations: &Expectations) -> Vec<Anomaly> {
    let context = Context {
        log,
        compactions: Compactions::of(history),
        closed: expectations.closed,
        shared: expectations.shared,
    };
    let mut anomalies = Vec::new();
    let mut sessions: BTreeMap<u32, Session<'_>> = BTreeMap::new();
    for (index, record) in history.iter().enumerate() {
        let Record::Watch(watch) = record else { continue };
        if let WatchStep::Asked(request) = &watch.step {
            sessions.insert(watch.watcher, Session::new(index, request));
            continue;
        }
        let Some(session) = sessions.get_mut(&watch.watcher) else {
            let text = format!("watcher {} sent no request: {}", watch.watcher, describe::watch(watch));
            anomalies.push(Anomaly::new(CHECKER, "response without a request", text, &[index]));
            continue;
        };
        for (name, text, evidence) in session.step(index, watch, &context).0 {
            let text = if text.is_empty() {
                describe::record(record)
            } else {
                format!("{}: watch {} {text}", describe::record(record), watch.watcher)
            };
            let indexes = [Some(session.request_index), evidence, Some(index)];
            anomalies.push(Anomaly::new(
                CHECKER,
                name,
                text,
                &indexes.into_iter().flatten().collect::<Vec<_>>(),
            ));
        }
    }
    if expectations.drained {
        for (watcher, session) in &sessions {
            anomalies.extend(session.end(*watcher, log));
        }
    }
    anomalies
}

struct Context<'a> {
    log: &'a Log,
    compactions: Compactions<'a>,
    closed: bool,
    /// Whether other clients may compact at any time.
    shared: bool,
}

/// The name and text of each violation in one response, and the history index of a response that it contradicts.
#[derive(Default)]
struct Violations(Vec<(&'static str, String, Option<usize>)>);

impl Violations {
    fn push(&mut self, name: &'static str, text: String) {
        self.push_with(name, text, None);
    }

    fn push_with(&mut self, name: &'static str, text: String, evidence: Option<usize>) {
        self.0.push((name, text, evidence));
    }
}

/// The state of one watch, from its request until it is canceled or lost.
struct Session<'a> {
    /// History index of the request.
    request_index: usize,
    /// History index of the step that is being checked.
    step_index: usize,
    request: &'a WatchRequest,
    created: bool,
    ended: bool,
    /// The lowest revision that has not been checked yet.
    next: i64,
    bookmark: i64,
    /// The delivered revisions, each with the history index of its response.
    delivered: BTreeMap<i64, usize>,
    /// Events of a fragmented response whose last fragment has not arrived.
    pending: Vec<&'a Event>,
    in_fragments: bool,
}

impl<'a> Session<'a> {
    fn new(request_index: usize, request: &'a WatchRequest) -> Session<'a> {
        Session {
            request_index,
            step_index: request_index,
            request,
            created: false,
            ended: false,
            next: request.start_revision.max(1),
            bookmark: 0,
            delivered: BTreeMap::new(),
            pending: Vec::new(),
            in_fragments: false,
        }
    }

    fn step(&mut self, index: usize, watch: &'a Watch, context: &Context<'_>) -> Violations {
        self.step_index = index;
        let mut violations = Violations::default();
        let is_loss = matches!(watch.step, WatchStep::Lost);
        if self.ended && !is_loss {
            violations.push("response after the end", String::new());
            return violations;
        }
        let needs_created = matches!(watch.step, WatchStep::Events { .. } | WatchStep::Progress { .. });
        if needs_created && !self.created {
            violations.push("event before created", String::new());
            // Report the missing `Created` response only once, then continue as if the watch had been created at its
            // start revision.
            self.created = true;
        }
        let continues = matches!(watch.step, WatchStep::Events { .. }) || is_loss;
        if self.in_fragments && !continues {
            violations.push("interrupted fragments", String::new());
        }
        match &watch.step {
            WatchStep::Asked(_) => {}
            WatchStep::Created { revision } => self.create(*revision, context.log, &mut violations),
            WatchStep::Events {
                revision,
                events,
                fragment,
            } => {
                if *fragment && !self.request.fragment {
                    violations.push("fragment not requested", String::new());
                }
                self.pending.extend(events);
                self.in_fragments = *fragment;
                if !fragment {
                    let whole = std::mem::take(&mut self.pending);
                    self.response(*revision, &whole, watch.at, context, &mut violations);
                }
            }
            WatchStep::Progress { revision } => self.progress(*revision, context.log, &mut violations),
            WatchStep::Canceled { compact_revision, .. } => {
                self.ended = true;
                if *compact_revision != 0 && !context.shared {
                    self.compacted(*compact_revision, watch.at, context, &mut violations);
                }
            }
            WatchStep::Lost => self.ended = true,
        }
        violations
    }

    fn create(&mut self, revision: i64, log: &Log, violations: &mut Violations) {
        if revision > log.last() {
            violations.push(
                "created beyond the log",
                format!("is beyond the end of the log at {}", log.last()),
            );
        }
        if std::mem::replace(&mut self.created, true) {
            violations.push("created twice", String::new());
        } else if self.request.start_revision == 0 {
            self.next = revision + 1;
        }
    }

    fn matches(&self, event: &Event) -> bool {
        let key = if self.request.key.is_empty() {
            "\0"
        } else {
            &self.request.key
        };
        let is_filtered = if event.is_delete {
            self.request.no_delete
        } else {
            self.request.no_put
        };
        // A key cannot be empty, so `key` above is "\0" for a watch whose range starts at the empty key.
        !is_filtered && (contains(key, &self.request.range_end, &event.kv.key))
    }

    /// Returns the events of `revision` that match this watch.
    fn wanted<'l>(&self, log: &'l Log, revision: i64) -> Vec<&'l Event> {
        log.events(revision)
            .iter()
            .filter(|event| self.matches(event))
            .collect()
    }

    fn response(
        &mut self,
        header: i64,
        events: &[&Event],
        at: u64,
        context: &Context<'_>,
        violations: &mut Violations,
    ) {
        if events.is_empty() {
            return self.progress(header, context.log, violations);
        }
        for events in events.chunk_by(|a, b| a.kv.mod_revision == b.kv.mod_revision) {
            let revision = events[0].kv.mod_revision;
            if revision > header {
                violations.push(
                    "header behind its events",
                    format!("delivered revision {revision} under a header with revision {header}"),
                );
            }
            self.revision(revision, events, context.log, violations);
            for event in events {
                self.prev_kv(event, at, context, violations);
            }
        }
    }

    /// Checks the `events` that one watch response delivered for `revision` against the canonical log.
    fn revision(&mut self, revision: i64, events: &[&Event], log: &Log, violations: &mut Violations) {
        if revision > log.last() {
            violations.push(
                "event beyond the log",
                format!("is beyond the end of the log at {}", log.last()),
            );
            return;
        }
        let wanted = self.wanted(log, revision);
        if revision < self.request.start_revision {
            violations.push(
                "event before the start",
                format!(
                    "delivered revision {revision}, although it starts at {}",
                    self.request.start_revision
                ),
            );
            return;
        }
        if revision <= self.bookmark {
            violations.push(
                "event after its progress",
                format!("had reported progress up to {}", self.bookmark),
            );
        }
        if revision < self.next {
            let (name, earlier) = match self.delivered.get(&revision) {
                Some(first) if events.len() < wanted.len() => ("split revision", Some(first)),
                Some(first) => ("event twice", Some(first)),
                None => ("events out of order", self.delivered.values().next_back()),
            };
            let text = format!(
                "delivered revision {revision} when it had already passed revision {}",
                self.next - 1
            );
            violations.push_with(name, text, earlier.copied());
            return;
        }
        self.no_gap(revision - 1, "missed event", log, violations);
        self.delivered.insert(revision, self.step_index);
        self.next = revision + 1;
        let same = |a: &Event, b: &Event| a.is_delete == b.is_delete && a.kv == b.kv;
        let all_same = wanted.len() == events.len() && wanted.iter().zip(events).all(|(a, b)| same(a, b));
        if all_same {
            return;
        }
        let of_log = |event: &Event| log.events(revision).iter().any(|known| same(known, event));
        let repeats = (1..events.len()).any(|at| events[..at].iter().any(|before| same(before, events[at])));
        let name = if events.iter().any(|event| !of_log(event)) {
            "wrong event"
        } else if events.iter().any(|event| !self.matches(event)) {
            "event not requested"
        } else if repeats {
            "event twice"
        } else if events.len() < wanted.len() {
            "split revision"
        } else {
            "events out of order"
        };
        let reported = describe::events(log.events(revision));
        let text = format!("is wrong about revision {revision}, which consists of {reported}");
        violations.push_with(name, text, log.witness(revision));
    }

    /// Checks that no matching event up to `revision` was skipped.
    fn no_gap(&self, revision: i64, name: &'static str, log: &Log, violations: &mut Violations) {
        let mut passed = log.from(self.next).take_while(|(between, _)| *between <= revision);
        if let Some((missed, _)) = passed.find(|(_, events)| events.iter().any(|event| self.matches(event))) {
            let events: Vec<_> = self.wanted(log, missed).into_iter().cloned().collect();
            let text = format!("skipped revision {missed}: {}", describe::events(&events));
            violations.push_with(name, text, log.witness(missed));
        }
    }

    fn prev_kv(&self, event: &Event, at: u64, context: &Context<'_>, violations: &mut Violations) {
        let revision = event.kv.mod_revision;
        let before = context.log.at(revision - 1).get(&event.kv.key);
        let reported = event.prev_kv.as_ref();
        if !self.request.prev_kv {
            if reported.is_some() {
                violations.push(
                    "prev_kv not requested",
                    format!("delivered one for {} at revision {revision}", event.kv.key),
                );
            }
        } else if reported != before {
            // The server may omit `prev_kv` if the previous version of the key may have been compacted.
            let is_excused = reported.is_none() && (context.shared || context.compactions.begun_by(at) >= revision);
            if !is_excused {
                let evidence = before.and_then(|kv| context.log.witness(kv.mod_revision));
                let [reported, before] =
                    [reported, before].map(|kv| kv.map_or("nothing".to_owned(), explain::key_value));
                let text = format!("says that revision {revision} replaced {reported}, but it replaced {before}");
                violations.push_with("wrong prev_kv", text, evidence);
            }
        }
    }

    fn progress(&mut self, revision: i64, log: &Log, violations: &mut Violations) {
        if revision > log.last() {
            violations.push(
                "progress beyond the log",
                format!("is beyond the end of the log at {}", log.last()),
            );
            return;
        }
        let last_delivered = self.delivered.keys().next_back().copied().unwrap_or(0);
        if revision < self.bookmark.max(last_delivered) {
            violations.push("progress went back", format!("had delivered revision {last_delivered}"));
            return;
        }
        if revision < self.request.start_revision {
            violations.push("progress before the start", String::new());
            return;
        }
        self.no_gap(revision, "progress ahead of its events", log, violations);
        self.bookmark = revision;
        self.next = self.next.max(revision + 1);
    }

    fn compacted(&self, compact_revision: i64, at: u64, context: &Context<'_>, violations: &mut Violations) {
        let is_begun = !context.closed || context.compactions.begun_by(at) >= compact_revision;
        if self.next >= compact_revision || !is_begun {
            let text = format!(
                "needed revision {}, and the compact revision is {compact_revision}",
                self.next
            );
            violations.push("canceled without a reason", text);
        }
    }

    /// Checks that a watch that is still open at the end of the run has received all events. This check applies only to
    /// runs that gave watches time to catch up.
    fn end(&self, watcher: u32, log: &Log) -> Option<Anomaly> {
        if self.ended {
            return None;
        }
        let mut violations = Violations::default();
        if self.created {
            self.no_gap(log.last(), "missed event at the end", log, &mut violations);
        } else {
            violations.push("watch never created", String::new());
        }
        let (name, text, _) = violations.0.pop()?;
        let text = format!("watch {watcher} {text}");
        Some(Anomaly::new(CHECKER, name, text, &[self.request_index]))
    }
}
