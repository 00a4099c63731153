//! Pending writes, which wait for a leader, for the leader's response, or for their entry to commit.
//!
//! ```text
//!   waiting ----> forwarded to the leader ----> sent: known by (index, term) ----> applied
//!      ^  \________ this member is leader __________/     |
//!      |                     |                            |
//!      +------ NotDone ------+                            |
//!      +------ in no entry of its term -------------------+--- another term's entry took its index
//! ```
//!
//! A write is resent only when it is certain that the write was not executed. It then moves back to the waiting state.
//! Every write waits for its outcome until its deadline, because some clients repeat a write after any error.
//!
//! If a leader dies, its responses are lost. However, each entry records which forwarded requests it holds (`Origins`).
//! Once an entry of a later term commits, no more entries of earlier terms can commit, and later leaders reject
//! requests meant for an earlier term. So a forwarded write that is not in a committed entry by then was never
//! executed.
//!
//! If only the connection breaks, the follower withdraws its open requests. The leader promises to append none of them
//! after its current last entry, so the same conclusion holds once that entry's index is committed.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use prost::Message as _;
use proto::{
    Error,
    node::{Accepted, Command, Origins, command::Op},
};
use raft::eraftpb::Entry;

use crate::{limits, log::EntryId, member_id::MemberId, outbox::Failed, time::Time};

/// A client write that has not been proposed or forwarded yet.
pub struct Waiting<W> {
    pub command: Command,
    pub waiter: W,
    pub deadline: Time,
}

struct Forwarded<W> {
    at: Time,
    bytes: usize,
    /// The leader's term, if the committed entries will show whether they hold these writes.
    origins_term: Option<u64>,
    /// Whether the request or its response may be lost, because contact with the leader was interrupted.
    is_in_doubt: bool,
    /// The last index that can hold the writes, once they are withdrawn.
    withdrawn_after: Option<u64>,
    /// The writes, each with its position in the request. Positions are stored because timed-out writes are removed.
    writes: Vec<(usize, Waiting<W>)>,
}

struct Sent<W> {
    offset: usize,
    write: Waiting<W>,
}

/// All writes from this member's clients that have no outcome yet.
pub struct Pending<W> {
    waiting: VecDeque<Waiting<W>>,
    /// Waiting membership changes. They are queued separately, because each needs its own entry and must not block
    /// other writes.
    changes: VecDeque<Waiting<W>>,
    waiting_bytes: usize,
    waiting_bytes_max: usize,
    /// The bytes that each user or client has added since the queue became full.
    overflow: BTreeMap<Bytes, usize>,
    forwarded: BTreeMap<u64, Forwarded<W>>,
    sent: BTreeMap<EntryId, Vec<Sent<W>>>,
    sent_count: usize,
}

impl<W> Pending<W> {
    pub fn new(waiting_bytes_max: usize) -> Self {
        Self {
            waiting: VecDeque::new(),
            changes: VecDeque::new(),
            waiting_bytes: 0,
            waiting_bytes_max,
            overflow: BTreeMap::new(),
            forwarded: BTreeMap::new(),
            sent: BTreeMap::new(),
            sent_count: 0,
        }
    }

    pub fn waiting(&self) -> usize {
        self.waiting.len()
    }

    pub fn is_empty(&self) -> bool {
        self.waiting.is_empty() && self.changes.is_empty() && self.sent() == 0
    }

    /// Returns whether a new write may wait. It may not if too many writes wait or apply lags too far.
    ///
    /// Small writes get another quarter of the bytes, so that a flood of large ones does not displace them. Likewise,
    /// each user may add an eighth to a queue that another has filled, up to a half for all users.
    pub fn admits(&mut self, command: &Command, unapplied_entries: u64) -> bool {
        let bytes_max = self.waiting_bytes_max;
        let has_room = self.waiting.len() < limits::PROPOSALS_WAITING_MAX;
        if unapplied_entries > limits::APPLY_GAP_MAX {
            return false;
        }
        if has_room && self.waiting_bytes < bytes_max {
            self.overflow.clear();
            return true;
        }
        let bytes = command.encoded_len();
        if has_room && bytes <= limits::SMALL_WRITE_BYTES_MAX && self.waiting_bytes - bytes_max < bytes_max / 4 {
            return true;
        }
        let sender = if command.user.is_empty() {
            &command.client
        } else {
            &command.user
        };
        let own = self.overflow.get(sender).copied().unwrap_or(0);
        let fits = !sender.is_empty()
            && own < bytes_max / 8
            && self.waiting_bytes < bytes_max + bytes_max / 2
            && self.waiting.len() < limits::PROPOSALS_WAITING_MAX * 3 / 2;
        if fits {
            let cost = bytes.max(bytes_max / limits::PROPOSALS_WAITING_MAX);
            self.overflow.insert(sender.clone(), own + cost);
        }
        fits
    }

