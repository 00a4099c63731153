//! Tests users, roles and permissions by applying commands to a store.

use super::*;
use crate::{LogEntry, MemoryEngine, Store, StoreOptions, format::record::row_hash};
use proptest::prelude::*;
use proto::{
    authpb::UserAddOptions,
    etcdserverpb::{
        AuthDisableRequest, AuthRoleAddRequest, AuthRoleDeleteRequest, AuthRoleGrantPermissionRequest,
        AuthRoleRevokePermissionRequest, AuthUserAddRequest, AuthUserChangePasswordRequest, AuthUserDeleteRequest,
        AuthUserGrantRoleRequest, AuthUserRevokeRoleRequest, CompactionRequest, Compare, DeleteRangeRequest,
        LeaseGrantRequest, LeaseRevokeRequest, PutRequest, RangeRequest, RequestOp, request_op::Request,
    },
    node::{ChangeAuth, CommandBatch, EnableAuth, Membership, change_auth::Change},
};

/// A store and the principal that issues the next commands.
struct Fixture {
    store: Store<MemoryEngine>,
    by: Principal,
}

impl Fixture {
    fn new() -> Self {
        let mut store = Store::open(MemoryEngine::new(), StoreOptions::default());
        store.bootstrap(Membership::default());
        let by = Principal::default();
        Self { store, by }
    }

    fn by(&mut self, name: &str) -> &mut Self {
        let revision = self.store.view().auth().revision();
        let name = Bytes::copy_from_slice(name.as_bytes());
        self.by = Principal { name, revision };
        self
    }

    fn execute(&mut self, op: Op) -> Result<(), Error> {
        let command = Command {
            op: Some(op),
            user: self.by.name.clone(),
            auth_revision: self.by.revision,
            ..Command::default()
        };
        let batch = CommandBatch {
            version: proto::COMMAND_VERSION,
            commands: vec![command],
            ..CommandBatch::default()
        };
        let entry = LogEntry {
            index: self.store.applied().index + 1,
            term: 1,
            data: batch.encode_to_vec().into(),
            changes_members: false,
        };
        self.store.apply(&[entry]).remove(0).results.remove(0).map(drop)
    }

    fn change(&mut self, change: Change) -> Result<(), Error> {
        self.execute(Op::ChangeAuth(ChangeAuth { change: Some(change) }))
    }

    fn add_user(&mut self, name: &str) -> Result<(), Error> {
        self.change(Change::AddUser(AuthUserAddRequest {
            name: name.into(),
            hashed_password: "aGFzaA==".into(),
            ..AuthUserAddRequest::default()
        }))
    }

    fn grant_role(&mut self, user: &str, role: &str) -> Result<(), Error> {
        let (user, role) = (user.to_owned(), role.to_owned());
        self.change(Change::GrantRole(AuthUserGrantRoleRequest { user, role }))
    }

    fn revoke_role(&mut self, name: &str, role: &str) -> Result<(), Error> {
        let (name, role) = (name.to_owned(), role.to_owned());
        self.change(Change::RevokeRole(AuthUserRevokeRoleRequest { name, role }))
    }

    fn add_role(&mut self, name: &str) -> Result<(), Error> {
        self.change(Change::AddRole(AuthRoleAddRequest { name: name.into() }))
    }

    fn grant(&mut self, role: &str, perm_type: Type, key: &str, range_end: &str) -> Result<(), Error> {
        let perm = Permission {
            perm_type: perm_type as i32,
            key: key.to_owned().into(),
            range_end: range_end.to_owned().into(),
        };
        let (name, perm) = (role.to_owned(), Some(perm));
        self.change(Change::GrantPermission(AuthRoleGrantPermissionRequest { name, perm }))
    }

    fn enable(&mut self) -> Result<(), Error> {
        self.change(Change::Enable(EnableAuth {
            token_key: "key".into(),
        }))
    }

    fn revision(&self) -> u64 {
        self.store.view().auth().revision()
    }

    /// Creates the users `root`, `app` (reads a..m, writes a..c and the key w) and `nobody` (no role).
    fn with_users() -> Self {
        let mut fixture = Self::new();
        for user in [ROOT, "app", "nobody"] {
            fixture.add_user(user).unwrap();
        }
        fixture.add_role("app").unwrap();
        fixture.grant("app", Type::Read, "a", "m").unwrap();
        fixture.grant("app", Type::Write, "a", "c").unwrap();
        fixture.grant("app", Type::Write, "w", "").unwrap();
        fixture.grant_role("app", "app").unwrap();
        fixture.grant_role(ROOT, ROOT).unwrap();
        fixture.enable().unwrap();
        fixture
    }
}

