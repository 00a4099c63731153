//! Every RPC that the client port serves: its name, its kind and what answers it. Routes, counters and metrics read this
//! table, and a test holds it against the protos.
//!
//! ```text
//!   anyone         also somebody without a name
//!   user           whoever has one; whether they may do it with these keys depends on the request
//!   root           who has the role root
//!
//!   (async f)      what f makes of (member, request, caller)
//!   (sync f)       what f makes of (member, request), at once
//!   (queue f)      what f makes of (queue, request), which may have to wait for others
//!   (refused e)    the error e: a client that gets no sentence cannot tell "not yet" from a typing error in an address
//!   (own f)        what f makes of the request as it comes: streams, and long answers
//!   "a/b"          where the JSON gateway has it, below /v3/; no path: etcd's has none, either
//!   learner        a member without a vote serves it, too; others send its clients elsewhere
//! ```

use super::{
    auth,
    call::Context,
    cluster, election, follow, history, kv, lease, lock,
    lock_queue::LockQueue,
    maintenance,
    member::Member,
    operations, overview,
    request::{Request, decoded},
    response_body::{HttpResponse, Pieces, ResponseBody},
    snapshot, usage, watch,
};
use hyper::body::Incoming;
use proto::Error;
use std::{convert::Infallible, future::Future, pin::Pin};
use tonic::{Status, codegen::http, metadata::GRPC_CONTENT_TYPE};

const HASH: Error = Error::Unimplemented("dipper has no bbolt file to hash; use HashKV");
const DOWNGRADE: Error = Error::Unimplemented("dipper has no older version to downgrade to");

macro_rules! answer {
    ($request:ident, (async $function:path)) => {{
        let (head, message) = $request.message().await?;
        let message = decoded(message)?;
        let call = head.begin().await?;
        let result = $function(&*head.context.member, message, &call.caller).await;
        Pieces::new(&call.end(result)?).map(ResponseBody::Pieces)
    }};
    ($request:ident, (sync $function:path)) => {{
        let (head, message) = $request.message().await?;
        let message = decoded(message)?;
        let result = Ok($function(&*head.context.member, message));
        Pieces::new(&head.begin().await?.end(result)?).map(ResponseBody::Pieces)
    }};
    ($request:ident, (queue $function:path)) => {{
        let (head, message) = $request.message().await?;
        let message = decoded(message)?;
        let call = head.begin().await?;
        let result = $function(LockQueue::new(&head, &call), message).await;
        Pieces::new(&call.end(result)?).map(ResponseBody::Pieces)
    }};
    ($request:ident, (refused $error:expr)) => {{
        let (head, _) = $request.message().await?;
        Err(head.begin().await?.refuse(&$error))
    }};
    ($request:ident, (own $function:path)) => {
        $function($request).await
    };
}

/// Who may ask for an RPC while authentication is on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Who {
    /// Also somebody without a name.
    Anyone,
    /// Whoever has one.
    User,
    /// Who has the role root.
    Root,
}

macro_rules! who {
    (anyone) => {
        Who::Anyone
    };
    (user) => {
        Who::User
    };
    (root) => {
        Who::Root
    };
}

macro_rules! rpcs {
    ($($service:literal { $($rpc:ident $kind:ident $who:ident $how:tt $($path:literal)* $($learner:ident)?;)* })*) => {
        /// An RPC of the table.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Rpc {
            $($(#[doc = $service] $rpc,)*)*
        }

        impl Rpc {
            /// Every RPC, in the order of the protos.
            pub const ALL: &'static [Rpc] = &[$($(Rpc::$rpc,)*)*];

            /// The method's name.
            pub fn method(self) -> &'static str {
                match self {
                    $($(Rpc::$rpc => stringify!($rpc),)*)*
                }
            }

            /// The service's full name.
            pub fn service(self) -> &'static str {
                match self {
                    $($(Rpc::$rpc => $service,)*)*
                }
            }

            /// Who may ask for it while authentication is on.
            pub fn who(self) -> Who {
                match self {
                    $($(Rpc::$rpc => who!($who),)*)*
                }
            }

            /// Whether a learner serves it.
            pub fn is_for_learners(self) -> bool {
                match self {
                    $($(Rpc::$rpc => [$(stringify!($learner))?].contains(&"learner"),)*)*
                }
            }

            /// Where the JSON gateway has it.
            pub fn paths(self) -> &'static [&'static str] {
                match self {
                    $($(Rpc::$rpc => &[$($path),*],)*)*
                }
            }

            /// The label that go-grpc-middleware gives its kind.
            pub fn kind(self) -> &'static str {
                match self {
                    $($(Rpc::$rpc => stringify!($kind),)*)*
                }
            }
        }

        /// The answer to a request.
        pub(super) fn answer<M: Member>(rpc: Rpc, request: Request<M>) -> Answer {
            match rpc {
                $($(Rpc::$rpc => Box::pin(async move {
                    let result: Result<ResponseBody, Status> = async move { answer!(request, $how) }.await;
                    Ok(reply(result))
                }),)*)*
            }
        }
    };
}

