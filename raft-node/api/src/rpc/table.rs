//! The table of all RPCs on the client port, with the name, kind, required access, [`Audited`] class and handler of
//! each. The [`Rpc`] enum, dispatch, counters and metrics are derived from it, and a test checks it against the protos.
//!
//! ```text
//!   anyone         no authentication required
//!   user           any authenticated user; key permissions are checked per request
//!   root           users with the root role
//!
//!   (async f)      awaits f(member, request, caller)
//!   (charged f)    awaits f(member, request, call), which charges its reads to the call's account
//!   (sync f)       calls f(member, request)
//!   (queue f)      awaits f(lock queue, request), which may wait for other clients
//!   (refused e)    returns error e, whose message lets clients tell an unsupported RPC from a mistyped path
//!   (raw f)        passes the undecoded request to f: for streams and large responses
//!   "a/b"          JSON gateway path, relative to /v3/; omitted if etcd has none
//!   learner        learners serve it too; they reject all other RPCs, so that clients try another member
//! ```

use proto::node::Membership;

/// Invokes the macro `$generate` with the RPC table as its input. Only `dispatch` resolves the handler paths.
/// `define_rpc` below ignores them, so this module does not depend on the services.
macro_rules! rpc_table {
    ($generate:ident) => {
        $generate! {
            "etcdserverpb.KV" {
                // Learners serve only serializable ranges.
                Range unary user Data (raw kv::handle_range) "kv/range" learner;
                RangeStream server_stream user Data (raw kv::handle_range_stream);
                Put unary user Data (raw kv::handle_put) "kv/put";
                DeleteRange unary user Data (raw kv::handle_delete_range) "kv/deleterange";
                Txn unary user Data (raw kv::handle_txn) "kv/txn";
                Compact unary root Data (async kv::compact) "kv/compaction";
            }
            "etcdserverpb.Watch" {
                // Permissions are checked per watch, and each rejected watch reports its own reason.
                Watch bidi_stream anyone Each (raw session::handle) "watch";
            }
            "etcdserverpb.Lease" {
                LeaseGrant unary user Data (async lease::grant) "lease/grant";
                LeaseRevoke unary user Data (async lease::revoke) "lease/revoke" "kv/lease/revoke";
                LeaseKeepAlive bidi_stream user Each (raw lease::handle_keep_alives) "lease/keepalive";
                LeaseTimeToLive unary user Data (charged lease::time_to_live) "lease/timetolive" "kv/lease/timetolive";
                LeaseLeases unary user Data (charged lease::leases) "lease/leases" "kv/lease/leases";
            }
            "etcdserverpb.Cluster" {
                MemberAdd unary root Always (async cluster::member_add) "cluster/member/add";
                MemberRemove unary root Always (async cluster::member_remove) "cluster/member/remove";
                MemberUpdate unary root Always (async cluster::member_update) "cluster/member/update";
                MemberList unary user Status (async cluster::member_list) "cluster/member/list";
                MemberPromote unary root Always (async cluster::member_promote) "cluster/member/promote";
            }
            "etcdserverpb.Maintenance" {
                Alarm unary user Always (async maintenance::alarm) "maintenance/alarm";
                Status unary user Status (sync maintenance::status) "maintenance/status" learner;
                Defragment unary root Always (sync maintenance::defragment) "maintenance/defragment";
                Hash unary root Data (async maintenance::hash) "maintenance/hash";
                HashKV unary root Data (charged maintenance::hash_kv) "maintenance/hashkv";
                Snapshot server_stream root Always (raw snapshot::handle) "maintenance/snapshot" learner;
                MoveLeader unary root Always (async maintenance::move_leader) "maintenance/transfer-leadership";
                Downgrade unary root Always (refused DOWNGRADE) "maintenance/downgrade";
            }
            "etcdserverpb.Auth" {
                AuthEnable unary root Always (async auth::auth_enable) "auth/enable";
                AuthDisable unary root Always (async auth::auth_disable) "auth/disable";
                AuthStatus unary anyone Status (async auth::auth_status) "auth/status";
                Authenticate unary anyone Always (async auth::authenticate) "auth/authenticate";
                UserAdd unary root Always (async auth::user_add) "auth/user/add";
                UserGet unary user Data (async auth::user_get) "auth/user/get";
                UserList unary root Data (async auth::user_list) "auth/user/list";
                UserDelete unary root Always (async auth::user_delete) "auth/user/delete";
                UserChangePassword unary root Always (async auth::user_change_password) "auth/user/changepw";
                UserGrantRole unary root Always (async auth::user_grant_role) "auth/user/grant";
                UserRevokeRole unary root Always (async auth::user_revoke_role) "auth/user/revoke";
                RoleAdd unary root Always (async auth::role_add) "auth/role/add";
                RoleGet unary user Data (async auth::role_get) "auth/role/get";
                RoleList unary root Data (async auth::role_list) "auth/role/list";
                RoleDelete unary root Always (async auth::role_delete) "auth/role/delete";
                RoleGrantPermission unary root Always (async auth::role_grant_permission) "auth/role/grant";
                RoleRevokePermission unary root Always (async auth::role_revoke_permission) "auth/role/revoke";
            }
            "v3lockpb.Lock" {
                Lock unary user Data (queue lock::lock) "lock/lock";
                Unlock unary user Data (async lock::unlock) "lock/unlock";
            }
            "v3electionpb.Election" {
                Campaign unary user Data (queue election::campaign) "election/campaign";
                Proclaim unary user Data (queue election::proclaim) "election/proclaim";
                Leader unary user Data (queue election::leader) "election/leader";
                Observe server_stream user Data (raw election::handle_observe) "election/observe";
                Resign unary user Data (queue election::resign) "election/resign";
            }
            "dipper.cluster.Cluster" {
                MemberReplace unary root Always (async cluster::member_replace);
                // Learners serve only requests that are not linearizable.
                ZoneList unary user Status (async zones::list) learner;
                ZonePrefer unary root Always (async zones::prefer);
                ZoneDrain unary root Always (async zones::drain);
                ZoneUndrain unary root Always (async zones::undrain);
            }
            "dipper.follow.Following" {
                Follow unary root Always (async follow::follow);
                MoveStatus unary root Data (charged moves::status);
                MoveChanges unary root Data (charged moves::changes);
                ListMoved unary user Status (async moves::list) learner;
                MoveStep unary root Always (async moves::step);
                RaiseRevision unary root Always (async follow::raise_revision);
            }
            "dipper.history.History" {
                RevisionAt unary user Data (charged history::revision_at);
                KeyHistory unary user Data (charged history::key_history);
                RangeHistory unary user Data (charged history::range_history);
                ListRestores unary user Status (async history::list_restores);
            }
            "dipper.operations.Operations" {
                Stream bidi_stream user Each (raw operations::handle);
            }
            "dipper.overview.Overview" {
                Look unary user Status (async overview::look) learner;
            }
            "dipper.recovery.Recovery" {
                Recover unary root Always (async recovery::recover) learner;
            }
            "dipper.restore.Restoring" {
                RestoreStatus unary root Data (charged restore::status);
                RestoreStep unary root Always (async restore::step);
            }
            "dipper.usage.Usage" {
                Top server_stream root Data (raw usage::handle) learner;
            }
        }
    };
}
pub(crate) use rpc_table;

