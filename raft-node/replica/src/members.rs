//! Who takes part. The replicated table of members is raft's configuration, from the entry on that changed it: raft-rs hears
//! of a change when the state has applied it.
//!
//! ```text
//!   a change --> waits --> checked --> an entry of raft's own kind --> committed --> applied --> raft-rs, peers
//!                 ^                                                                     |
//!                 +--- the next one: two at once could leave two majorities ------------+
//! ```
//! A leader that is to be removed hands leadership over first; the change waits, and goes to the next leader like any write.
//! Whoever was removed is not heard any more, whatever it says.
//!
//! Not here: whether a change is for now (`change_rules`), and what it does to the table (`kv`).

use std::{
    collections::{BTreeMap, VecDeque},
    sync::Arc,
};

use bytes::Bytes;
use kv::LogEntry;
use prost::Message as _;
use proto::node::{Command, CommandBatch, Member, Membership, Reconfigure, command::Op, reconfigure::Change};
use protobuf::Message as _;
use raft::eraftpb::{ConfChangeSingle, ConfChangeType, ConfChangeV2, ConfState, Entry, EntryType};

use super::{
    Time, change_rules::Verdict, pending::Waiting, proposals::FromPeer, replica::Replica, succession::Departure,
};
use crate::log::{EntryId, LogReader};

/// What a replica knows of the members.
pub(super) struct Members {
    pub table: Arc<Membership>,
    /// The state has it already, and raft-rs does not know it yet.
    next: Option<Arc<Membership>>,
    /// The write with which the last change is known to be committed after a crash, too.
    committed_in: u64,
    /// No table of an earlier entry counts.
    from: u64,
    /// Nobody outside has been told of it.
    is_news: bool,
    /// Since when this member leads, and when it heard of the others since.
    led_since: Time,
    heard: BTreeMap<u64, Heard>,
    /// How long a peer may be silent and still count as reachable.
    pub silence_max: Time,
    /// Changes that peers have forwarded.
    asked: VecDeque<FromPeer>,
}

/// When a member was heard.
#[derive(Clone, Copy)]
struct Heard {
    /// Since then never for long without a word.
    since: Time,
    last: Time,
}

impl Members {
    pub fn new(table: Arc<Membership>, applied: u64, silence_max: Time) -> Self {
        Self {
            table,
            next: None,
            committed_in: 0,
            from: applied,
            is_news: false,
            led_since: Time::ZERO,
            heard: BTreeMap::new(),
            silence_max,
            asked: VecDeque::new(),
        }
    }

    /// Before its first snapshot a member that joins a cluster knows of nobody.
    pub fn is_joining(&self) -> bool {
        self.table.members.is_empty()
    }

    /// The state has a change that raft-rs does not know yet.
    pub fn are_changing(&self) -> bool {
        self.next.is_some()
    }

    pub fn is_removed(&self, id: u64) -> bool {
        self.table.removed.contains(&id)
    }

    /// A snapshot that ends at `index` takes the place of the state.
    pub fn skip_to(&mut self, index: u64) {
        self.from = index;
        self.next = None;
    }

    /// The commit of a change is written by this write.
    pub fn committed_in(&mut self, number: u64) {
        self.committed_in = number;
    }

    pub fn take_news(&mut self) -> Option<Arc<Membership>> {
        std::mem::take(&mut self.is_news).then(|| Arc::clone(&self.table))
    }

    pub fn leads_since(&mut self, now: Time) {
        self.led_since = now;
        self.heard.clear();
    }

    pub fn heard_of(&mut self, id: u64, now: Time) {
        let heard = self.heard.entry(id).or_insert(Heard { since: now, last: now });
        if now.saturating_sub(heard.last) >= self.silence_max {
            heard.since = now;
        }
        heard.last = now;
    }

    pub fn ask(&mut self, change: FromPeer) {
        self.asked.push_back(change);
    }

    pub fn take_asked(&mut self) -> VecDeque<FromPeer> {
        std::mem::take(&mut self.asked)
    }

    /// A member is not here, whatever it said a moment ago.
    pub fn forget(&mut self, id: u64) {
        self.heard.remove(&id);
    }

    /// How long a member has been heard of without a break, if it was lately.
    pub fn heard_for(&self, id: u64, now: Time) -> Option<Time> {
        let heard = self.heard.get(&id)?;
        (now.saturating_sub(heard.last) < self.silence_max).then(|| now.saturating_sub(heard.since))
    }

