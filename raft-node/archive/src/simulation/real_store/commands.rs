//! Generates random commands. Names come from small sets, so that commands meet what earlier ones created.

use bytes::Bytes;
use proto::{
    CLUSTER_VERSION, ReplicatedTxn,
    authpb::{Permission, UserAddOptions},
    etcdserverpb::{
        AlarmRequest, AlarmType, AuthDisableRequest, AuthRoleAddRequest, AuthRoleDeleteRequest,
        AuthRoleGrantPermissionRequest, AuthRoleRevokePermissionRequest, AuthUserAddRequest,
        AuthUserChangePasswordRequest, AuthUserDeleteRequest, AuthUserGrantRoleRequest, AuthUserRevokeRoleRequest,
        CompactionRequest, DeleteRangeRequest, LeaseGrantRequest, LeaseRevokeRequest, PutRequest, RequestOp,
        TxnRequest, alarm_request::AlarmAction, request_op::Request,
    },
    node::{
        ChangeAuth, ChangeZones, DismissMember, EnableAuth, Follow, LabelMember, LeaseExpire, PublishMember,
        RaiseVersion, UpdateMember, change_auth::Change, change_zones, command::Op,
    },
};

use crate::simulation::Random;

pub const TERM: u64 = 1;
/// The member that alarms name, apart from 0 for the whole cluster.
pub const MEMBER_ID: u64 = 1;

impl Random {
    pub fn one_in(&mut self, count: u64) -> bool {
        self.below(count) == 0
    }

    pub fn pick<'a, T>(&mut self, items: &'a [T]) -> &'a T {
        &items[self.below(items.len() as u64) as usize]
    }

    /// Returns a command that may create revisions.
    pub fn key_command(&mut self) -> Op {
        match self.below(10) {
            0..5 => Op::Put(self.put()),
            5 => Op::DeleteRange(self.delete()),
            6 | 7 => {
                let other = PutRequest {
                    key: "txn".into(),
                    ..self.put()
                };
                let first = if self.one_in(2) {
                    Request::RequestPut(self.put())
                } else {
                    Request::RequestDeleteRange(self.delete())
                };
                let success = [first, Request::RequestPut(other)].map(|request| RequestOp { request: Some(request) });
                let txn = TxnRequest {
                    success: success.into(),
                    ..TxnRequest::default()
                };
                Op::Txn(ReplicatedTxn::new(txn).expect("the transaction is flat"))
            }
            8 => Op::LeaseRevoke(LeaseRevokeRequest { id: self.lease() }),
            _ => Op::LeaseExpire(LeaseExpire {
                term: TERM,
                ids: vec![self.lease(), self.lease()],
            }),
        }
    }

    /// Returns a command that creates no revision. `revision` is the store's.
    pub fn other_command(&mut self, revision: i64, alarm: Option<AlarmRequest>) -> Op {
        // Alarms reject writes, so they do not last long.
        if let Some(alarm) = alarm.filter(|_| self.one_in(3)) {
            return Op::Alarm(alarm);
        }
        match self.below(20) {
            0..4 => Op::LeaseGrant(LeaseGrantRequest {
                // No key is attached to the leases from 4 on.
                id: 1 + self.below(5) as i64,
                ttl: 1 + self.below(1_000) as i64,
            }),
            4 => Op::LeaseRevoke(LeaseRevokeRequest { id: 3 + self.lease() }),
            5 | 6 => Op::Alarm(AlarmRequest {
                action: AlarmAction::Activate.into(),
                member_id: *self.pick(&[0, MEMBER_ID]),
                alarm: (*self.pick(&[AlarmType::Nospace, AlarmType::Corrupt])).into(),
            }),
            7 => Op::Compact(CompactionRequest {
                revision: revision - self.below(3) as i64,
                physical: false,
            }),
            8 | 9 => self.member_command(),
            _ => Op::ChangeAuth(ChangeAuth {
                change: Some(self.auth_change()),
            }),
        }
    }

    fn member_command(&mut self) -> Op {
        match self.below(7) {
            0 => Op::PublishMember(PublishMember {
                id: MEMBER_ID,
                name: self.name(),
                client_urls: Vec::new(),
            }),
            1 => Op::RaiseVersion(RaiseVersion {
                version: CLUSTER_VERSION,
            }),
            2 => Op::UpdateMember(UpdateMember::default()),
            3 => Op::DismissMember(DismissMember::default()),
            4 => Op::LabelMember(LabelMember::default()),
            5 => Op::ChangeZones(ChangeZones {
                change: Some(change_zones::Change::Drain(self.name())),
            }),
            _ => Op::Follow(Follow::default()),
        }
    }

    fn auth_change(&mut self) -> Change {
        let (name, role, key) = (self.name(), self.name(), self.key());
        let hashed_password = (*self.pick(&["YQ==", "Yg==", "Yw=="])).to_owned();
        match self.below(18) {
            0..3 => Change::AddUser(AuthUserAddRequest {
                name,
                hashed_password,
                options: Some(UserAddOptions {
                    no_password: self.one_in(4),
                }),
                ..AuthUserAddRequest::default()
            }),
            3 => Change::DeleteUser(AuthUserDeleteRequest { name }),
            4 => Change::ChangePassword(AuthUserChangePasswordRequest {
                name,
                hashed_password,
                ..AuthUserChangePasswordRequest::default()
            }),
            5..8 => Change::GrantRole(AuthUserGrantRoleRequest { user: name, role }),
            8 => Change::RevokeRole(AuthUserRevokeRoleRequest { name, role }),
            9 | 10 => Change::AddRole(AuthRoleAddRequest { name }),
            11 => Change::DeleteRole(AuthRoleDeleteRequest { role }),
            12 | 13 => Change::GrantPermission(AuthRoleGrantPermissionRequest {
                name,
                perm: Some(Permission {
                    perm_type: self.below(3) as i32,
                    key,
                    range_end: Bytes::new(),
                }),
            }),
            14 => Change::RevokePermission(AuthRoleRevokePermissionRequest {
                role,
                key,
                range_end: Bytes::new(),
            }),
            15 => Change::Disable(AuthDisableRequest {}),
            _ => Change::Enable(EnableAuth {
                token_key: "token key".into(),
            }),
        }
    }

    fn put(&mut self) -> PutRequest {
        // A few values are large enough to be stored out of line.
        let repeats = if self.one_in(40) { 3_000 } else { self.below(3) };
        PutRequest {
            key: self.key(),
            value: format!("{:03}", self.below(1_000)).repeat(repeats as usize).into(),
            lease: if self.one_in(3) { self.lease() } else { 0 },
            ..PutRequest::default()
        }
    }

    fn delete(&mut self) -> DeleteRangeRequest {
        DeleteRangeRequest {
            key: self.key(),
            range_end: if self.one_in(3) { self.key() } else { Bytes::new() },
            prev_kv: false,
        }
    }

    fn key(&mut self) -> Bytes {
        Bytes::from_static(self.pick(&[b"a", b"b", b"c", b"d", b"e", b"f"]).as_slice())
    }

    fn lease(&mut self) -> i64 {
        1 + self.below(3) as i64
    }

    fn name(&mut self) -> String {
        (*self.pick(&["root", "root", "ann", "bob"])).to_owned()
    }
}
