//! Checker settings for a run: what was recorded, the tolerances and limits, and the workload invariants.
//!
//! ```text
//!   {"Expectations":{"members":3,"drained":true,"closed":true,...,
//!                    "promises":[{"Bank":{"prefix":"bank/","total":1000}}]}}
//! ```
//!
//! A backend writes them into the history as one record, so that a history file is self-contained. The general etcd
//! guarantees need no setting and are always checked.

use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Expectations {
    /// Number of members. For each of them, the history has a watch of all keys from revision 1.
    pub members: u32,
    /// Whether watches that are still open at the end had time to receive all events.
    pub drained: bool,
    /// Whether the history contains every write that was sent to the cluster.
    pub closed: bool,
    /// How early a lease may expire, to allow for clock and recording error.
    pub lease_early_ms: u64,
    /// How late a lease may expire, to allow for failovers and the expiry loop. `None` means no limit.
    pub lease_late_ms: Option<u64>,
    /// Limits of the linearizability search.
    pub search: SearchLimits,
    /// Invariants of this run's workloads.
    pub promises: Vec<Promise>,
}

impl Default for Expectations {
    fn default() -> Expectations {
        Expectations {
            members: 1,
            drained: false,
            closed: true,
            lease_early_ms: 50,
            lease_late_ms: None,
            search: SearchLimits::default(),
            promises: Vec::new(),
        }
    }
}

/// Limits of the linearizability search. Exceeding one gives the verdict `Unknown`, which counts as a failure.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct SearchLimits {
    /// Maximum number of steps. 0 disables the search, while the other checkers still run.
    pub steps_max: u64,
    pub memory_bytes_max: usize,
}

impl Default for SearchLimits {
    fn default() -> SearchLimits {
        SearchLimits {
            steps_max: 50_000_000,
            memory_bytes_max: 1 << 30,
        }
    }
}

/// A workload's key and value conventions, which determine the invariant to check.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Promise {
    /// Accounts under `prefix` hold decimal balances. Once the balances first sum to `total`, they must do so in every
    /// later state and in every read of the whole prefix.
    Bank { prefix: String, total: i64 },
    /// An element is a key under `prefix`, put once and never deleted; reads are ranges over the prefix.
    Set { prefix: String },
    /// A payment `id` is one transaction. It checks that the key `receipts` + id does not exist, puts it with the value
    /// `from:to:amount`, and puts the balances `accounts` + from and `accounts` + to. After an unknown outcome, the
    /// client retries with the same `id`. Once all accounts exist, only payments change them.
    Payments { receipts: String, accounts: String },
    /// While the lock is held, the key `lock` contains its owner's name. `resource` is a comma-separated list of
    /// `owner:something` elements, and each must be appended while that owner holds the lock.
    Lock { lock: String, resource: String },
    /// Keys under `prefix` hold comma-separated lists. A transaction appends by putting the list that it read plus one
    /// element, guarded by a compare of the key's mod revision or value. Elements are unique per key.
    Lists { prefix: String },
    /// Keys under `prefix` are registers: every value is written at most once.
    Registers { prefix: String },
}
