//! Checker settings for a run: what was recorded, the tolerances and limits, and the workload invariants.
//!
//! ```text
//!   {"Expectations":{"members":3,"drained":true,"closed":true,...,
//!                    "promises":[{"Bank":{"prefix":"bank/","total":1000}}]}}
//! ```
//!
//! A backend writes these settings into the history as one record, so that a history file is self-contained. The
//! general etcd guarantees need no setting and are always checked.

use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Expectations {
    /// Number of members. For each member, the history contains a watch of all keys starting at revision 1.
    pub members: u32,
    /// Whether watches that are still open at the end had time to receive all events.
    pub drained: bool,
    /// Whether the history contains every write that was sent to the cluster.
    pub closed: bool,
    /// Whether the history covers only one prefix of a cluster that has other clients. See [`crate::shared`].
    pub shared: bool,
    /// Maximum time by which a lease may expire early, to allow for clock and recording error.
    pub lease_early_ms: u64,
    /// Maximum time by which a lease may expire late, to allow for failovers and the expiry loop. `None` means no
    /// limit.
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
            shared: false,
            lease_early_ms: 50,
            lease_late_ms: None,
            search: SearchLimits::default(),
            promises: Vec::new(),
        }
    }
}

/// Limits of the linearizability search. If the search exceeds a limit, its verdict is `Unknown`, which counts as a
/// failure.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct SearchLimits {
    /// Maximum number of search steps. A value of 0 disables the search but not the other checkers.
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
    /// A grow-only set. Each element is a key under `prefix` that is put once and never deleted. Clients read the set
    /// with a range over the prefix.
    Set { prefix: String },
    /// Exactly-once payments. The payment with a given `id` is one transaction that checks that the key
    /// `{receipts}{id}` does not exist, sets that key to `from:to:amount`, and updates the balances at
    /// `{accounts}{from}` and `{accounts}{to}`. After an unknown outcome, the client retries with the same `id`. Once
    /// all accounts exist, only payments change their balances.
    Payments { receipts: String, accounts: String },
    /// A list protected by a lock. While the lock is held, the key `lock` contains the owner's name. The key `resource`
    /// holds a comma-separated list of `owner:something` elements. Each element must be appended while its owner holds
    /// the lock.
    Lock { lock: String, resource: String },
    /// Append-only lists. Each key under `prefix` holds a comma-separated list of unique elements. To append, a client
    /// reads the list and then puts the extended list in a transaction that compares the key's mod revision or value.
    Lists { prefix: String },
    /// Keys under `prefix` are registers: every value is written at most once.
    Registers { prefix: String },
}