    /// How long this member has led.
    pub fn led_for(&self, now: Time) -> Time {
        now.saturating_sub(self.led_since)
    }

    /// Whether a member was heard within `patience`; one that has just been elected has heard everybody.
    pub fn was_heard_within(&self, id: u64, now: Time, patience: Time) -> bool {
        let at = self.heard.get(&id).map_or(Time::ZERO, |heard| heard.last);
        now.saturating_sub(at.max(self.led_since)) < patience
    }

    /// No time of others' silence is longer than this member's own ear for it.
    pub fn stood_still(&mut self, later: impl Fn(&mut Time)) {
        later(&mut self.led_since);
        self.heard.values_mut().for_each(|heard| later(&mut heard.last));
    }
}

/// The first members of a cluster.
pub fn founding(cluster_id: u64, members: Vec<Member>) -> Membership {
    let conf_state = conf_state(&members);
    Membership {
        cluster_id,
        members,
        // The first release reads it.
        conf_state: Bytes::from(conf_state.write_to_bytes().expect("a ConfState of ours can be encoded")),
        ..Membership::default()
    }
}

/// Raft's configuration.
pub(super) fn conf_state(members: &[Member]) -> ConfState {
    let ids = |is_learner| {
        let own = members.iter().filter(move |member| member.is_learner == is_learner);
        own.map(|member| member.id).collect()
    };
    ConfState {
        voters: ids(false),
        learners: ids(true),
        ..ConfState::default()
    }
}

/// Whether an entry changes the members.
pub(super) fn is_change(entry: &Entry) -> bool {
    entry.get_entry_type() != EntryType::EntryNormal
}

/// An entry of the log as the state machine needs it.
pub(super) fn to_apply(entry: Entry) -> LogEntry {
    let (index, term) = (entry.index, entry.term);
    let changes_members = entry.get_entry_type() != EntryType::EntryNormal;
    let data = if changes_members {
        let change = ConfChangeV2::parse_from_bytes(&entry.data)
            .unwrap_or_else(|error| panic!("corrupt entry {index} of term {term}: {error}"));
        change.context
    } else {
        entry.data
    };
    LogEntry {
        index,
        term,
        data,
        changes_members,
    }
}

/// Whether a command is a change of who takes part.
pub(super) fn changes_raft(command: &Command) -> bool {
    matches!(command.op, Some(Op::Reconfigure(_)))
}

/// The same, or begins one: both are judged.
pub(super) fn reconfigures(command: &Command) -> bool {
    changes_raft(command) || matches!(command.op, Some(Op::DismissMember(_)))
}

fn single(id: u64, kind: ConfChangeType) -> ConfChangeSingle {
    let mut change = ConfChangeSingle {
        node_id: id,
        ..ConfChangeSingle::default()
    };
    change.set_change_type(kind);
    change
}

impl<W, R: LogReader> Replica<W, R> {
    /// The state has applied a change of the table; or is another one, with another table. Raft-rs hears of it when a crash
    /// cannot take it back: a member that is removed may go then, and whoever forgot that would wait for its vote for ever.
    pub(super) fn members_changed(&mut self, index: u64, table: Arc<Membership>) {
        if index >= self.members.from {
            self.members.from = index;
            self.members.next = Some(table);
            self.adopt_members();
        }
    }

    pub(super) fn adopt_members(&mut self) {
        if self.members.next.is_none() || !self.is_persisted(self.members.committed_in) {
            return;
        }
        let Some(table) = self.members.next.take() else { return };
        if self.members.table.follows && !table.follows {
            // Their holders come here now.
            self.lessor.promote(self.now);
        }
        self.members.table = table;
        self.members.is_news = true;
        if self.members.is_removed(self.id) {
            // Raft-rs keeps the last configuration with this member in it: one that leads can still hand over.
            self.status.is_removed = true;
            return;
        }
        for change in self.differences() {
            let mut changes = ConfChangeV2::default();
            changes.mut_changes().push(change);
            // One at a time, and those that come before those that go: there is always a voter.
            self.raw
                .apply_conf_change(&changes)
                .expect("a single change of a configuration with voters");
        }
    }