fn put(key: &str) -> PutRequest {
    PutRequest {
        key: key.to_owned().into(),
        ..PutRequest::default()
    }
}

fn within(request: Request) -> TxnRequest {
    TxnRequest {
        success: vec![RequestOp { request: Some(request) }],
        ..TxnRequest::default()
    }
}

fn txn(txn: TxnRequest) -> Op {
    Op::Txn(proto::ReplicatedTxn::new(txn).unwrap())
}

/// Describes the records and each user's permissions, omitting group IDs and the shape of the trees.
fn contents(auth: &Auth) -> String {
    let users = auth.users.iter();
    let users: Vec<_> = users
        .map(|(name, user)| (name, &user.row, auth.groups.permissions(user.group)))
        .collect();
    let (roles, bytes) = (Vec::from_iter(&auth.roles), auth.memory_bytes());
    format!("{:?} {users:?} {roles:?} {bytes}", auth.state)
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 50, rng_seed: proptest::test_runner::RngSeed::Fixed(7), ..ProptestConfig::default() })]

    #[test]
    fn incremental_changes_match_the_stored_records_and_leave_older_views_intact(
        steps in prop::collection::vec((0..16, "[a-d]", "r|s|root", "[k-m]"), 150),
    ) {
        let mut fixture = Fixture::new();
        for (kind, name, role, key) in steps {
            let old_view = fixture.store.view();
            let old_contents = contents(old_view.auth());
            let deleted_role = (kind == 0).then(|| role.clone());
            let result = match kind {
                0 => fixture.change(Change::DeleteRole(AuthRoleDeleteRequest { role })),
                1 => fixture.change(Change::DeleteUser(AuthUserDeleteRequest { name })),
                2 => fixture.change(Change::ChangePassword(AuthUserChangePasswordRequest {
                    name,
                    ..Default::default()
                })),
                3 => fixture.change(Change::RevokePermission(AuthRoleRevokePermissionRequest {
                    role,
                    key: key.into(),
                    range_end: Bytes::new(),
                })),
                4 => fixture.revoke_role(&name, &role),
                5 => fixture.grant(&role, Type::Read, &key, ""),
                6 => fixture.grant(&role, Type::Write, &key, ""),
                7 | 8 => fixture.add_role(&role),
                9 | 10 => fixture.add_user(&name),
                _ => fixture.grant_role(&name, &role),
            };
            let view = fixture.store.view();
            let auth = view.auth();
            prop_assert_eq!(contents(old_view.auth()), old_contents);
            prop_assert_eq!(contents(auth), contents(&Auth::open(&view.snapshot)));
            for user in auth.users.values() {
                prop_assert_eq!(auth.groups.permissions(user.group), &Permissions::of(user.roles(), &auth.roles));
                prop_assert!(result.is_err() || deleted_role.iter().all(|role| !user.roles().contains(role)));
            }
            let rows = view.snapshot.scan(Family::Meta, &[], None);
            let rows = rows.filter(|(key, _)| [layout::AUTH[0], layout::USER, layout::ROLE].contains(&key[0]));
            let hash = rows.map(|(key, row)| row_hash(&key, &row)).fold(0, u64::wrapping_add);
            prop_assert_eq!(view.state.other_hash, hash);
        }
    }
}

