//! Cluster membership. The replicated member table is the Raft configuration. raft-rs learns of a change after the
//! state machine has applied its entry.
//!
//! ```text
//!   a change --> waits --> checked --> a configuration change entry ---> committed --> applied --> raft-rs, peers
//!                 ^                                                                     |
//!                 +--- one at a time: two could create disjoint quorums ----------------+
//! ```
//!
//! A leader that is about to be removed first transfers leadership. The removal waits, and is then forwarded to the new
//! leader like any other write. All messages from removed members are ignored.
//!
//! `change_rules` decides whether a change is safe now, and the `kv` crate applies the change to the member table.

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

/// A replica's view of the membership.
pub(super) struct Members {
    pub table: Arc<Membership>,
    /// A table that the state machine has applied but raft-rs has not received yet.
    next: Option<Arc<Membership>>,
    /// Sequence number of the log write that persists the commit index of the last membership change.
    committed_in: u64,
    /// Member tables from entries before this index are outdated and are ignored.
    from: u64,
    /// Whether `table` has changed since it was last put in an output.
    has_changed: bool,
    /// When this member became leader. `heard` records contacts only since this time.
    led_since: Time,
    heard: BTreeMap<u64, Contact>,
    /// How long a peer may be silent and still count as reachable.
    pub silence_max: Time,
    /// Membership changes that peers have forwarded to this leader.
    forwarded: VecDeque<FromPeer>,
}

/// The contact history of one member.
#[derive(Clone, Copy)]
struct Contact {
    /// Time of the first contact, reset after a gap of at least `silence_max`.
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
            has_changed: false,
            led_since: Time::ZERO,
            heard: BTreeMap::new(),
            silence_max,
            forwarded: VecDeque::new(),
        }
    }

    /// Returns whether this member is joining a cluster. A joining member's table is empty until it installs a
    /// snapshot.
    pub fn is_joining(&self) -> bool {
        self.table.members.is_empty()
    }

    /// Returns whether an applied change has yet to be passed to raft-rs.
    pub fn are_changing(&self) -> bool {
        self.next.is_some()
    }

    pub fn is_removed(&self, id: u64) -> bool {
        self.table.removed.contains(&id)
    }

    /// Records that a snapshot ending at `index` replaces the state machine. Member tables from earlier entries are
    /// then ignored.
    pub fn skip_to(&mut self, index: u64) {
        self.from = index;
        self.next = None;
    }

    /// Records that log write `number` persists the commit index of a membership change.
    pub fn committed_in(&mut self, number: u64) {
        self.committed_in = number;
    }

    pub fn take_changed_table(&mut self) -> Option<Arc<Membership>> {
        std::mem::take(&mut self.has_changed).then(|| Arc::clone(&self.table))
    }

    pub fn leads_since(&mut self, now: Time) {
        self.led_since = now;
        self.heard.clear();
    }

    pub fn record_contact(&mut self, id: u64, now: Time) {
        let heard = self.heard.entry(id).or_insert(Contact { since: now, last: now });
        if now.saturating_sub(heard.last) >= self.silence_max {
            heard.since = now;
        }
        heard.last = now;
    }

    pub fn queue_forwarded(&mut self, change: FromPeer) {
        self.forwarded.push_back(change);
    }

    pub fn take_forwarded(&mut self) -> VecDeque<FromPeer> {
        std::mem::take(&mut self.forwarded)
    }

    /// Marks member `id` as unreachable, even if it sent a message recently.
    pub fn forget(&mut self, id: u64) {
        self.heard.remove(&id);
    }

    /// Returns how long a member has been continuously reachable, or `None` if it is unreachable.
    pub fn contact_duration(&self, id: u64, now: Time) -> Option<Time> {
        let heard = self.heard.get(&id)?;
        (now.saturating_sub(heard.last) < self.silence_max).then(|| now.saturating_sub(heard.since))
    }

    /// Returns how long this member has been leader.
    pub fn leader_duration(&self, now: Time) -> Time {
        now.saturating_sub(self.led_since)
    }

    /// Returns whether member `id` sent a message within the last `timeout`. The start of this member's leadership
    /// counts as a message from every member.
    pub fn was_heard_within(&self, id: u64, now: Time, timeout: Time) -> bool {
        let at = self.heard.get(&id).map_or(Time::ZERO, |heard| heard.last);
        now.saturating_sub(at.max(self.led_since)) < timeout
    }

    /// Moves the contact times forward with `later` after this process has stalled, so that the peers do not appear
    /// silent.
    pub fn handle_stall(&mut self, later: impl Fn(&mut Time)) {
        later(&mut self.led_since);
        self.heard.values_mut().for_each(|heard| later(&mut heard.last));
    }
}

