//! Stores every version of every key, so that the state at any revision can be read.
//!
//! ```text
//!   "a" -> [(2, v1), (5, deleted), (9, v2)]        at(5).get("a") == None, at(8) too, at(4) == v1
//! ```
//!
//! The versions come from `execute` or from an observed log. There is no compaction, because the checkers need all
//! earlier states.

use crate::history::{Event, KeyValue};
use std::{collections::BTreeMap, ops::Bound};

/// The revision of an empty store, before the first write.
pub const FIRST_REVISION: i64 = 1;

#[derive(Clone, Debug)]
pub struct Timeline {
    keys: BTreeMap<String, Vec<Version>>,
    revision: i64,
}

#[derive(Clone, Debug)]
struct Version {
    revision: i64,
    /// The key-value at this revision, or `None` if the revision deleted the key.
    kv: Option<KeyValue>,
}

impl Default for Timeline {
    fn default() -> Timeline {
        Timeline {
            keys: BTreeMap::new(),
            revision: FIRST_REVISION,
        }
    }
}

impl Timeline {
    /// Returns the latest revision.
    pub fn revision(&self) -> i64 {
        self.revision
    }

    /// Returns the state after `revision`.
    pub fn at(&self, revision: i64) -> Snapshot<'_> {
        Snapshot {
            timeline: self,
            revision,
        }
    }

    pub fn now(&self) -> Snapshot<'_> {
        self.at(self.revision)
    }

    /// Appends `events` as the next revision. An empty slice represents a gap in an observed log.
    pub fn append(&mut self, events: &[Event]) {
        self.append_at(self.revision + 1, events);
    }

    /// Appends `events` as a later revision. The revisions in between changed no key of this timeline.
    pub fn append_at(&mut self, revision: i64, events: &[Event]) {
        self.revision = revision;
        for event in events {
            let versions = self.keys.entry(event.kv.key.clone()).or_default();
            // If a key changes twice in one revision, the later change wins.
            if versions.last().is_some_and(|last| last.revision == self.revision) {
                versions.pop();
            }
            versions.push(Version {
                revision: self.revision,
                kv: (!event.is_delete).then(|| event.kv.clone()),
            });
        }
    }
}

/// The state at one revision.
#[derive(Clone, Copy, Debug)]
pub struct Snapshot<'a> {
    timeline: &'a Timeline,
    pub revision: i64,
}

impl<'a> Snapshot<'a> {
    pub fn get(self, key: &str) -> Option<&'a KeyValue> {
        self.timeline.keys.get(key).and_then(|versions| self.pick(versions))
    }

    /// Iterates over `[key, range_end)` in key order.
    pub fn range(self, key: &str, range_end: &str) -> impl Iterator<Item = &'a KeyValue> + use<'a> {
        // `BTreeMap::range` panics if the end is below the start, whereas etcd returns an empty result.
        let is_empty = !range_end.is_empty() && range_end != "\0" && range_end <= key;
        let end = match range_end {
            "\0" => Bound::Unbounded,
            end if end.is_empty() || is_empty => Bound::Included(key),
            end => Bound::Excluded(end),
        };
        let keys = self.timeline.keys.range::<str, _>((Bound::Included(key), end));
        keys.filter(move |_| !is_empty)
            .filter_map(move |(_, versions)| self.pick(versions))
    }

    /// Returns a snapshot of the same timeline at another revision.
    #[must_use]
    pub fn at(self, revision: i64) -> Snapshot<'a> {
        Snapshot { revision, ..self }
    }

    fn pick(self, versions: &'a [Version]) -> Option<&'a KeyValue> {
        let after = versions.partition_point(|version| version.revision <= self.revision);
        versions[..after].last().and_then(|version| version.kv.as_ref())
    }
}

/// Returns whether `key` is in `[start, range_end)`, using etcd's range conventions.
pub fn contains(start: &str, range_end: &str, key: &str) -> bool {
    match range_end {
        "" => key == start,
        "\0" => key >= start,
        end => key >= start && key < end,
    }
}
