//! Generates the entries of a generation.

use std::sync::LazyLock;

use bytes::Bytes;
use proto::{
    CLUSTER_VERSION, ReplicatedTxn,
    etcdserverpb::{
        AlarmRequest, AlarmType, AuthUserAddRequest, AuthUserDeleteRequest, CompactionRequest, Compare,
        DeleteRangeRequest, LeaseGrantRequest, LeaseRevokeRequest, PutRequest, RequestOp, TxnRequest,
        alarm_request::AlarmAction,
        compare::{CompareTarget, TargetUnion},
        request_op::Request,
    },
    node::{ChangeAuth, RaiseVersion, change_auth::Change, command::Op},
};

use crate::{
    generation::{GROUP, Generation, Kind, MEMBER, Random},
    model::Model,
};

/// Number of distinct keys of the mixed writes.
pub const KEYS: usize = 6000;
pub const LEASES: i64 = 12;

/// The bytes of which all values are slices, which keeps the model small.
static NOISE: LazyLock<Bytes> = LazyLock::new(|| (0..1 << 20).flat_map(|n| replica::mix(n).to_le_bytes()).collect());
static COMPRESSIBLE: LazyLock<Bytes> = LazyLock::new(|| NOISE[..1 << 15].iter().flat_map(|byte| [*byte; 32]).collect());

/// Returns the commands of each entry that follows the state of `model`.
pub fn plan(generation: &Generation, model: &Model) -> Vec<Vec<Op>> {
    let mut workload = Workload {
        random: generation.random("workload"),
        model: model.clone(),
        entries: Vec::new(),
    };
    workload.clear_alarms();
    workload.push(vec![Op::DeleteRange(delete("bulk/".into(), "bulk0".into()))]);
    match generation.kind() {
        Kind::Queue => workload.queue(),
        Kind::Mixed | Kind::Flush | Kind::Restore { .. } => workload.mixed(80),
        Kind::LargeDelete | Kind::RaftSnapshot | Kind::FullDisk | Kind::ForceNewCluster => {
            workload.mixed(30);
            workload.large_delete(generation);
            workload.mixed(if generation.kind() == Kind::FullDisk { 0 } else { 15 });
        }
    }
    workload.entries
}

/// Returns a key of the mixed writes. Keys are ordered like their numbers.
pub fn key(number: usize) -> Bytes {
    let usual = [0, 0, 3, 10, 10, 70, 270][number % 7];
    padded("key/", number, if number % 500 == 499 { 9000 } else { usual })
}

fn padded(prefix: &str, number: usize, bytes: usize) -> Bytes {
    let start = Random(number as u64).below(NOISE.len() - bytes);
    [format!("{prefix}{number:05}").as_bytes(), &NOISE[start..start + bytes]]
        .concat()
        .into()
}

struct Workload {
    random: Random,
    /// The state after `entries`.
    model: Model,
    entries: Vec<Vec<Op>>,
}

impl Workload {
    fn push(&mut self, entry: Vec<Op>) {
        self.model.apply(&entry);
        self.entries.push(entry);
    }

    fn mixed(&mut self, entries: usize) {
        for _ in 0..entries {
            let writes = self.random.pick(&[1, 10, 80]);
            let mut entry: Vec<Op> = (0..writes).map(|_| self.write()).collect();
            entry.extend(self.other());
            self.push(entry);
            if self.random.one_in(2) {
                self.clear_alarms();
            }
        }
    }

    fn write(&mut self) -> Op {
        // A few keys change often, also within one entry.
        let keys = self.random.pick(&[20, KEYS, KEYS, KEYS]);
        let number = self.random.below(keys);
        match self.random.below(12) {
            0 => Op::DeleteRange(delete(key(number), Bytes::new())),
            1 => self.txn(number),
            2 => Op::Put(PutRequest {
                value: Bytes::new(),
                ignore_value: true,
                ..self.mixed_put(number)
            }),
            _ => Op::Put(self.mixed_put(number)),
        }
    }

    fn txn(&mut self, number: usize) -> Op {
        let modified = self.model.keys.get(&key(number)).map_or(0, |kv| kv.mod_revision);
        let compare = Compare {
            key: key(number),
            target: CompareTarget::Mod.into(),
            target_union: Some(TargetUnion::ModRevision(modified + self.random.between(0, 1))),
            ..Compare::default()
        };
        let op = |request| RequestOp { request: Some(request) };
        let mut put = |number| op(Request::RequestPut(self.mixed_put(number)));
        let delete = op(Request::RequestDeleteRange(delete(key(number + 1), key(number + 4))));
        let txn = TxnRequest {
            compare: vec![compare],
            success: vec![put(number + 4), delete, put(number)],
            failure: vec![put(number + 1)],
        };
        Op::Txn(ReplicatedTxn::new(txn).expect("the transaction is not nested"))
    }