#[test]
fn user_and_role_changes_follow_etcd_rules() {
    let mut fixture = Fixture::new();
    assert_eq!(fixture.revision(), 1);
    assert_eq!(fixture.enable(), Err(Error::RootUserNotExist));
    assert_eq!(fixture.add_user(""), Err(Error::UserEmpty));
    assert_eq!(fixture.add_user(ROOT), Ok(()));
    assert_eq!(fixture.add_user(ROOT), Err(Error::UserAlreadyExist));
    assert_eq!(fixture.enable(), Err(Error::RootRoleNotExist));
    assert_eq!(fixture.grant_role("a", ROOT), Err(Error::UserNotFound));
    assert_eq!(fixture.grant_role(ROOT, "r"), Err(Error::RoleNotFound));
    assert_eq!(fixture.revoke_role(ROOT, ROOT), Err(Error::RoleNotGranted));
    assert_eq!(fixture.grant_role(ROOT, ROOT), Ok(()), "the role root always exists");
    let before = fixture.revision();
    assert_eq!((fixture.grant_role(ROOT, ROOT), fixture.revision()), (Ok(()), before));
    assert_eq!((fixture.enable(), fixture.enable()), (Ok(()), Err(Error::UserEmpty)));
    assert_eq!(fixture.revision(), before);

    fixture.by(ROOT);
    assert_eq!(fixture.add_role(""), Err(Error::RoleEmpty));
    assert_eq!(
        (fixture.add_role("r"), fixture.add_role("r")),
        (Ok(()), Err(Error::RoleAlreadyExist))
    );
    assert_eq!(fixture.grant("s", Type::Read, "a", ""), Err(Error::RoleNotFound));
    for (key, end) in [("", ""), ("b", "a"), ("b", "b")] {
        assert_eq!(
            fixture.grant("r", Type::Read, key, end),
            Err(Error::InvalidAuthMgmt),
            "{key} {end}"
        );
    }
    let nothing = AuthRoleGrantPermissionRequest {
        name: "r".into(),
        perm: None,
    };
    assert_eq!(
        fixture.change(Change::GrantPermission(nothing)),
        Err(Error::PermissionNotGiven)
    );
    fixture.grant("r", Type::Read, "b", "").unwrap();
    fixture.grant("r", Type::Write, "b", "").unwrap();
    fixture.grant("r", Type::Read, "a", "\0").unwrap();
    let permissions = fixture.store.view().auth().permissions("r").unwrap();
    let shown: Vec<_> = permissions.iter().map(|it| (&it.key[..], it.perm_type())).collect();
    assert_eq!(
        shown,
        [(&b"a"[..], Type::Read), (b"b", Type::Write)],
        "the latest grant for a range wins"
    );
    let revoke = |end: &str| {
        Change::RevokePermission(AuthRoleRevokePermissionRequest {
            role: "r".into(),
            key: "b".into(),
            range_end: end.to_owned().into(),
        })
    };
    assert_eq!(fixture.change(revoke("c")), Err(Error::PermissionNotGranted));
    assert_eq!(fixture.change(revoke("")), Ok(()));

    for change in [
        Change::DeleteUser(AuthUserDeleteRequest { name: ROOT.into() }),
        Change::DeleteRole(AuthRoleDeleteRequest { role: ROOT.into() }),
    ] {
        assert_eq!(fixture.change(change), Err(Error::InvalidAuthMgmt));
    }
    assert_eq!(fixture.revoke_role(ROOT, ROOT), Err(Error::InvalidAuthMgmt));
    fixture.add_user("u").unwrap();
    fixture.grant_role("u", "r").unwrap();
    let delete = Change::DeleteRole(AuthRoleDeleteRequest { role: "r".into() });
    assert_eq!(
        (fixture.change(delete.clone()), fixture.change(delete)),
        (Ok(()), Err(Error::RoleNotFound))
    );
    assert!(fixture.store.view().auth().user(b"u").unwrap().roles().is_empty());

    // Only flushed state survives a crash.
    fixture.store.flush();
    let reopened = Store::open(fixture.store.engine().crash(), StoreOptions::default());
    assert_eq!(contents(reopened.view().auth()), contents(fixture.store.view().auth()));
    assert_eq!(reopened.state_hash(), fixture.store.state_hash());
    assert_eq!(reopened.view().auth().token_key(), "key");

    assert_eq!(fixture.change(Change::Disable(AuthDisableRequest {})), Ok(()));
    fixture.by("");
    assert_eq!(fixture.execute(Op::Put(put("x"))), Ok(()));
}

#[test]
fn deleted_users_and_roles_leave_no_trace_in_the_hash() {
    let mut fixture = Fixture::new();
    fixture.add_user("a").unwrap();
    let hash = |fixture: &Fixture| fixture.store.view().state.other_hash;
    fixture.add_user("b").unwrap();
    fixture
        .change(Change::DeleteUser(AuthUserDeleteRequest { name: "b".into() }))
        .unwrap();
    let mut other = Fixture::new();
    other.add_role("r").unwrap();
    other
        .change(Change::DeleteRole(AuthRoleDeleteRequest { role: "r".into() }))
        .unwrap();
    assert_ne!(hash(&fixture), hash(&other), "the user a");
    let row = |fixture: &Fixture| fixture.store.view().auth().users["a".as_bytes()].row.clone();
    let known = row_hash(&layout::user(b"a"), &row(&fixture).encode_to_vec());
    let state = |fixture: &Fixture| row_hash(layout::AUTH, &fixture.store.view().auth().state.encode_to_vec());
    assert_eq!(hash(&fixture), known.wrapping_add(state(&fixture)));
    assert_eq!(hash(&other), state(&other));
}

