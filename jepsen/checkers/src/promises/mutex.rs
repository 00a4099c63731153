//! Mutual exclusion of the Lock and Election services, checked from the clients' point of view.
//!
//! ```text
//!   A  acquired |-----------| releasing
//!   B                  acquired |-------| releasing       correct: B's call returned after A began to release
//!   C                       acquired |------| releasing   "two lock holders"
//! ```
//! The workload's leases outlive the run, so only a holder's own release may end its hold.

use super::evidence::anomaly;
use crate::{Anomaly, describe::time};
use std::collections::BTreeMap;

/// A period during which a client held a lock or led an election, according to the responses that it received.
#[derive(Clone, Debug)]
pub struct Hold {
    pub name: String,
    pub key: String,
    /// The fencing token in the response.
    pub token: i64,
    /// Time at which the successful Lock or Campaign call returned, in nanoseconds.
    pub acquired: u64,
    /// Time at which the client began to unlock or resign, in nanoseconds.
    pub releasing: u64,
    /// Whether the holder's key still existed in a linearizable read just before the release.
    pub key_existed: bool,
}

/// Returns an anomaly for each pair of overlapping holds, each holder's key that disappeared during the hold, and each
/// fencing token that is out of order.
pub fn check(holds: &[Hold]) -> Vec<Anomaly> {
    let mut holds: Vec<&Hold> = holds.iter().collect();
    holds.sort_by_key(|hold| hold.acquired);
    let mut anomalies = Vec::new();
    // For each lock name, the hold with the latest release time among the holds processed so far.
    let mut latest: BTreeMap<&str, &Hold> = BTreeMap::new();
    for hold in holds {
        let previous = latest.get(hold.name.as_str()).copied();
        if let Some(previous) = previous {
            let both = || format!("{}, and {}", describe(previous), describe(hold));
            if hold.acquired < previous.releasing {
                anomalies.push(anomaly("two lock holders", both(), &[]));
            } else if hold.token <= previous.token {
                anomalies.push(anomaly("fencing token did not increase", both(), &[]));
            }
        }
        if !hold.key_existed {
            let text = format!("{}, but the key was deleted before its release", describe(hold));
            anomalies.push(anomaly("lock key lost", text, &[]));
        }
        if previous.is_none_or(|previous| previous.releasing < hold.releasing) {
            latest.insert(&hold.name, hold);
        }
    }
    anomalies
}

fn describe(hold: &Hold) -> String {
    let (from, until) = (time(hold.acquired), time(hold.releasing));
    format!("{} was held from {from} to {until} with token {}", hold.key, hold.token)
}