    fn mixed_put(&mut self, number: usize) -> PutRequest {
        let bytes = match self.random.below(200) {
            0 => self.random.below(200_000),
            1..=16 => self.random.pick(&[2047, 2048, 2049, 8191, 8192, 8193, 12_000]),
            17..=60 => self.random.below(2000),
            _ => self.random.below(50),
        };
        let source = self.random.pick(&[&*NOISE, &*COMPRESSIBLE]);
        let lease = self.random.between(1, 3 * LEASES);
        PutRequest {
            lease: if self.model.leases.contains_key(&lease) {
                lease
            } else {
                0
            },
            ..self.put(key(number), source, bytes)
        }
    }

    fn put(&mut self, key: Bytes, source: &Bytes, bytes: usize) -> PutRequest {
        let start = self.random.below(source.len() - bytes);
        PutRequest {
            key,
            value: source.slice(start..start + bytes),
            ..PutRequest::default()
        }
    }

    /// Sometimes returns one of the less frequent commands.
    fn other(&mut self) -> Option<Op> {
        let (id, first) = (self.random.between(1, LEASES), self.random.below(KEYS));
        let (name, ttl, version) = (format!("user{id}"), self.random.between(5, 500), self.model.version + 1);
        let auth = |change| Op::ChangeAuth(ChangeAuth { change: Some(change) });
        Some(match self.random.below(50) {
            0..=2 => Op::DeleteRange(delete(key(first), key(first + self.random.pick(&[10, 100, 600])))),
            3..=8 => Op::LeaseGrant(LeaseGrantRequest { ttl, id }),
            9 | 10 => Op::LeaseRevoke(LeaseRevokeRequest { id }),
            11 => compact(self.model.revision),
            12 | 13 => compact(self.random.between(self.model.compacted.max(1), self.model.revision)),
            14 | 15 => auth(Change::AddUser(AuthUserAddRequest {
                name,
                ..AuthUserAddRequest::default()
            })),
            16 => auth(Change::DeleteUser(AuthUserDeleteRequest { name })),
            17 | 18 => alarm(AlarmAction::Activate, MEMBER.0 + id as u64),
            19..=21 if version <= CLUSTER_VERSION => Op::RaiseVersion(RaiseVersion { version }),
            _ => return None,
        })
    }

    fn large_delete(&mut self, generation: &Generation) {
        let (keys, key_bytes, value_bytes) = generation.bulk();
        self.clear_alarms();
        self.load(
            (0..keys).map(|number| padded(&generation.bulk_prefix(), number, key_bytes)),
            value_bytes,
        );
        if self.random.one_in(2) {
            self.push(vec![compact(self.model.revision)]);
        }
        if generation.kind() == Kind::FullDisk {
            // The child fills the disk after the group that has this alarm.
            self.push(vec![alarm(AlarmAction::Activate, MEMBER.0)]);
            (0..GROUP).for_each(|_| self.push(Vec::new()));
        }
        // A rollback also has to undo the writes that precede the delete in its batch.
        let mut entry: Vec<Op> = (0..40).map(|_| self.write()).collect();
        entry.push(Op::DeleteRange(delete("bulk/".into(), "bulk0".into())));
        self.push(entry);
        if self.random.one_in(2) {
            self.push(vec![compact(self.model.revision)]);
        }
    }

    fn queue(&mut self) {
        for _ in 0..15 {
            let before = self.model.revision;
            self.load((0..250).map(|number| padded("queue/", number, 0)), 4000);
            self.push(vec![
                Op::DeleteRange(delete("queue/".into(), "queue0".into())),
                compact(before),
            ]);
        }
    }

    fn load(&mut self, keys: impl Iterator<Item = Bytes>, value_bytes: usize) {
        let puts: Vec<Op> = keys.map(|key| Op::Put(self.put(key, &NOISE, value_bytes))).collect();
        for entry in puts.chunks(400_000 / value_bytes.max(2000)) {
            self.push(entry.to_vec());
        }
    }

    fn clear_alarms(&mut self) {
        while let Some(member) = self.model.alarms.first() {
            self.push(vec![alarm(AlarmAction::Deactivate, *member)]);
        }
    }
}

fn delete(key: Bytes, range_end: Bytes) -> DeleteRangeRequest {
    let prev_kv = false;
    DeleteRangeRequest {
        key,
        range_end,
        prev_kv,
    }
}

fn compact(revision: i64) -> Op {
    let physical = false;
    Op::Compact(CompactionRequest { revision, physical })
}

fn alarm(action: AlarmAction, member_id: u64) -> Op {
    Op::Alarm(AlarmRequest {
        action: action.into(),
        member_id,
        alarm: AlarmType::Nospace.into(),
    })
}
