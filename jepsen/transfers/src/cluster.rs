//! One cluster: a real store, and the timers that its leader would run.

use std::{collections::BTreeMap, sync::Arc};

use bytes::Bytes;
use kv::{LeaseChange, LogEntry, MemoryEngine, Response, Store, StoreOptions, View};
use prost::Message;
use proto::{
    Access, COMMAND_VERSION, Error, Prefixes,
    etcdserverpb::{DeleteRangeRequest, RangeRequest, ResponseHeader},
    mvccpb::KeyValue,
    node::{
        Command, CommandBatch, Custody, LeaseExpire, Member, Membership, MoveStep, PrefixMove, Restore, Staging,
        command::Op, move_step::Step, restore::Phase, restore_step,
    },
    prefix_end,
    restore::RestoreStatusResponse,
};
use transfer::plan;

/// The groups of keys. Each can move on its own.
pub const GROUPS: [&str; 2] = ["nodes/", "pods/"];

pub type State = Arc<View<MemoryEngine>>;

pub struct Cluster {
    /// It is derived from the flags, so a wipe keeps it.
    pub id: u64,
    /// Whether it acts as an etcd, which has no status, and confirms renewals although a move has closed it.
    pub is_etcd: bool,
    /// The time at which it is stopped for good, until it is wiped.
    pub stops_at_ms: Option<u64>,
    store: Store<MemoryEngine>,
    /// The time at which each lease ends, and its TTL.
    leases: BTreeMap<i64, (u64, i64)>,
    /// The time since which each row of the table of moves is unchanged.
    unchanged_since: Vec<(PrefixMove, u64)>,
    /// The latest restore and its chunks, and the time since which they are unchanged.
    restore_since: ((Option<Restore>, Option<Staging>), u64),
    /// The time at which the leader ends the grace period of the leases.
    grace_ends_ms: Option<u64>,
    /// The result of [`Self::accepts_writes`] for each group, until the state changes.
    accepts: [Option<bool>; 2],
}

impl Cluster {
    pub fn found(id: u64, version: u32) -> Self {
        let options = StoreOptions {
            cached_keys: 64,
            recent_revisions: 64,
            ..StoreOptions::default()
        };
        let mut store = Store::open(MemoryEngine::new(), options);
        store.bootstrap(Membership {
            cluster_id: id,
            members: vec![Member {
                id,
                ..Member::default()
            }],
            version,
            ..Membership::default()
        });
        Self {
            id,
            is_etcd: false,
            stops_at_ms: None,
            store,
            leases: BTreeMap::new(),
            unchanged_since: Vec::new(),
            restore_since: Default::default(),
            grace_ends_ms: None,
            accepts: [None; 2],
        }
    }

    pub fn view(&self) -> State {
        self.store.view()
    }

    pub fn is_stopped(&self, now_ms: u64) -> bool {
        self.stops_at_ms.is_some_and(|time| time <= now_ms)
    }

    /// Applies one command at the time `now_ms`.
    pub fn apply(&mut self, op: Op, now_ms: u64) -> Result<Response, Error> {
        let before = self.store.membership().recorded_custody();
        let batch = CommandBatch {
            version: COMMAND_VERSION,
            commands: vec![Command::from(op)],
            time_ms: now_ms + 1,
            ..CommandBatch::default()
        };
        let entry = LogEntry {
            index: self.store.applied().index + 1,
            term: 1,
            data: batch.encode_to_vec().into(),
            changes_members: false,
        };
        let mut outcome = self.store.apply(&[entry]).remove(0);
        let end = |ttl: i64| now_ms + 1000 * ttl as u64;
        for change in outcome.lease_changes {
            match change {
                LeaseChange::Granted { id, ttl } => drop(self.leases.insert(id, (end(ttl), ttl))),
                LeaseChange::Revoked { id } => drop(self.leases.remove(&id)),
                LeaseChange::Started { .. } | LeaseChange::Checkpoint { .. } => {}
            }
        }
        let membership = self.store.membership();
        if before != Custody::Open && membership.recorded_custody() == Custody::Open {
            let grace_ms = membership.lease_grace().as_millis() as u64;
            self.grace_ends_ms = (grace_ms > 0).then_some(now_ms + grace_ms);
            for (ends, ttl) in self.leases.values_mut() {
                *ends = end(*ttl) + grace_ms;
            }
        }
        self.accepts = [None; 2];
        outcome.results.remove(0)
    }

    /// Returns the commands that the leader proposes at `now_ms`: expiries, the abandonment of a dead move, the end of a
    /// grace period, and the steps of a restore.
    pub fn due(&mut self, now_ms: u64) -> Vec<Op> {
        let view = self.view();
        let since = |moved: &PrefixMove| {
            let known = self.unchanged_since.iter().find(|(known, _)| known == moved);
            (moved.clone(), known.map_or(now_ms, |(_, since)| *since))
        };
        self.unchanged_since = view.moved().table().moves.iter().map(since).collect();
        if let Some(step) = self.restore_step_due(now_ms) {
            return vec![step];
        }
        if view.custody().admits(Access::Expire).is_err() {
            return Vec::new();
        }
        let ended = self.leases.iter().filter(|(_, (ends, _))| *ends <= now_ms);
        let ids: Vec<i64> = ended.map(|(id, _)| *id).collect();
        let expiry = (!ids.is_empty()).then_some(Op::LeaseExpire(LeaseExpire { term: 1, ids }));
        let dead = self.unchanged_since.iter().filter(|(moved, since)| {
            moved.source_id == self.id && moved.timeout_ms > 0 && since + moved.timeout_ms < now_ms
        });
        let abandonments = dead.map(|(moved, _)| move_step(Step::Abandon(moved.clone())));
        let grace = self.grace_ends_ms.take_if(|ends| *ends <= now_ms);
        let end_of_grace = grace.map(|_| move_step(Step::EndLeaseGrace(true)));
        abandonments.chain(expiry).chain(end_of_grace).collect()
    }