    pub fn sent(&self) -> usize {
        self.sent_count
            + self
                .forwarded
                .values()
                .map(|forwarded| forwarded.writes.len())
                .sum::<usize>()
    }

    pub fn wait(&mut self, write: Waiting<W>) {
        if reconfigures(&write.command) {
            return self.changes.push_back(write);
        }
        self.waiting_bytes += write.command.encoded_len();
        self.waiting.push_back(write);
    }

    /// Takes waiting writes totalling at most `bytes_max`. The first write is taken whatever its size.
    pub fn take_waiting(&mut self, bytes_max: usize) -> Vec<Waiting<W>> {
        let mut taken = Vec::new();
        let mut bytes = 0;
        while let Some(next) = self.waiting.front() {
            let cost = next.command.encoded_len();
            if bytes + cost > bytes_max && !taken.is_empty() {
                break;
            }
            bytes += cost;
            self.waiting_bytes -= cost;
            taken.extend(self.waiting.pop_front());
        }
        taken
    }

    /// Takes the oldest waiting membership change.
    pub fn take_change(&mut self) -> Option<Waiting<W>> {
        self.changes.pop_front()
    }

    /// Puts `writes` back at the front of the queue. The caller must be certain that they were not executed.
    pub fn put_back(&mut self, writes: Vec<Waiting<W>>) {
        for write in writes.into_iter().rev() {
            if reconfigures(&write.command) {
                self.changes.push_front(write);
                continue;
            }
            self.waiting_bytes += write.command.encoded_len();
            self.waiting.push_front(write);
        }
    }

    /// Records that writes were forwarded in `request`.
    pub fn forwarded(&mut self, request: u64, origins_term: Option<u64>, at: Time, writes: Vec<Waiting<W>>) {
        self.forwarded.insert(
            request,
            Forwarded {
                at,
                bytes: writes.iter().map(|write| write.command.encoded_len()).sum(),
                origins_term,
                is_in_doubt: false,
                withdrawn_after: None,
                writes: writes.into_iter().enumerate().collect(),
            },
        );
    }

    /// Returns whether another forward request may be sent. Old requests and those in doubt do not count.
    pub fn may_forward(&self, now: Time) -> bool {
        let is_fresh = |forwarded: &&Forwarded<W>| {
            !forwarded.is_in_doubt && now.saturating_sub(forwarded.at) < limits::FORWARD_SLOT_TIMEOUT
        };
        let fresh = self.forwarded.values().filter(is_fresh);
        let (count, bytes) = fresh.fold((0, 0), |(count, bytes), one| (count + 1, bytes + one.bytes));
        count < 2 || (count < limits::FORWARDS_MAX && bytes < limits::FORWARD_BYTES_MAX)
    }

    /// Records the entry and the offset at which the leader put the writes of `request`.
    /// `handed_out` is the last index passed to the apply thread. If the entry is at or below `handed_out`, its results
    /// can no longer be delivered, so this function returns the writes as failed with an unknown outcome.
    pub fn accepted(&mut self, request: u64, accepted: &Accepted, handed_out: u64) -> Vec<Failed<W>> {
        let Accepted {
            index, term, offset, ..
        } = *accepted;
        if index <= handed_out {
            return self.refused(request, &Error::Timeout);
        }
        self.found(request, EntryId { index, term }, offset as usize);
        Vec::new()
    }

    /// Records that the writes of `request` start at `offset` in entry `id`. The entry must not have been passed to
    /// the apply thread yet.
    fn found(&mut self, request: u64, id: EntryId, offset: usize) {
        for (position, write) in self
            .forwarded
            .remove(&request)
            .into_iter()
            .flat_map(|forwarded| forwarded.writes)
        {
            self.record_sent(id, offset + position, write);
        }
    }

