//! The table of all RPCs on the client port, with the name, kind, required access and handler of each. The [`Rpc`]
//! enum, dispatch, counters and metrics are derived from it, and a test checks it against the protos.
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

/// Invokes the macro `$generate` with the RPC table as its input. Only `dispatch` resolves the handler paths.
/// `define_rpc` below ignores them, so this module does not depend on the services.
macro_rules! rpc_table {
    ($generate:ident) => {
        $generate! {
            "etcdserverpb.KV" {
                // Learners serve only serializable ranges.
                Range unary user (raw kv::handle_range) "kv/range" learner;
                RangeStream server_stream user (raw kv::handle_range_stream);
                Put unary user (charged kv::put) "kv/put";
                DeleteRange unary user (raw kv::handle_delete_range) "kv/deleterange";
                Txn unary user (raw kv::handle_txn) "kv/txn";
                Compact unary root (async kv::compact) "kv/compaction";
            }
            "etcdserverpb.Watch" {
                // Permissions are checked per watch, and each rejected watch reports its own reason.
                Watch bidi_stream anyone (raw session::handle) "watch";
            }
            "etcdserverpb.Lease" {
                LeaseGrant unary user (async lease::grant) "lease/grant";
                LeaseRevoke unary user (async lease::revoke) "lease/revoke" "kv/lease/revoke";
                LeaseKeepAlive bidi_stream user (raw lease::handle_keep_alives) "lease/keepalive";
                LeaseTimeToLive unary user (charged lease::time_to_live) "lease/timetolive" "kv/lease/timetolive";
                LeaseLeases unary user (charged lease::leases) "lease/leases" "kv/lease/leases";
            }
            "etcdserverpb.Cluster" {
                MemberAdd unary root (async cluster::member_add) "cluster/member/add";
                MemberRemove unary root (async cluster::member_remove) "cluster/member/remove";
                MemberUpdate unary root (async cluster::member_update) "cluster/member/update";
                MemberList unary user (async cluster::member_list) "cluster/member/list";
                MemberPromote unary root (async cluster::member_promote) "cluster/member/promote";
            }
            "etcdserverpb.Maintenance" {
                Alarm unary user (async maintenance::alarm) "maintenance/alarm";
                Status unary user (sync maintenance::status) "maintenance/status" learner;
                Defragment unary root (sync maintenance::defragment) "maintenance/defragment";
                Hash unary root (refused HASH) "maintenance/hash";
                HashKV unary root (charged maintenance::hash_kv) "maintenance/hashkv";
                Snapshot server_stream root (raw snapshot::handle) "maintenance/snapshot" learner;
                MoveLeader unary root (async maintenance::move_leader) "maintenance/transfer-leadership";
                Downgrade unary root (refused DOWNGRADE) "maintenance/downgrade";
            }
            "etcdserverpb.Auth" {
                AuthEnable unary root (async auth::auth_enable) "auth/enable";
                AuthDisable unary root (async auth::auth_disable) "auth/disable";
                AuthStatus unary anyone (async auth::auth_status) "auth/status";
                Authenticate unary anyone (async auth::authenticate) "auth/authenticate";
                UserAdd unary root (async auth::user_add) "auth/user/add";
                UserGet unary user (async auth::user_get) "auth/user/get";
                UserList unary root (async auth::user_list) "auth/user/list";
                UserDelete unary root (async auth::user_delete) "auth/user/delete";
                UserChangePassword unary root (async auth::user_change_password) "auth/user/changepw";
                UserGrantRole unary root (async auth::user_grant_role) "auth/user/grant";
                UserRevokeRole unary root (async auth::user_revoke_role) "auth/user/revoke";
                RoleAdd unary root (async auth::role_add) "auth/role/add";
                RoleGet unary user (async auth::role_get) "auth/role/get";
                RoleList unary root (async auth::role_list) "auth/role/list";
                RoleDelete unary root (async auth::role_delete) "auth/role/delete";
                RoleGrantPermission unary root (async auth::role_grant_permission) "auth/role/grant";
                RoleRevokePermission unary root (async auth::role_revoke_permission) "auth/role/revoke";
            }
            "v3lockpb.Lock" {
                Lock unary user (queue lock::lock) "lock/lock";
                Unlock unary user (async lock::unlock) "lock/unlock";
            }
            "v3electionpb.Election" {
                Campaign unary user (queue election::campaign) "election/campaign";
                Proclaim unary user (queue election::proclaim) "election/proclaim";
                Leader unary user (queue election::leader) "election/leader";
                Observe server_stream user (raw election::handle_observe) "election/observe";
                Resign unary user (queue election::resign) "election/resign";
            }
            "dipper.cluster.Cluster" {
                MemberReplace unary root (async cluster::member_replace);
                // Learners serve only requests that are not linearizable.
                ZoneList unary user (async zones::list) learner;
                ZonePrefer unary root (async zones::prefer);
                ZoneDrain unary root (async zones::drain);
                ZoneUndrain unary root (async zones::undrain);
            }
            "dipper.follow.Following" {
                Follow unary root (async follow::follow);
            }
            "dipper.history.History" {
                RevisionAt unary user (charged history::revision_at);
                KeyHistory unary user (charged history::key_history);
                RangeHistory unary user (charged history::range_history);
            }
            "dipper.operations.Operations" {
                Stream bidi_stream user (raw operations::handle);
            }
            "dipper.overview.Overview" {
                Look unary user (async overview::look) learner;
            }
            "dipper.recovery.Recovery" {
                Recover unary root (async recovery::recover) learner;
            }
            "dipper.usage.Usage" {
                Top server_stream root (raw usage::handle) learner;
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
        $($rpc:ident $kind:ident $access:ident $handler:tt $($path:literal)* $($learner:ident)?;)*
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
        )
    }

    /// Returns whether this RPC is meant for the member that receives it, so that no other could serve it instead.
    pub fn is_about_one_member(self) -> bool {
        self.service().starts_with("dipper.") || (self.service() == "etcdserverpb.Maintenance" && self != Self::Alarm)
    }

    /// Returns whether this RPC accepts the token of a login without a quorum. None of them reads or writes keys.
    pub fn accepts_status_token(self) -> bool {
        matches!(
            self,
            Self::Status | Self::MemberList | Self::ZoneList | Self::Look | Self::Recover
        )
    }

    /// Looks up an RPC by its path, `/package.Service/Method`.
    pub fn of(path: &str) -> Option<Self> {
        let (service, method) = path.strip_prefix('/')?.split_once('/')?;
        let is_match = |rpc: &Self| rpc.method() == method && rpc.service() == service;
        Self::ALL.iter().copied().find(is_match)
    }
}
