//! The lock workload: a lease-based lock protects a list. Only the lock holder may append elements, called marks, to
//! the list.
//!
//! ```text
//!   grant -> take the lock if it is free -> read the marks -> append one -> ... -> revoke
//! ```
//! A lease-based lock does not give mutual exclusion: the holder may pause until its lease expires, and write after the
//! next holder has begun. The guarded variant compares the lock's revision in the writing transaction, so it never
//! loses a mark. The unguarded variant writes unconditionally, and the checkers must detect lost marks. The holder
//! sometimes waits until its lease has expired, as a paused process would.
//!
//! The value of the lock key is the owner's name, which is new for every acquisition. A mark has the form
//! `owner:number`.

use super::step::{Step, Values, appended, equal, found, get, put};
use crate::{
    history::{CompareTarget, Outcome, Put, Range, Reply, Request, Txn},
    rng::Rng,
};

const TTL_S: i64 = 2;
/// Number of list elements (marks) that a holder appends before it releases the lock.
const MARKS_PER_HOLD: u32 = 5;
/// List length at which the holder starts a new list. The length is limited because every write copies the whole list.
const MARKS_MAX: usize = 150;
/// Maximum number of lists in one run.
pub const ROUNDS_MAX: u64 = 40;

#[derive(Clone, Debug, PartialEq, Eq)]
enum Phase {
    Idle,
    Granted(i64),
    /// The client holds the lock. The fields are the lease ID and the revision at which the lock was acquired.
    Held(i64, i64),
    /// The client holds the lock and has read the list. The fields are those of `Held`, followed by the list.
    Read(i64, i64, String),
    Over(i64),
}

/// A client's progress through one cycle of acquiring the lock, writing and releasing the lock.
#[derive(Clone, Debug)]
pub struct Hold {
    guarded: bool,
    phase: Phase,
    marks: u32,
    rests: u32,
    round: u64,
    owner: String,
}

/// Returns the key of the lock.
pub fn key(guarded: bool) -> &'static str {
    if guarded { "lock/guarded" } else { "lock/unguarded" }
}

/// Returns the key of the list that the lock protects.
pub fn list(guarded: bool, round: u64) -> String {
    let kind = if guarded { "guarded" } else { "unguarded" };
    format!("marks/{kind}/{round}")
}

impl Hold {
    pub fn new(guarded: bool) -> Self {
        Self {
            guarded,
            phase: Phase::Idle,
            marks: 0,
            rests: 0,
            round: 0,
            owner: String::new(),
        }
    }

    fn lock(&self) -> &'static str {
        key(self.guarded)
    }

    fn list(&self) -> String {
        list(self.guarded, self.round)
    }

    pub fn next(&mut self, values: &mut Values, rng: &mut Rng) -> Step {
        if self.rests > 0 {
            self.rests -= 1;
            return Step::Rest;
        }
        let request = match self.phase.clone() {
            Phase::Idle => Request::LeaseGrant {
                id: values.id(),
                ttl_s: TTL_S,
            },
            Phase::Granted(lease) => {
                self.owner = values.next();
                self.take(lease)
            }
            Phase::Held(..) => get(self.list()),
            Phase::Read(lease, taken, list) => {
                if rng.permille(100) {
                    // Occasionally rest for a few steps while holding the lock, so that the lease may expire before a
                    // later write.
                    self.rests = rng.below(8) as u32;
                }
                self.phase = Phase::Held(lease, taken);
                self.marks += 1;
                self.write(taken, &list)
            }
            Phase::Over(id) => Request::LeaseRevoke { id },
        };
        Step::Request(request)
    }

    fn take(&self, lease: i64) -> Request {
        let mine = Put {
            key: self.lock().to_owned(),
            value: self.owner.clone(),
            lease,
            ..Put::default()
        };
        Request::Txn(Txn {
            compares: vec![equal(self.lock(), CompareTarget::Create(0))],
            success: vec![Request::Put(mine)],
            failure: vec![Request::Range(Range {
                key: self.lock().to_owned(),
                ..Range::default()
            })],
        })
    }

    fn write(&self, taken: i64, list: &str) -> Request {
        let mark = format!("{}:{}", self.owner, self.marks);
        let longer = put(self.list(), appended(list, &mark));
        if !self.guarded {
            return longer;
        }
        Request::Txn(Txn {
            compares: vec![equal(self.lock(), CompareTarget::Create(taken))],
            success: vec![longer],
            failure: Vec::new(),
        })
    }

    pub fn done(&mut self, request: &Request, outcome: &Outcome) {
        self.phase = match (&self.phase, request, outcome) {
            (Phase::Idle, Request::LeaseGrant { id, .. }, Outcome::Ok(_)) => Phase::Granted(*id),
            (
                Phase::Granted(lease),
                Request::Txn(_),
                Outcome::Ok(Reply::Txn {
                    revision, succeeded, ..
                }),
            ) => {
                if *succeeded {
                    self.marks = 0;
                    Phase::Held(*lease, *revision)
                } else {
                    Phase::Granted(*lease)
                }
            }
            (Phase::Held(lease, taken), Request::Range(_), Outcome::Ok(Reply::Range(reply))) => {
                let list = found(reply).0.unwrap_or_default();
                if list.split(',').count() >= MARKS_MAX {
                    self.round = (self.round + 1) % ROUNDS_MAX;
                    Phase::Held(*lease, *taken)
                } else {
                    Phase::Read(*lease, *taken, list.to_owned())
                }
            }
            (Phase::Held(lease, taken), _, Outcome::Ok(reply)) => {
                let is_lost = matches!(reply, Reply::Txn { succeeded: false, .. });
                if is_lost || self.marks >= MARKS_PER_HOLD {
                    Phase::Over(*lease)
                } else {
                    Phase::Held(*lease, *taken)
                }
            }
            (Phase::Over(_) | Phase::Idle, ..) => Phase::Idle,
            // The request failed or its outcome is unknown: give up this lease.
            (Phase::Granted(lease) | Phase::Held(lease, _) | Phase::Read(lease, ..), ..) => Phase::Over(*lease),
        };
    }
}