    /// Requeues the forwarded writes that are in no entry up to the `committed` one, and can be in no later one.
    fn settle(&mut self, committed: EntryId) {
        let is_settled = |forwarded: &Forwarded<W>| {
            let is_withdrawn = forwarded.withdrawn_after.is_some_and(|last| last <= committed.index);
            forwarded
                .origins_term
                .is_some_and(|own| own < committed.term || is_withdrawn)
        };
        let settled = self.forwarded.extract_if(.., |_, forwarded| is_settled(forwarded));
        let writes = settled.flat_map(|(_, forwarded)| forwarded.writes);
        let writes = writes.map(|(_, write)| write).collect();
        self.put_back(writes);
    }

    /// Requeues the writes of `request`. Call this only if the leader has not executed the request and never will.
    pub fn not_done(&mut self, request: u64) {
        if let Some(forwarded) = self.forwarded.remove(&request) {
            self.put_back(forwarded.writes.into_iter().map(|(_, write)| write).collect());
        }
    }

    /// Fails the writes of a request with `error`.
    pub fn refused(&mut self, request: u64, error: &Error) -> Vec<Failed<W>> {
        let forwarded = self.forwarded.remove(&request);
        forwarded.map_or_else(Vec::new, |forwarded| fail(forwarded.writes, error))
    }

    /// Records that any open request, or its response, may be lost.
    pub fn mark_in_doubt(&mut self) {
        for forwarded in self.forwarded.values_mut() {
            forwarded.is_in_doubt = true;
        }
    }

    /// Returns the ID of the last request that must be withdrawn from the leader of `term`.
    pub fn last_in_doubt(&self, term: u64) -> Option<u64> {
        let last = self.forwarded.iter().rfind(|(_, forwarded)| {
            forwarded.is_in_doubt && forwarded.withdrawn_after.is_none() && forwarded.origins_term == Some(term)
        });
        last.map(|(request, _)| *request)
    }

    /// Records that the leader that got `request` appends neither it nor an earlier one after `index`. `handed_out` is
    /// the last index passed to the apply thread.
    pub fn withdrawn(&mut self, request: u64, index: u64, handed_out: u64) {
        let term = self
            .forwarded
            .get(&request)
            .and_then(|forwarded| forwarded.origins_term);
        for (_, forwarded) in self.forwarded.range_mut(..=request) {
            if forwarded.origins_term == term {
                forwarded.withdrawn_after.get_or_insert(index);
            }
        }
        self.settle(EntryId {
            index: handed_out,
            term: 0,
        });
    }

    /// Records that a write is the command at `offset` of entry `id`.
    pub fn record_sent(&mut self, id: EntryId, offset: usize, write: Waiting<W>) {
        self.sent_count += 1;
        self.sent.entry(id).or_default().push(Sent { offset, write });
    }

    /// Returns the waiters that member `own` has for a committed entry, each with the offset of its command. Also
    /// requeues the writes of entries that can no longer commit: those at or before its index, and those of earlier
    /// terms.
    pub fn committed(&mut self, entry: &Entry, own: MemberId) -> Vec<(usize, W)> {
        let (index, term) = (entry.index, entry.term);
        self.find_forwarded(EntryId { index, term }, &entry.context, own);
        self.settle(EntryId { index, term });
        let (mut done, mut undone) = (Vec::new(), Vec::new());
        for (id, writes) in self.sent.extract_if(.., |id, _| id.index <= index || id.term < term) {
            self.sent_count -= writes.len();
            if id == (EntryId { index, term }) {
                done.extend(writes.into_iter().map(|sent| (sent.offset, sent.write.waiter)));
            } else {
                undone.extend(writes.into_iter().map(|sent| sent.write));
            }
        }
        self.put_back(undone);
        done
    }

    /// Checks whether the committed entry `id` holds writes that member `own` forwarded, using the request IDs recorded
    /// in the entry's `context`. This identifies the writes even if the leader's response was lost.
    fn find_forwarded(&mut self, id: EntryId, context: &[u8], own: MemberId) {
        if context.is_empty() || self.forwarded.is_empty() {
            return;
        }
        // The context of an entry only ever holds `Origins`.
        let Ok(named) = Origins::decode(context) else { return };
        for origin in named.origins.iter().filter(|origin| origin.member == own.0) {
            self.found(origin.request, id, origin.offset as usize);
        }
    }

