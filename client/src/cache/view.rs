//! The keys of a cache at one revision, in a persistent map.

use std::fmt;

use bytes::Bytes;
use proto::mvccpb::{Event, KeyValue, event::EventType};
use rpds::RedBlackTreeMapSync;

/// The keys of a [`Cache`](crate::Cache) at one revision. A view never changes, and clones are cheap.
#[derive(Clone, Default)]
pub struct CacheView {
    pub(super) revision: i64,
    entries: RedBlackTreeMapSync<Bytes, KeyValue>,
}

impl CacheView {
    /// Returns the revision at which the store had exactly these keys.
    pub fn revision(&self) -> i64 {
        self.revision
    }

    /// Returns the entry of `key`, which includes the prefix.
    pub fn get(&self, key: impl AsRef<[u8]>) -> Option<&KeyValue> {
        self.entries.get(key.as_ref())
    }

    /// Returns all entries in key order.
    pub fn entries(&self) -> impl DoubleEndedIterator<Item = &KeyValue> + ExactSizeIterator {
        self.entries.values()
    }

    pub(super) fn insert(&mut self, kv: &KeyValue) -> KeyValue {
        let kv = detached(kv);
        self.entries.insert_mut(kv.key.clone(), kv.clone());
        kv
    }

    /// Applies `event`, and returns it with the entry that it has replaced as its `prev_kv`.
    pub(super) fn apply(&mut self, event: &Event) -> Option<Event> {
        let kv = event.kv.as_ref()?;
        let prev_kv = self.get(&kv.key).cloned();
        let kv = match event.r#type() {
            EventType::Put => self.insert(kv),
            EventType::Delete => {
                self.entries.remove_mut(&kv.key);
                detached(kv)
            }
        };
        Some(Event {
            r#type: event.r#type,
            kv: Some(kv),
            prev_kv,
        })
    }
}

/// Copies the bytes, because a slice would keep its whole response in memory.
fn detached(kv: &KeyValue) -> KeyValue {
    KeyValue {
        key: Bytes::copy_from_slice(&kv.key),
        value: Bytes::copy_from_slice(&kv.value),
        ..*kv
    }
}

/// Omits the entries, which may be many or secret.
impl fmt::Debug for CacheView {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("CacheView")
            .field("revision", &self.revision)
            .finish_non_exhaustive()
    }
}