    /// Returns the next step of a committed restore, or the one that abandons a restore whose command has stopped.
    fn restore_step_due(&mut self, now_ms: u64) -> Option<Op> {
        let membership = self.store.membership();
        let records = (membership.restore.clone(), membership.staging.clone());
        if self.restore_since.0 != records {
            self.restore_since = (records, now_ms);
        }
        let idle_ms = now_ms - self.restore_since.1;
        let closed = membership
            .restore
            .as_ref()
            .filter(|restore| restore.phase() == Phase::Closed);
        let (id, step) = match (&membership.staging, closed) {
            (_, Some(closed)) if idle_ms > closed.timeout_ms => (closed.id, restore_step::Step::Abandon(true)),
            (Some(staging), _) if !membership.is_swapping() => {
                (idle_ms > staging.timeout_ms).then_some((staging.id, restore_step::Step::Abandon(true)))?
            }
            (Some(staging), _) if staging.swapped < staging.chunks => (staging.id, restore_step::Step::Swap(true)),
            (Some(staging), _) if idle_ms >= staging.closed_ms => (staging.id, restore_step::Step::Finish(true)),
            _ => return None,
        };
        Some(crate::restore::op(id, step))
    }

    /// Renews a lease. Returns whether that was confirmed, or fails if this cluster refuses renewals.
    pub fn renew(&mut self, id: i64, now_ms: u64) -> Result<bool, Error> {
        if !self.is_etcd {
            self.view().custody().admits(Access::Renew)?;
        }
        if self.view().is_lease_ended(id) {
            return Ok(false);
        }
        let lease = self.leases.get_mut(&id).filter(|(ends, _)| *ends > now_ms);
        Ok(lease.map(|(ends, ttl)| *ends = now_ms + 1000 * *ttl as u64).is_some())
    }

    /// Returns whether a write to `group` succeeds. The write changes nothing.
    pub fn accepts_writes(&mut self, group: usize, now_ms: u64) -> bool {
        let known = self.accepts;
        let accepts = known[group].unwrap_or_else(|| {
            let request = DeleteRangeRequest {
                key: key(group, "absent"),
                ..DeleteRangeRequest::default()
            };
            self.apply(Op::DeleteRange(request), now_ms).is_ok()
        });
        self.accepts = known;
        self.accepts[group] = Some(accepts);
        accepts
    }

    /// Returns a line for the end of a trace.
    pub fn describe(&self, now_ms: u64) -> String {
        let view = self.view();
        let moves = view.moved().table().moves.iter().map(|moved| {
            let other = moved.destination_id - 1;
            format!(
                "{} {:?} {:?} with {other} at {}",
                moved.id,
                moved.prefixes,
                moved.phase(),
                moved.revision
            )
        });
        format!(
            "cluster {}: {:?}, version {}, revision {}, etcd: {}, stopped: {}, moves: [{}]",
            self.id - 1,
            view.custody(),
            view.membership().version,
            view.revision(),
            self.is_etcd,
            self.is_stopped(now_ms),
            moves.collect::<Vec<_>>().join("; ")
        )
    }

    pub fn status(&self) -> RestoreStatusResponse {
        let view = self.view();
        let membership = view.membership();
        RestoreStatusResponse {
            header: Some(ResponseHeader {
                cluster_id: self.id,
                revision: view.revision(),
                ..ResponseHeader::default()
            }),
            is_supported: true,
            restore: membership.restore.clone(),
            staging: membership.staging.clone(),
            restores: membership.restores.clone(),
            follows: membership.follows,
            moves: Some(view.moved().table().clone()),
            leases_total: view.leases_total() as u64,
            abandoned_moves: membership.abandoned_moves,
            transfers: Some(view.transfers()),
            cluster_version: membership.version,
            ..RestoreStatusResponse::default()
        }
    }

    /// Returns what a probe of the keys with `prefixes` finds.
    pub fn observe(&self, prefixes: &Prefixes) -> plan::Cluster {
        let view = self.view();
        let status = self.status();
        let mut cluster = plan::Cluster::of_etcd(status.header.unwrap_or_default(), &view.alarms());
        if !self.is_etcd {
            cluster = cluster.with_status(status, Prefixes::from(&view.membership().followed_prefixes[..]));
        }
        if cluster.serves(prefixes) {
            let is_empty = |prefix: &&Bytes| read(&view, prefix).is_ok_and(|pairs| pairs.is_empty());
            cluster.empty_prefixes = prefixes.as_slice().iter().filter(is_empty).cloned().collect();
        }
        cluster
    }
}

pub fn move_step(step: Step) -> Op {
    Op::MoveStep(MoveStep { step: Some(step) })
}

pub fn key(group: usize, name: &str) -> Bytes {
    format!("{}{name}", GROUPS[group]).into()
}

/// Returns the keys with `prefix` that `view` serves.
pub fn read(view: &View<MemoryEngine>, prefix: &[u8]) -> Result<Vec<KeyValue>, Error> {
    let request = RangeRequest {
        key: Bytes::copy_from_slice(prefix),
        range_end: prefix_end(prefix).unwrap_or_default(),
        ..RangeRequest::default()
    };
    Ok(view.range(&request)?.kvs)
}
