//! Lets one member continue alone with its state, after its cluster has permanently lost its quorum.

use bytes::Bytes;
use prost::Message;
use proto::{
    etcdserverpb::{AlarmRequest, alarm_request::AlarmAction},
    node::{Journal, Lineage, Member},
};

use super::{Store, apply::members};
use crate::{
    engine::{Batch, Engine, Family},
    format::{
        layout,
        record::{Revision, row_hash},
    },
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
        let (alarms, mut cleared) = (self.registry.alarms.iter(), Vec::new());
        for (alarm, member) in alarms.filter(|(_, member)| ![0, own.id].contains(member)) {
            let key = layout::alarm(*alarm, *member);
            self.state.other_hash = self.state.other_hash.wrapping_sub(row_hash(&key, &[]));
            batch.delete(Family::Meta, key);
            cleared.push(AlarmRequest {
                action: AlarmAction::Deactivate.into(),
                member_id: *member,
                alarm: *alarm,
            });
        }
        // This member may lack the last renewals, so every lease gets its full TTL.
        for (id, start_ms) in &self.registry.lease_starts_ms {
            let key = layout::lease_start(*id);
            self.state.other_hash = self
                .state
                .other_hash
                .wrapping_sub(row_hash(&key, &start_ms.to_be_bytes()));
            batch.delete(Family::Meta, key);
        }
        if let Some(revision) = raise_to {
            assert!(revision > self.state.revision, "a revision is never used twice");
            (self.state.revision, self.state.compact_revision) = (revision, revision);
            self.view().auth().raise(&mut self.state, &mut batch);
        }
        if !cleared.is_empty() {
            // The archive learns of it through the next entry, which starts a term and has no journal row of its own.
            let at = Revision {
                main: self.state.revision,
                sub: self.state.applied.index as i64 + 1,
            };
            let journal = Journal {
                time_ms: now_ms,
                first: self.state.revision + 1,
                alarms: cleared,
                ..Journal::default()
            };
            batch.put(Family::Meta, layout::journal(at), journal.encode_to_vec().into());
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

#[cfg(test)]
mod tests {
    use proto::{
        COMMAND_VERSION, KeyRange,
        etcdserverpb::{
            AlarmRequest, AlarmType, DeleteRangeRequest, LeaseGrantRequest, PutRequest, alarm_request::AlarmAction,
        },
        node::{CheckpointLeases, Command, CommandBatch, Membership, Reconfigure, command::Op, reconfigure::Change},
    };

    use super::*;
    use crate::{HistoryHold, LogEntry, MemoryEngine, PrevKv, StoreOptions, backup::Gap};

    const RAISED: i64 = 1_800_000_000_000_000;

    fn member(id: u64) -> Member {
        Member {
            id,
            ..Member::default()
        }
    }

    fn store() -> Store<MemoryEngine> {
        let mut store = Store::open(MemoryEngine::default(), StoreOptions::default());
        store.hold_history(&HistoryHold::new(1 << 20));
        store.bootstrap(Membership {
            members: [1, 2, 3].map(member).into(),
            version: proto::CLUSTER_VERSION,
            ..Membership::default()
        });
        store
    }

    fn apply(store: &mut Store<MemoryEngine>, op: Op) {
        let changes_members = matches!(op, Op::Reconfigure(_));
        let batch = CommandBatch {
            version: COMMAND_VERSION,
            commands: vec![Command::from(op)],
            ..CommandBatch::default()
        };
        store.apply(&[LogEntry {
            index: store.applied().index + 1,
            term: 1,
            data: batch.encode_to_vec().into(),
            changes_members,
        }]);
    }

    fn put(key: &'static str, value_bytes: usize) -> Op {
        Op::Put(PutRequest {
            key: key.into(),
            value: vec![b'v'; value_bytes].into(),
            ..PutRequest::default()
        })
    }

    #[test]
    fn changes_after_a_raise_have_their_previous_values_and_earlier_ones_are_compacted() {
        let mut store = store();
        for (key, bytes) in [("a", 1), ("a", 2), ("large", 20_000), ("z", 3)] {
            apply(&mut store, put(key, bytes));
        }
        let before = store.view().place();
        store.keep_only(&member(1), 1, Some(RAISED));
        let (raised, mut reopened) = (
            store.view().place(),
            Store::open(store.engine().crash(), StoreOptions::default()),
        );
        let (key, range_end) = (Bytes::from("a"), Bytes::from("zz"));
        let all = KeyRange::new(key.clone(), range_end.clone());
        let delete = DeleteRangeRequest {
            key,
            range_end,
            prev_kv: false,
        };
        for store in [&mut store, &mut reopened] {
            apply(store, put("a", 4));
            apply(store, Op::DeleteRange(delete.clone()));
            store.flush();
            while store.sweep() {}
            let view = store.view();
            let events = view.events(&all, RAISED + 1, usize::MAX, PrevKv::With).unwrap().events;
            let replaced = events.iter().map(|event| event.prev.as_ref().unwrap().value.len());
            assert_eq!(replaced.collect::<Vec<_>>(), [2, 4, 20_000, 3]);
            assert!(view.events(&all, before.revision + 1, 1, PrevKv::With).is_err());
            assert_eq!((view.revision(), view.keys_total()), (RAISED + 2, 0));
            // The archive must start again from a snapshot.
            assert_eq!(view.changes_after(&before, usize::MAX), Err(Gap));
            assert_eq!(view.changes_after(&raised, usize::MAX).unwrap().len(), 2);
        }
        assert_eq!(store.state_hash(), reopened.state_hash());
        assert!(store.view().journal_at(before).unwrap().is_some(), "the hold remains");
    }

    #[test]
    fn survivor_forgets_the_age_of_its_leases() {
        let (mut store, mut expected) = (store(), store());
        for (store, ids) in [(&mut store, vec![7]), (&mut expected, Vec::new())] {
            apply(store, Op::LeaseGrant(LeaseGrantRequest { id: 7, ttl: 600 }));
            let checkpoint = CheckpointLeases {
                clock_ms: 9,
                start_ms: 5,
                ids,
            };
            apply(store, Op::CheckpointLeases(checkpoint));
        }
        assert_ne!(store.state.other_hash, expected.state.other_hash);
        store.keep_only(&member(1), 1, None);
        assert_eq!(store.view().leases_as_changes(), expected.view().leases_as_changes());
        assert_eq!(store.state.other_hash, expected.state.other_hash);
    }

    #[test]
    fn survivor_of_its_own_removal_is_a_member_again_without_the_alarms_of_others() {
        let alarm = |member_id| {
            Op::Alarm(AlarmRequest {
                action: AlarmAction::Activate.into(),
                member_id,
                alarm: AlarmType::Nospace.into(),
            })
        };
        let (mut store, mut expected) = (store(), store());
        apply(&mut expected, alarm(1));
        let change = Some(Change::Remove(1));
        for op in [alarm(1), alarm(2), Op::Reconfigure(Reconfigure { change })] {
            apply(&mut store, op);
        }
        store.keep_only(&member(1), 1, None);
        assert_eq!(store.membership().members, [member(1)]);
        assert_eq!(store.membership().removed, [2, 3]);
        assert_eq!(store.view().alarms(), expected.view().alarms());
        assert_eq!(store.state.other_hash, expected.state.other_hash);
        assert_eq!(store.view().revision(), 1);
    }
}
