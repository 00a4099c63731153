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
//! - A renewal is acknowledged only if the lease has no start, or a start that no copy can have passed yet.
//!
//! A start must therefore outlast the commit and the apply of its checkpoint, or the renewal's retry needs another one.
//! It is set [`limits::LEASE_START_AHEAD`] ahead of the clock, and further while checkpoints are slow.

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
    in_flight: Option<Checkpoint>,
    /// The last one that was applied.
    applied: Option<Checkpoint>,
    /// The times from proposal to apply of the last two.
    latencies: [Time; 2],
    next_at: Time,
}

#[derive(Clone, Copy)]
struct Checkpoint {
    index: u64,
    reading: Time,
    proposed_at: Time,
}

impl Proposed {
    /// Returns the highest reading that a successor's copy can have. It exceeds this leader's by the stalls that only
    /// this leader has discounted. It is unknown until a checkpoint has replaced the copies from earlier terms.
    fn reading_max(&self, now: Time) -> Option<Time> {
        let last = self.applied?;
        Some(last.reading + now.saturating_sub(last.proposed_at))
    }

    /// Returns the time by which a new start is ahead of the clock. A lease can end that much late under the next
    /// leader, so a single slow checkpoint does not raise it.
    fn start_ahead(&self) -> Time {
        if kv::mutants::is("lease-starts-ignore-lag") {
            return limits::LEASE_START_AHEAD;
        }
        let [earlier, later] = self.latencies;
        limits::LEASE_START_AHEAD.max(2 * earlier.min(later))
    }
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

    /// Takes a stall off the clock. A leader then corrects the other copies with a checkpoint.
    pub fn discount(&mut self, stall: ProcessStall) {
        if let Some(since) = &mut self.running_since {
            stall.discount(since);
        }
        if let Some(proposed) = &mut self.proposed {
            proposed.next_at = stall.now;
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

    /// Records that the entries up to `index` are applied.
    pub fn record_applied(&mut self, index: u64, now: Time) {
        if let Some(proposed) = &mut self.proposed
            && let Some(checkpoint) = proposed.in_flight.take_if(|checkpoint| checkpoint.index <= index)
        {
            proposed.applied = Some(checkpoint);
            proposed.latencies = [proposed.latencies[1], now.saturating_sub(checkpoint.proposed_at)];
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
    pub fn renew(&mut self, id: i64, now: Time) -> bool {
        let Some(lease) = self.leases.get(&id) else {
            return true;
        };
        let proposed = self.proposed.as_ref();
        let reading_max = proposed.and_then(|proposed| proposed.reading_max(now));
        if lease.start.zip(reading_max).is_some_and(|(start, max)| start >= max) {
            return true;
        }
        self.renewed.insert(id);
        // A checkpoint in flight may give the lease a start that precedes this renewal.
        lease.start.is_none() && proposed.is_some_and(|proposed| proposed.in_flight.is_none())
    }

    /// Proposes a checkpoint if one is due and the previous one is applied.
    pub fn checkpoint(&mut self, raft: &mut Raft, now: Time) {
        let reading = self.read(now);
        let Some(proposed) = &mut self.proposed else {
            return;
        };
        if self.leases.is_empty() || proposed.in_flight.is_some() {
            return;
        }
        let reading_max = proposed.reading_max(now).unwrap_or(reading);
        let needs_start = |lease: &LongLease| lease.start.is_none_or(|start| start < reading_max);
        let ids: Vec<i64> = std::iter::from_fn(|| self.renewed.pop_first())
            .filter(|id| self.leases.get(id).is_some_and(needs_start))
            .take(limits::LEASES_STARTED_PER_ENTRY_MAX)
            .collect();
        if ids.is_empty() && now < proposed.next_at {
            return;
        }
        let checkpoint = CheckpointLeases {
            clock_ms: reading.as_millis() as u64,
            start_ms: (reading + proposed.start_ahead()).as_millis() as u64,
            ids: ids.clone(),
        };
        match raft.propose(Command::from(Op::CheckpointLeases(checkpoint))) {
            Some(entry) => {
                proposed.in_flight = Some(Checkpoint {
                    index: entry.index,
                    reading,
                    proposed_at: now,
                });
                proposed.next_at = now + limits::LEASE_CHECKPOINT_EVERY;
            }
            None => self.renewed.extend(ids),
        }
    }
}