    /// Fails the writes in entries up to `index`. A snapshot replaced those entries, so their outcome is unknown.
    pub fn skipped(&mut self, index: u64) -> Vec<Failed<W>> {
        for forwarded in self.forwarded.values_mut() {
            forwarded.origins_term = None;
        }
        let behind = self.sent.split_off(&EntryId {
            index: index + 1,
            term: 0,
        });
        let skipped = std::mem::replace(&mut self.sent, behind);
        let failed: Vec<_> = skipped
            .into_values()
            .flatten()
            .map(|sent| (sent.write.waiter, Error::Timeout))
            .collect();
        self.sent_count -= failed.len();
        failed
    }

    /// Fails the writes that are past their deadline. An unsent write was certainly not executed and fails with the
    /// error `unsent`. A sent write has an unknown outcome and fails with a timeout.
    pub fn expire(&mut self, now: Time, unsent: &Error) -> Vec<Failed<W>> {
        let mut failed = Vec::new();
        for write in extract(&mut self.waiting, |write| write.deadline <= now) {
            self.waiting_bytes -= write.command.encoded_len();
            failed.push((write.waiter, unsent.clone()));
        }
        for change in extract(&mut self.changes, |write| write.deadline <= now) {
            failed.push((change.waiter, unsent.clone()));
        }
        for forwarded in self.forwarded.values_mut() {
            let late = forwarded
                .writes
                .extract_if(.., |(_, write)| write.deadline <= now)
                .collect();
            failed.extend(fail(late, &Error::Timeout));
        }
        self.forwarded.retain(|_, forwarded| !forwarded.writes.is_empty());
        for writes in self.sent.values_mut() {
            for sent in writes.extract_if(.., |sent| sent.write.deadline <= now) {
                self.sent_count -= 1;
                failed.push((sent.write.waiter, Error::Timeout));
            }
        }
        self.sent.retain(|_, writes| !writes.is_empty());
        failed
    }
}

/// Returns whether a command changes the Raft configuration.
pub fn changes_raft(command: &Command) -> bool {
    matches!(command.op, Some(Op::Reconfigure(_)))
}

/// Returns whether a command changes the Raft configuration or starts draining a member. Both kinds of command must
/// pass the checks in `change_rules`.
pub fn reconfigures(command: &Command) -> bool {
    changes_raft(command) || matches!(command.op, Some(Op::DismissMember(_)))
}

fn fail<W>(writes: Vec<(usize, Waiting<W>)>, error: &Error) -> Vec<Failed<W>> {
    writes
        .into_iter()
        .map(|(_, write)| (write.waiter, error.clone()))
        .collect()
}

/// Removes the items that match, keeping the order of the rest.
pub(super) fn extract<T>(queue: &mut VecDeque<T>, matches: impl Fn(&T) -> bool) -> Vec<T> {
    if !queue.iter().any(&matches) {
        return Vec::new();
    }
    let (gone, kept): (Vec<T>, Vec<T>) = std::mem::take(queue).into_iter().partition(matches);
    *queue = kept.into();
    gone
}

#[cfg(test)]
mod tests {
    use proto::etcdserverpb::PutRequest;

    use super::*;

    /// Adds puts of `bytes` until one is rejected, and returns their number.
    fn flood(pending: &mut Pending<()>, user: &'static str, bytes: usize) -> usize {
        let mut command = Command::from(Op::Put(PutRequest {
            value: vec![0; bytes].into(),
            ..PutRequest::default()
        }));
        command.user = user.into();
        let before = pending.waiting();
        while pending.admits(&command, 0) {
            pending.wait(Waiting {
                command: command.clone(),
                waiter: (),
                deadline: Time::ZERO,
            });
        }
        pending.waiting() - before
    }

    #[test]
    fn small_writes_still_wait_when_large_ones_have_filled_the_queue() {
        let mut pending = Pending::new(1 << 20);
        assert_eq!([100_000, 10_000].map(|bytes| flood(&mut pending, "", bytes)), [11, 22]);
    }

    #[test]
    fn other_users_still_write_when_one_has_filled_the_queue() {
        let mut pending = Pending::new(1 << 20);
        assert_eq!(
            ["a", "a", "b", "c"].map(|user| flood(&mut pending, user, 10_000)),
            [145, 0, 13, 0]
        );
        let mut pending = Pending::new(20_000_000);
        assert_eq!(
            ["a", "a", "b"].map(|user| flood(&mut pending, user, 1)),
            [22_500, 0, 2_500]
        );
    }
}
