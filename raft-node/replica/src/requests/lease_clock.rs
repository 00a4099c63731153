//! Carries the age of long leases from one leader to the next.
//!
//! A new leader restarts the TTL of a short lease. A lease whose TTL exceeds [`limits::LEASE_GRACE`] is *long*, and
//! keeps its age instead. The replicated state holds a lease clock, and the *start* of each long lease: the reading at
//! which its TTL began. The leader writes both with `CheckpointLeases`, so one entry ages all leases. A lease without a
//! start gets its full TTL. That covers new leases, restored ones, and those of an earlier cluster version.
//!
//! Between checkpoints, every member runs its own copy of the clock while it has a leader. An election thus loses no
//! time that had a quorum, and a restart loses at most [`limits::LEASE_CHECKPOINT_EVERY`].
//!
//! A lease cannot end early, for two reasons:
//! - No copy of the clock is ahead of the last checkpoint by more than the real time since its proposal.
//! - A renewal is acknowledged only if the lease has no start, or a start that the clock has not passed yet.

use std::collections::{BTreeMap, BTreeSet};

use kv::LeaseChange;
use proto::node::{CheckpointLeases, Command, command::Op};

use crate::{
    consensus::Raft,
    limits,
    time::{ProcessStall, Time},
};

/// This member's copy of the lease clock, and the long leases.
#[derive(Default)]
pub struct LeaseClock {
    /// The reading at `running_since`, or the current one while the clock is stopped.
    reading: Time,
    running_since: Option<Time>,
    leases: BTreeMap<i64, LongLease>,
    /// The long leases that may need a new start from this leader.
    renewed: BTreeSet<i64>,
    /// Set once this member leads and has applied the checkpoints of all earlier leaders.
    proposed: Option<Proposed>,
}

struct LongLease {
    ttl: Time,
    start: Option<Time>,
}

/// The checkpoints that this leader has proposed.
#[derive(Default)]
struct Proposed {
    /// The first one since this leader's clock last stopped. Until it is applied, another member's copy may be ahead.
    first_index: Option<u64>,
    last_index: u64,
    next_at: Time,
}

/// The clock.
impl LeaseClock {
    fn read(&self, now: Time) -> Time {
        self.reading + now.saturating_sub(self.running_since.unwrap_or(now))
    }

    /// Stops the clock until there is a leader again.
    pub fn leader_changed(&mut self, raft: &Raft, now: Time) {
        self.reading = self.read(now);
        self.running_since = raft.leader().map(|_| now);
        self.renewed.clear();
        self.proposed = None;
    }

    /// Takes a stall off the clock.
    pub fn discount(&mut self, stall: ProcessStall) {
        if let Some(since) = &mut self.running_since {
            stall.discount(since);
        }
        if let Some(proposed) = &mut self.proposed {
            proposed.first_index = None;
        }
    }
}

/// Following the state machine.
impl LeaseClock {
    pub fn forget_leases(&mut self) {
        self.leases.clear();
    }

    pub fn change(&mut self, change: &LeaseChange, now: Time) {
        match *change {
            LeaseChange::Granted { id, ttl } => {
                let ttl = Time::from_secs(u64::try_from(ttl).unwrap_or(0));
                if ttl <= limits::LEASE_GRACE {
                    self.leases.remove(&id);
                    return;
                }
                self.leases.insert(id, LongLease { ttl, start: None });
                if self.proposed.is_some() {
                    self.renewed.insert(id);
                }
            }
            LeaseChange::Revoked { id } => {
                self.leases.remove(&id);
                self.renewed.remove(&id);
            }
            LeaseChange::Started { id, clock_ms } => {
                if let Some(lease) = self.leases.get_mut(&id) {
                    lease.start = Some(Time::from_millis(clock_ms));
                }
            }
            // The leader's own checkpoints are past readings of its clock.
            LeaseChange::Checkpoint { .. } if self.proposed.is_some() => {}
            LeaseChange::Checkpoint { clock_ms } => {
                self.reading = Time::from_millis(clock_ms);
                self.running_since = self.running_since.map(|_| now);
            }
        }
    }

    pub fn long_leases(&self) -> impl Iterator<Item = i64> {
        self.leases.keys().copied()
    }
}

/// The leader's part.
impl LeaseClock {
    /// Takes over the clock, once per leadership, when all earlier checkpoints are applied. Returns the time that each
    /// long lease has left, unless that is its full TTL.
    pub fn take_over(&mut self, raft: &Raft, now: Time) -> Vec<(i64, Time)> {
        if self.proposed.is_some() || !raft.leads() || !raft.has_applied_in_term() {
            return Vec::new();
        }
        self.proposed = Some(Proposed::default());
        let reading = self.read(now);
        let mut remaining = Vec::new();
        for (id, lease) in &self.leases {
            match lease.start {
                Some(start) if !self.renewed.contains(id) => {
                    let age = reading.saturating_sub(start);
                    remaining.push((*id, lease.ttl.saturating_sub(age).max(limits::LEASE_GRACE)));
                }
                _ => _ = self.renewed.insert(*id),
            }
        }
        remaining
    }

    /// Records a renewal, and returns whether every later leader will honour it. If not, a checkpoint will see to that.
    pub fn renew(&mut self, id: i64, applied: u64, now: Time) -> bool {
        let Some(lease) = self.leases.get(&id) else {
            return true;
        };
        self.renewed.insert(id);
        self.proposed.as_ref().is_some_and(|proposed| match lease.start {
            Some(start) => start >= self.read(now) && proposed.first_index.is_some_and(|first| first <= applied),
            // A checkpoint in flight may give the lease a start that precedes this renewal.
            None => proposed.last_index <= applied,
        })
    }

    /// Proposes a checkpoint if one is due and the previous one is applied.
    pub fn checkpoint(&mut self, raft: &mut Raft, now: Time) {
        let reading = self.read(now);
        let Some(proposed) = &mut self.proposed else {
            return;
        };
        if self.leases.is_empty() || proposed.last_index > raft.applied() {
            return;
        }
        let needs_start = |lease: &LongLease| lease.start.is_none_or(|start| start < reading);
        let ids: Vec<i64> = std::iter::from_fn(|| self.renewed.pop_first())
            .filter(|id| self.leases.get(id).is_some_and(needs_start))
            .take(limits::LEASES_STARTED_PER_ENTRY_MAX)
            .collect();
        if ids.is_empty() && proposed.first_index.is_some() && now < proposed.next_at {
            return;
        }
        let checkpoint = CheckpointLeases {
            clock_ms: reading.as_millis() as u64,
            start_ms: (reading + limits::LEASE_START_AHEAD).as_millis() as u64,
            ids: ids.clone(),
        };
        match raft.propose(Command::from(Op::CheckpointLeases(checkpoint))) {
            Some(entry) => {
                proposed.first_index.get_or_insert(entry.index);
                proposed.last_index = entry.index;
                proposed.next_at = now + limits::LEASE_CHECKPOINT_EVERY;
            }
            None => self.renewed.extend(ids),
        }
    }
}