rpcs! {
    "etcdserverpb.KV" {
        // Only a serializable one.
        Range unary user (own kv::answer_range) "kv/range" learner;
        RangeStream server_stream user (own kv::answer_range_stream);
        Put unary user (async kv::put) "kv/put";
        DeleteRange unary user (async kv::delete_range) "kv/deleterange";
        Txn unary user (own kv::answer_txn) "kv/txn";
        Compact unary root (async kv::compact) "kv/compaction";
    }
    "etcdserverpb.Watch" {
        // Each watch says why it is refused.
        Watch bidi_stream anyone (own watch::answer) "watch";
    }
    "etcdserverpb.Lease" {
        LeaseGrant unary user (async lease::grant) "lease/grant";
        LeaseRevoke unary user (async lease::revoke) "lease/revoke" "kv/lease/revoke";
        LeaseKeepAlive bidi_stream user (own lease::answer_keep_alives) "lease/keepalive";
        LeaseTimeToLive unary user (async lease::time_to_live) "lease/timetolive" "kv/lease/timetolive";
        LeaseLeases unary user (async lease::leases) "lease/leases" "kv/lease/leases";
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
        HashKV unary root (async maintenance::hash_kv) "maintenance/hashkv";
        Snapshot server_stream root (own snapshot::answer) "maintenance/snapshot" learner;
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
        Observe server_stream user (own election::answer_observe) "election/observe";
        Resign unary user (queue election::resign) "election/resign";
    }
    "dipper.cluster.Cluster" {
        MemberReplace unary root (async cluster::member_replace);
    }
    "dipper.follow.Following" {
        Follow unary root (async follow::follow);
    }
    "dipper.history.History" {
        RevisionAt unary user (async history::revision_at);
        KeyHistory unary user (async history::key_history);
        RangeHistory unary user (async history::range_history);
    }
    "dipper.operations.Operations" {
        Stream bidi_stream user (own operations::answer);
    }
    "dipper.overview.Overview" {
        Look unary user (async overview::look) learner;
    }
    "dipper.usage.Usage" {
        Top server_stream root (own usage::answer) learner;
    }
}

/// A reply to come.
pub(super) type Answer = Pin<Box<dyn Future<Output = Result<HttpResponse, Infallible>> + Send>>;

impl Rpc {
    /// Whether its request is a stream of messages.
    pub fn takes_stream(self) -> bool {
        self.kind() == "bidi_stream"
    }

    /// Whether its answer is one.
    pub fn gives_stream(self) -> bool {
        self.kind() != "unary"
    }

    /// The RPC of a path, `/package.Service/Method`.
    pub fn of(path: &str) -> Option<Self> {
        let (service, method) = path.strip_prefix('/')?.split_once('/')?;
        let is_meant = |rpc: &Self| rpc.method() == method && rpc.service() == service;
        Self::ALL.iter().copied().find(is_meant)
    }
}

/// Answers a request for an RPC. No message may be longer than `bytes_max`.
pub(super) fn serve<M: Member>(
    rpc: Rpc,
    context: Context<M>,
    request: http::Request<Incoming>,
    bytes_max: usize,
) -> Answer {
    usage::counted(rpc, context, |context| Request::new(rpc, context, request, bytes_max))
}

fn reply(result: Result<ResponseBody, Status>) -> HttpResponse {
    match result {
        Ok(body) => {
            let mut reply = http::Response::new(body);
            let headers = reply.headers_mut();
            headers.insert(http::header::CONTENT_TYPE, GRPC_CONTENT_TYPE);
            reply
        }
        Err(status) => status.into_http(),
    }
}