    /// What raft-rs does not know yet. A member that lagged may meet several changes at once.
    fn differences(&self) -> Vec<ConfChangeSingle> {
        let wanted = conf_state(&self.members.table.members);
        let known = self.raw.raft.prs().conf().to_conf_state();
        let missing = |wanted: &[u64], known: &[u64], kind| -> Vec<_> {
            let missing = wanted.iter().filter(|id| !known.contains(id));
            missing.map(|id| single(*id, kind)).collect()
        };
        let learner = if kv::mutants::is("learner-votes") {
            ConfChangeType::AddNode
        } else {
            ConfChangeType::AddLearnerNode
        };
        let gone = known.voters.iter().chain(&known.learners);
        let gone = gone.filter(|id| !wanted.voters.contains(id) && !wanted.learners.contains(id));
        let mut changes = missing(&wanted.voters, &known.voters, ConfChangeType::AddNode);
        changes.extend(missing(&wanted.learners, &known.learners, learner));
        changes.extend(gone.map(|id| single(*id, ConfChangeType::RemoveNode)));
        changes
    }

    /// Proposes the next change, if it is time, or sends it to who leads.
    pub(super) fn change_members(&mut self) {
        if !self.leads() {
            return self.forward_changes();
        }
        if self.status.is_removed {
            self.leaves_because(Departure::Removed);
            return self.hand_over();
        }
        while let Some(asked) = self.members.asked.pop_front() {
            let (member, request) = (asked.member, asked.request);
            match self.judge(&asked.commands[0]) {
                Verdict::Later => {
                    self.members.asked.push_front(asked);
                    return;
                }
                Verdict::Refused(error) => self.refuse_forward(member, request, &error),
                Verdict::Ready => {
                    let id = self.append_change(&asked.commands[0]);
                    self.answer_forward(member, request, id, 0);
                }
            }
        }
        while let Some(own) = self.pending.take_change() {
            match self.judge(&own.command) {
                Verdict::Later => return self.pending.put_back(vec![own]),
                Verdict::Refused(error) => self.fail(vec![(own.waiter, error)]),
                Verdict::Ready => match self.append_change(&own.command) {
                    Some(EntryId { index, term }) => {
                        self.pending.record_sent((index, term), 0, own);
                    }
                    None => return self.pending.put_back(vec![own]),
                },
            }
        }
    }

    fn forward_changes(&mut self) {
        let leader = self.leader();
        if leader == 0 || leader == self.leaders.unheard || self.forwards_pause {
            return;
        }
        while let Some(change) = self.pending.take_change() {
            self.forward(leader, vec![change]);
        }
    }

    fn append_change(&mut self, command: &Command) -> Option<EntryId> {
        let Some(Op::Reconfigure(Reconfigure { change: Some(change) })) = &command.op else {
            // Raft need not know who is to go.
            return self.append(vec![command.clone()], Vec::new());
        };
        let raft_change = match change {
            Change::Add(add) => {
                let (id, is_learner) = add.member.as_ref().map_or((0, false), |new| (new.id, new.is_learner));
                let kind = if is_learner {
                    ConfChangeType::AddLearnerNode
                } else {
                    ConfChangeType::AddNode
                };
                single(id, kind)
            }
            Change::Remove(id) => single(*id, ConfChangeType::RemoveNode),
            Change::Promote(id) => single(*id, ConfChangeType::AddNode),
        };
        let commands = vec![command.clone()];
        let batch = CommandBatch {
            version: proto::batch_version(&commands),
            commands,
            time_ms: 0,
        };
        let mut changes = ConfChangeV2::default();
        changes.mut_changes().push(raft_change);
        changes.context = batch.encode_to_vec().into();
        let mut entry = Entry {
            data: Bytes::from(changes.write_to_bytes().expect("a change of ours can be encoded")),
            ..Entry::default()
        };
        entry.set_entry_type(EntryType::EntryConfChangeV2);
        if kv::mutants::is("changes-overlap") {
            self.raw.raft.pending_conf_index = 0;
        }
        let id = self.append_entry(entry)?;
        // A change that raft-rs refuses becomes an empty entry, without a word.
        assert_eq!(
            self.raw.raft.pending_conf_index, id.index,
            "raft refuses a change of members that it was asked for first"
        );
        Some(id)
    }

    /// Learners, with what is known of their logs; only a leader knows.
    pub(super) fn learners(&self) -> Vec<(u64, u64)> {
        let prs = self.raw.raft.prs();
        if !self.leads() || prs.conf().learners().is_empty() {
            return Vec::new();
        }
        let learners = prs.conf().learners().iter();
        learners.filter_map(|id| Some((*id, prs.get(*id)?.matched))).collect()
    }
}

/// Where a change of members waits among writes.
impl<W> Waiting<W> {
    pub fn reconfigures(&self) -> bool {
        reconfigures(&self.command)
    }
}