/// Returns the initial member table of a new cluster.
pub fn initial_membership(cluster_id: u64, members: Vec<Member>) -> Membership {
    let conf_state = conf_state(&members);
    Membership {
        cluster_id,
        members,
        // Dipper's first release reads the Raft configuration from this field.
        conf_state: Bytes::from(conf_state.write_to_bytes().expect("a ConfState can always be encoded")),
        ..Membership::default()
    }
}

/// Returns the Raft configuration for `members`.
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

/// Returns whether an entry is a membership change.
pub(super) fn is_change(entry: &Entry) -> bool {
    entry.get_entry_type() != EntryType::EntryNormal
}

/// Converts a Raft entry to the state machine's format.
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

/// Returns whether a command changes the Raft configuration.
pub(super) fn changes_raft(command: &Command) -> bool {
    matches!(command.op, Some(Op::Reconfigure(_)))
}

/// Returns whether a command changes the Raft configuration or starts draining a member. Both kinds of command must
/// pass the checks in `change_rules`.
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
    /// Handles a new member table from an applied change or an installed snapshot. The table is passed to raft-rs only
    /// when the commit of the change is durable. A removed member may exit after that point. If a crash then made this
    /// member forget the removal, this member would wait forever for the removed member's vote.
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
            // This cluster has stopped replicating another cluster and now expires leases itself, so restart all TTLs.
            self.lessor.promote(self.now);
        }
        let old = &self.members.table;
        if (&old.preferred_zones, &old.drained_zones) != (&table.preferred_zones, &table.drained_zones) {
            self.placement.forget_failures();
        }
        self.members.table = table;
        self.members.has_changed = true;
        if self.members.is_removed(self.id) {
            // Do not pass this member's own removal to raft-rs. raft-rs then keeps the previous configuration, so that
            // a removed leader can still transfer leadership.
            self.status.is_removed = true;
            return;
        }
        for change in self.differences() {
            let mut changes = ConfChangeV2::default();
            changes.mut_changes().push(change);
            // Apply one change at a time, additions before removals, so that there is always a voter.
            self.raw
                .apply_conf_change(&changes)
                .expect("a single change of a configuration with voters");
        }
    }

    /// Returns the changes that make the raft-rs configuration match the member table. A lagging member may need
    /// several changes.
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

    /// Proposes the next membership change if it is safe now, or forwards it to the leader.
    pub(super) fn change_members(&mut self) {
        if !self.leads() {
            return self.forward_changes();
        }
        if self.status.is_removed {
            self.set_departure_reason(Departure::Removed);
            return self.hand_over();
        }
        while let Some(forwarded) = self.members.forwarded.pop_front() {
            let (member, request) = (forwarded.member, forwarded.request);
            match self.check_change(&forwarded.commands[0]) {
                Verdict::Later => {
                    self.members.forwarded.push_front(forwarded);
                    return;
                }
                Verdict::Refused(error) => self.refuse_forward(member, request, &error),
                Verdict::Ready => {
                    let id = self.append_change(&forwarded.commands[0]);
                    self.answer_forward(member, request, id, 0);
                }
            }
        }
        while let Some(own) = self.pending.take_change() {
            match self.check_change(&own.command) {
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
            // Draining a member does not change the Raft configuration.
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
            data: Bytes::from(changes.write_to_bytes().expect("a ConfChangeV2 can always be encoded")),
            ..Entry::default()
        };
        entry.set_entry_type(EntryType::EntryConfChangeV2);
        if kv::mutants::is("changes-overlap") {
            self.raw.raft.pending_conf_index = 0;
        }
        let id = self.append_entry(entry)?;
        // raft-rs silently turns a change that it rejects into an empty entry.
        assert_eq!(
            self.raw.raft.pending_conf_index, id.index,
            "raft-rs rejected a membership change that passed the checks"
        );
        Some(id)
    }

    /// Returns each learner's id and matched index. Empty unless this member is leader.
    pub(super) fn learners(&self) -> Vec<(u64, u64)> {
        let prs = self.raw.raft.prs();
        if !self.leads() || prs.conf().learners().is_empty() {
            return Vec::new();
        }
        let learners = prs.conf().learners().iter();
        learners.filter_map(|id| Some((*id, prs.get(*id)?.matched))).collect()
    }
}

impl<W> Waiting<W> {
    pub fn reconfigures(&self) -> bool {
        reconfigures(&self.command)
    }
}