#[test]
fn every_operation_checks_its_permissions() {
    let with_lease = |key: &str, lease| PutRequest { lease, ..put(key) };
    let with_prev = |key: &str| PutRequest {
        prev_kv: true,
        ..put(key)
    };
    let delete = |key: &str, end: &str, prev_kv| DeleteRangeRequest {
        key: key.to_owned().into(),
        range_end: end.to_owned().into(),
        prev_kv,
    };
    let range = |key: &str, end: &str| RangeRequest {
        key: key.to_owned().into(),
        range_end: end.to_owned().into(),
        ..RangeRequest::default()
    };
    let compare = |key: &str, end: &str| TxnRequest {
        compare: vec![Compare {
            key: key.to_owned().into(),
            range_end: end.to_owned().into(),
            ..Compare::default()
        }],
        ..TxnRequest::default()
    };
    let nested = |request| within(Request::RequestTxn(within(Request::RequestTxn(within(request)))));
    let in_failure = |request: Request| TxnRequest {
        failure: within(request).success,
        ..TxnRequest::default()
    };
    let compact = CompactionRequest::default();
    let cases = [
        (Op::Put(put("b")), true),
        (Op::Put(put("c")), false),
        (Op::Put(with_prev("b")), true),
        // `app` may write this key but not read its previous value.
        (Op::Put(put("w")), true),
        (Op::Put(with_prev("w")), false),
        // Lease 1 has a key that `app` may not write, and revoking the lease would delete it.
        (Op::Put(with_lease("b", 1)), false),
        (Op::Put(with_lease("b", 2)), true),
        (Op::DeleteRange(delete("a", "c", true)), true),
        (Op::DeleteRange(delete("a", "d", false)), false),
        (Op::DeleteRange(delete("w", "", false)), true),
        (Op::DeleteRange(delete("w", "", true)), false),
        (Op::DeleteRange(delete("a", "\0", false)), false),
        (txn(within(Request::RequestRange(range("a", "m")))), true),
        (txn(within(Request::RequestRange(range("a", "n")))), false),
        (txn(compare("a", "")), true),
        (txn(compare("x", "")), false),
        (txn(compare("a", "x")), false),
        (txn(in_failure(Request::RequestPut(put("x")))), false),
        (txn(nested(Request::RequestPut(put("b")))), true),
        (txn(nested(Request::RequestPut(put("x")))), false),
        (txn(nested(Request::RequestPut(with_prev("w")))), false),
        (txn(nested(Request::RequestPut(with_lease("b", 1)))), false),
        (Op::LeaseRevoke(LeaseRevokeRequest { id: 1 }), false),
        (Op::LeaseRevoke(LeaseRevokeRequest { id: 2 }), true),
        (Op::Compact(compact), false),
    ];
    let mut fixture = Fixture::with_users();
    for id in [1, 2] {
        fixture
            .by("nobody")
            .execute(Op::LeaseGrant(LeaseGrantRequest { ttl: 60, id }))
            .unwrap();
    }
    fixture.by(ROOT).execute(Op::Put(with_lease("x", 1))).unwrap();
    for (op, may) in cases {
        let result = fixture.by("app").execute(op.clone());
        assert_eq!(result == Err(Error::PermissionDenied), !may, "{op:?}: {result:?}");
        assert_eq!(fixture.by("").execute(op.clone()), Err(Error::UserEmpty), "{op:?}");
        if !matches!(op, Op::LeaseRevoke(LeaseRevokeRequest { id: 2 })) {
            let result = fixture.by("nobody").execute(op.clone());
            assert_eq!(result, Err(Error::PermissionDenied), "{op:?}");
        }
        assert_eq!(fixture.by("gone").execute(op), Err(Error::PermissionDenied));
    }
}

#[test]
fn password_change_invalidates_older_credentials() {
    let mut fixture = Fixture::with_users();
    fixture.by("app").execute(Op::Put(put("b"))).unwrap();
    let before = fixture.by.clone();
    let change = AuthUserChangePasswordRequest {
        name: "app".into(),
        hashed_password: String::new(),
        ..AuthUserChangePasswordRequest::default()
    };
    assert_eq!(
        fixture.change(Change::ChangePassword(change.clone())),
        Err(Error::PermissionDenied)
    );
    fixture.by(ROOT).change(Change::ChangePassword(change)).unwrap();
    fixture.by = before;
    assert_eq!(fixture.execute(Op::Put(put("b"))), Err(Error::AuthOldRevision));
    fixture.by("app").execute(Op::Put(put("b"))).unwrap();

    let without = AuthUserAddRequest {
        name: "certified".into(),
        options: Some(UserAddOptions { no_password: true }),
        ..AuthUserAddRequest::default()
    };
    fixture.by(ROOT).change(Change::AddUser(without)).unwrap();
    let view = fixture.store.view();
    assert_eq!(view.auth().user(b"certified").unwrap().password(), None);
    assert_eq!(view.auth().user(b"app").unwrap().password(), Some(&Bytes::new()));
}