/// The access level that an RPC requires while authentication is enabled.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Access {
    /// No authentication is required.
    Anyone,
    /// Any authenticated user.
    User,
    /// Users with the root role.
    Root,
}

/// The requests of an RPC that the audit log records, besides the denied ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Audited {
    /// Those of all users: logins and administration.
    Always,
    /// Those of users who are not exempt.
    Data,
    /// None. Probes and dashboards poll it, and it reveals no key or user.
    Status,
    /// Not the stream itself. Its handler records each request on it as data access.
    Each,
}

macro_rules! access {
    (anyone) => {
        Access::Anyone
    };
    (user) => {
        Access::User
    };
    (root) => {
        Access::Root
    };
}

macro_rules! define_rpc {
    ($($service:literal {
        $($rpc:ident $kind:ident $access:ident $audited:ident $handler:tt $($path:literal)* $($learner:ident)?;)*
    })*) => {
        /// An RPC served on the client port.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Rpc {
            $($(#[doc = $service] $rpc,)*)*
        }

        impl Rpc {
            /// Every RPC, in the order of the protos.
            pub const ALL: &'static [Rpc] = &[$($(Rpc::$rpc,)*)*];

            /// Returns the method name.
            pub fn method(self) -> &'static str {
                match self {
                    $($(Rpc::$rpc => stringify!($rpc),)*)*
                }
            }

            /// Returns the fully qualified service name.
            pub fn service(self) -> &'static str {
                match self {
                    $($(Rpc::$rpc => $service,)*)*
                }
            }

            /// Returns the access level required while authentication is enabled.
            pub fn access(self) -> Access {
                match self {
                    $($(Rpc::$rpc => access!($access),)*)*
                }
            }

            /// Returns which requests the audit log records.
            pub fn audited(self) -> Audited {
                match self {
                    $($(Rpc::$rpc => Audited::$audited,)*)*
                }
            }

            /// Returns whether learners serve this RPC.
            pub fn is_for_learners(self) -> bool {
                match self {
                    $($(Rpc::$rpc => [$(stringify!($learner))?].contains(&"learner"),)*)*
                }
            }

            /// Returns the RPC's JSON gateway paths, relative to `/v3/`.
            pub fn paths(self) -> &'static [&'static str] {
                match self {
                    $($(Rpc::$rpc => &[$($path),*],)*)*
                }
            }

            /// Returns the RPC's `grpc_type` label, as defined by go-grpc-middleware.
            pub fn kind(self) -> &'static str {
                match self {
                    $($(Rpc::$rpc => stringify!($kind),)*)*
                }
            }
        }
    };
}

