//! Checks that every element of a lock-protected list was added by the lock's holder at that revision.
//!
//! ```text
//!   revision   5: lock = ann   6: list = ann:1   7: lock deleted (its lease ended)   8: lock = bob
//!              9: list = ann:1,ann:2                       "write without the lock": ann was paused too long
//!             10: list = ann:1,bob:1                       "lost update": bob had read the list before 9
//! ```
//! A lease-based lock alone does not give mutual exclusion, and this check shows it. The lock is safe if every write
//! also compares the lock key.

use super::evidence::anomaly;
use crate::{Anomaly, canonical::Log, cycles::elements, revision::Claims};

pub fn check(log: &Log, claims: &Claims, lock: &str, resource: &str) -> Vec<Anomaly> {
    let mut anomalies = Vec::new();
    for (revision, events) in log.from(2) {
        let Some(event) = events.iter().find(|event| event.kv.key == resource) else {
            continue;
        };
        let before = log.at(revision - 1);
        let old = elements(before.get(resource).map_or("", |kv| &kv.value));
        let new = elements(&event.kv.value);
        let indexes: Vec<_> = claims.index_of(revision).into_iter().collect();
        let Some(added) = new.strip_prefix(old.as_slice()).filter(|_| !event.is_delete) else {
            let text = format!("revision {revision} changes {resource} from {old:?} to {new:?}");
            anomalies.push(anomaly("lost update", text, &indexes));
            continue;
        };
        let holder = before.get(lock).map(|kv| kv.value.as_str());
        let strangers = added.iter().filter(|element| element.split(':').next() != holder);
        for element in strangers {
            let text = format!("revision {revision} adds {element} to {resource} while {holder:?} holds {lock}");
            anomalies.push(anomaly("write without the lock", text, &indexes));
        }
    }
    anomalies
}
