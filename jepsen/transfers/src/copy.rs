//! Models of the steps that copy keys. They send the product's commands, but without paging, spooling or users.

use std::collections::BTreeSet;

use kv::{MemoryEngine, Response, backup::Loads};
use proto::{
    Prefixes,
    mvccpb::{Event, KeyValue, event::EventType},
    node::{
        ArchivedEntry, ArrivalLoad, ArrivingLease, ChangeAuth, ChangedLease, Follow, Journal, Place, PrefixMove,
        RestoreClear, RestoreClose, Standby, change_auth::Change, command::Op, move_step::Step, restore_step,
    },
};

use crate::cluster::{Cluster, GROUPS, State, move_step, read};

/// The TTL in seconds of every lease.
pub const TTL: i64 = 5;
/// The amount by which a restore raises the revision.
pub const BUMP: i64 = 1_000_000_000;

/// The reason why a step has failed.
pub type Failed = String;

/// The destination of a copy.
pub struct Destination<'a> {
    pub cluster: &'a mut Cluster,
    pub now_ms: u64,
    /// A number that is higher than those of all earlier steps.
    pub serial: u64,
}

impl Destination<'_> {
    /// Makes the cluster a `standby` with the keys of `backup`. Without `finishes`, stops after the old keys are deleted.
    pub fn fill(&mut self, backup: &State, standby: Standby, finishes: bool) -> Result<(), Failed> {
        let view = self.cluster.view();
        let prefixes = Prefixes::from(&standby.prefixes[..]);
        if backup.moved().overlapping(&prefixes).is_some() {
            return Err("the keys have moved".into());
        }
        if backup.revision() < view.revision() {
            return Err("the source is behind".into());
        }
        if backup.revision() == view.revision() && view.custody() == proto::node::Custody::Standby {
            return Ok(());
        }
        let loads = finishes.then(|| Loads::of_standby(backup.clone(), &view.lease_page(0), &prefixes));
        self.replace(Some(standby), backup.revision(), loads)
    }

    /// Clears the cluster at `revision`, and loads and opens it if there are `loads`.
    pub fn replace(
        &mut self,
        standby: Option<Standby>,
        revision: i64,
        loads: Option<Loads<MemoryEngine>>,
    ) -> Result<(), Failed> {
        let view = self.cluster.view();
        self.restore_step(restore_step::Step::Close(RestoreClose {
            previous_id: view.membership().restore.as_ref().map_or(0, |restore| restore.id),
            standby,
            ..RestoreClose::default()
        }))?;
        self.restore_step(restore_step::Step::Clear(RestoreClear {
            revision,
            ..RestoreClear::default()
        }))?;
        let mut loads = loads.ok_or("killed")?;
        while let Some(load) = loads.next_leases().or_else(|| loads.next_keys()) {
            self.restore_step(restore_step::Step::Load(load))?;
        }
        self.restore_step(restore_step::Step::Open(loads.into_open()))
    }

    /// Replays the changes of `source` up to `last` on a standby, and copies the leases.
    pub fn replay(&mut self, source: &State, prefixes: &Prefixes, last: i64) -> Result<(), Failed> {
        let reached = self.cluster.view().revision();
        if reached > last {
            return Err("the destination is ahead".into());
        }
        let mut events = Vec::new();
        if reached < last {
            let entries = source.changes_after(&source.place_before(reached), usize::MAX);
            let entries = entries.map_err(|_| "the source has compacted")?;
            events.extend(entries.into_iter().flat_map(|entry| entry.events));
            events.retain(|event| (reached + 1..=last).contains(&event.revision) && prefixes.selects(&event.key));
        }
        let wanted = if prefixes.is_empty() {
            source.lease_rows()
        } else {
            source.leases_within(prefixes).0
        };
        let wanted: BTreeSet<i64> = wanted.iter().map(|lease| lease.id).collect();
        let attached = events.iter().map(|event| event.lease).filter(|id| *id != 0);
        let present = self.cluster.view().lease_rows().into_iter().map(|lease| lease.id);
        let all: BTreeSet<i64> = attached.chain(present).chain(wanted.iter().copied()).collect();
        let granted = all.iter().map(|&id| ChangedLease { id, ttl: TTL });
        let ended = all.difference(&wanted).map(|&id| ChangedLease { id, ttl: 0 });
        let table = prefixes.is_empty().then(|| ChangeAuth {
            change: Some(Change::Moves(source.moved().table().clone())),
        });
        let entry = ArchivedEntry {
            place: Some(Place {
                revision: last,
                index: self.serial,
            }),
            journal: Some(Journal {
                first: reached + 1,
                leases: granted.chain(ended).collect(),
                users: table.into_iter().collect(),
                skips_revisions: true,
                ..Journal::default()
            }),
            events,
        };
        let follow = Follow {
            entries: vec![entry],
            ..Follow::default()
        };
        self.apply(Op::Follow(follow)).map(drop)
    }

    /// Fails unless a standby had the keys of `source` at its own revision.
    pub fn compare(&self, source: &State, prefixes: &Prefixes) -> Result<(), Failed> {
        let own = self.cluster.view().with_old_copies();
        for group in GROUPS.iter().filter(|group| prefixes.selects(group.as_bytes())) {
            let request = proto::etcdserverpb::RangeRequest {
                key: group.as_bytes().into(),
                range_end: proto::prefix_end(group.as_bytes()).unwrap_or_default(),
                revision: own.revision(),
                ..Default::default()
            };
            let theirs = source
                .with_old_copies()
                .range(&request)
                .map_err(|error| error.to_string())?;
            if read(&own, group.as_bytes()) != Ok(theirs.kvs) {
                return Err("the clusters differ".into());
            }
        }
        Ok(())
    }

    /// Brings the copy `arrival` up to the keys of `source` at `revision`. A `source_move_id` completes it.
    pub fn load(
        &mut self,
        source: &State,
        arrival: &PrefixMove,
        revision: i64,
        source_move_id: u64,
    ) -> Result<(), Failed> {
        let own = self.cluster.view();
        let attempt = arrival.arrival.as_ref().map_or(0, |arrival| arrival.attempt);
        let mut current = own
            .moved()
            .table()
            .moves
            .iter()
            .filter_map(|moved| moved.arrival.as_deref());
        let current = current
            .find(|arrival| arrival.attempt == attempt)
            .ok_or("the copy was given up")?;
        let mut load = ArrivalLoad {
            attempt,
            number: current.loads + 1,
            source_revision: revision,
            source_move_id,
            ..ArrivalLoad::default()
        };
        for prefix in &arrival.prefixes {
            let [wanted, present] = [source, &own].map(|view| read(&view.with_old_copies(), prefix));
            let wanted = wanted.map_err(|error| error.to_string())?;
            let event = |kind: EventType, pair: &KeyValue| Event {
                r#type: kind.into(),
                kv: Some(pair.clone()),
                prev_kv: None,
            };
            let present = present.map_err(|error| error.to_string())?;
            load.changes
                .extend(present.iter().map(|pair| event(EventType::Delete, pair)));
            load.changes
                .extend(wanted.iter().map(|pair| event(EventType::Put, pair)));
            let leases = wanted.iter().filter(|pair| pair.lease != 0);
            load.leases.extend(leases.map(|pair| ArrivingLease {
                id: pair.lease,
                ttl: TTL,
            }));
        }
        self.apply(move_step(Step::Load(load))).map(drop)
    }

    pub fn apply(&mut self, op: Op) -> Result<Response, Failed> {
        self.cluster.apply(op, self.now_ms).map_err(|error| error.to_string())
    }

    fn restore_step(&mut self, step: restore_step::Step) -> Result<(), Failed> {
        self.apply(crate::restore::op(self.serial, step)).map(drop)
    }
}