rpc_table!(define_rpc);

impl Rpc {
    /// Returns whether the request is a stream.
    pub fn has_request_stream(self) -> bool {
        self.kind() == "bidi_stream"
    }

    /// Returns whether the response is a stream.
    pub fn has_response_stream(self) -> bool {
        self.kind() != "unary"
    }

    /// Returns whether this RPC is an application's traffic, which a zone drain waits for, rather than an operator's.
    pub fn is_client_traffic(self) -> bool {
        matches!(
            self.service(),
            "etcdserverpb.KV"
                | "etcdserverpb.Watch"
                | "etcdserverpb.Lease"
                | "v3lockpb.Lock"
                | "v3electionpb.Election"
                | "dipper.follow.Following"
                | "dipper.history.History"
                | "dipper.operations.Operations"
                | "dipper.restore.Restoring"
        )
    }

    /// Returns whether this RPC is meant for the member that receives it, so that no other could serve it instead.
    pub fn is_about_one_member(self) -> bool {
        self.service().starts_with("dipper.") || (self.service() == "etcdserverpb.Maintenance" && self != Self::Alarm)
    }

    /// Returns whether this RPC accepts the token of a login without a quorum. `Snapshot` restricts that further.
    pub fn accepts_status_token(self) -> bool {
        matches!(
            self,
            Self::Status | Self::MemberList | Self::ZoneList | Self::Look | Self::Recover | Self::Snapshot
        )
    }

    /// Returns whether this RPC now carries data that another cluster has accepted, so that the usual size limits do not
    /// apply to it.
    pub fn carries_copied_data(self, membership: &Membership) -> bool {
        match self {
            Self::Follow => membership.follows,
            Self::RestoreStep => membership.recorded_custody().is_being_replaced(),
            _ => false,
        }
    }

    /// Looks up an RPC by its path, `/package.Service/Method`.
    pub fn of(path: &str) -> Option<Self> {
        let (service, method) = path.strip_prefix('/')?.split_once('/')?;
        let is_match = |rpc: &Self| rpc.method() == method && rpc.service() == service;
        Self::ALL.iter().copied().find(is_match)
    }
}
