//! Lets one member continue alone with its state, after its cluster has permanently lost its quorum.

use bytes::Bytes;
use prost::Message;
use proto::node::{Lineage, Member};

use super::{Store, apply::members};
use crate::{
    engine::{Batch, Engine, Family},
    format::{layout, record::row_hash},
};

impl<E: Engine> Store<E> {
    /// Durably removes all members except `own`, and their alarms. The table's entry for `own` is kept if there is one.
    /// `now_ms` is the Unix time. With `raise_to`, the store continues at that revision, with all history compacted.
    ///
    /// This bypasses the log, so the state no longer matches that of any other member. Call it before any reader has a
    /// view of the store.
    pub fn keep_only(&mut self, own: &Member, now_ms: u64, raise_to: Option<i64>) {
        let mut batch = Batch::default();
        // A removed member cannot clear its alarms any more. The ID 0 stands for the whole cluster.
        let alarms = self.registry.alarms.iter();
        for (alarm, member) in alarms.filter(|(_, member)| ![0, own.id].contains(member)) {
            let key = layout::alarm(*alarm, *member);
            self.state.other_hash = self.state.other_hash.wrapping_sub(row_hash(&key, &[]));
            batch.delete(Family::Meta, key);
        }
        if let Some(revision) = raise_to {
            assert!(revision > self.state.revision, "a revision is never used twice");
            (self.state.revision, self.state.compact_revision) = (revision, revision);
        }
        let lineage = Lineage {
            forced_ms: now_ms.max(self.registry.lineage.forced_ms + 1),
            ..self.registry.lineage.clone()
        };
        let membership = members::only(&self.registry.membership, own);
        for (key, row) in [
            (layout::LINEAGE, lineage.encode_to_vec().into()),
            (layout::MEMBERSHIP, membership.encode_to_vec().into()),
            (layout::STATE, self.state.encode()),
        ] {
            batch.put(Family::Meta, Bytes::from_static(key), row);
        }
        self.engine.write(&batch);
        self.flush();
        // The caches and the back-reference window assume consecutive revisions, so start them afresh.
        let held = self.held.take();
        *self = Self::open(self.engine.clone(), self.options);
        if let Some(held) = held {
            self.set_held(held);
        }
    }
}
