//! A connection to one member: the generated gRPC clients and blocking wrappers for common calls. Unlike
//! `dipper-client`, it never retries or hides errors.

use std::{future::Future, sync::OnceLock, time::Duration};

use proto::etcdserverpb::{
    self as pb, auth_client::AuthClient, cluster_client::ClusterClient, kv_client::KvClient, lease_client::LeaseClient,
    maintenance_client::MaintenanceClient, watch_client::WatchClient,
};
use tokio::runtime::Runtime;
use tokio_stream::StreamExt as _;
use tonic::{
    Status, Streaming,
    transport::{Channel, Endpoint},
};

use crate::request;

/// Timeout of every test request. Longer than any server-side timeout.
pub const CALL_WITHIN: Duration = Duration::from_secs(20);

/// Returns the runtime shared by all connections in the test process.
pub fn runtime() -> &'static Runtime {
    static RUNTIME: OnceLock<Runtime> = OnceLock::new();
    RUNTIME.get_or_init(|| {
        tokio::runtime::Builder::new_multi_thread()
            .worker_threads(2)
            .enable_all()
            .build()
            .expect("a tokio runtime")
    })
}

/// Blocks the test's thread until `future` completes.
pub fn block_on<F: Future>(future: F) -> F::Output {
    runtime().block_on(future)
}

/// The generated gRPC clients for one member, all on one channel. Clones share the connection.
#[derive(Clone)]
pub struct Rpc {
    pub kv: KvClient<Channel>,
    pub watch: WatchClient<Channel>,
    pub auth: AuthClient<Channel>,
    pub lease: LeaseClient<Channel>,
    pub cluster: ClusterClient<Channel>,
    pub maintenance: MaintenanceClient<Channel>,
}

impl Rpc {
    /// Creates a client that connects on the first request.
    pub fn connect(url: &str) -> Rpc {
        let _inside = runtime().enter();
        let endpoint = Endpoint::from_shared(url.to_owned()).expect("a client URL");
        let channel = endpoint
            .connect_timeout(Duration::from_secs(5))
            .tcp_nodelay(true)
            .connect_lazy();
        Rpc {
            kv: KvClient::new(channel.clone()).max_decoding_message_size(usize::MAX),
            watch: WatchClient::new(channel.clone()).max_decoding_message_size(usize::MAX),
            auth: AuthClient::new(channel.clone()),
            lease: LeaseClient::new(channel.clone()),
            cluster: ClusterClient::new(channel.clone()),
            maintenance: MaintenanceClient::new(channel),
        }
    }

    /// Returns whether the member has a leader and serves a linearizable read.
    pub fn serves(&self) -> bool {
        self.status().is_ok_and(|status| status.leader != 0) && self.get(b"\0").is_ok()
    }

    pub fn status(&self) -> Result<pb::StatusResponse, Status> {
        let request = pb::StatusRequest {};
        call(self.maintenance.clone().status(request))
    }

    /// Reads one key linearizably.
    pub fn get(&self, key: &[u8]) -> Result<pb::RangeResponse, Status> {
        self.range(request::get(key))
    }

    pub fn range(&self, request: pb::RangeRequest) -> Result<pb::RangeResponse, Status> {
        call(self.kv.clone().range(request))
    }

    pub fn put(&self, key: &[u8], value: &[u8]) -> Result<pb::PutResponse, Status> {
        self.put_with(request::put(key, value))
    }

    pub fn put_with(&self, request: pb::PutRequest) -> Result<pb::PutResponse, Status> {
        call(self.kv.clone().put(request))
    }

    /// Deletes one key and returns the number of deleted keys.
    pub fn delete(&self, key: &[u8]) -> Result<i64, Status> {
        Ok(self.delete_range(request::delete(key))?.deleted)
    }

    pub fn delete_range(&self, request: pb::DeleteRangeRequest) -> Result<pb::DeleteRangeResponse, Status> {
        call(self.kv.clone().delete_range(request))
    }

    pub fn txn(&self, request: pb::TxnRequest) -> Result<pb::TxnResponse, Status> {
        call(self.kv.clone().txn(request))
    }

    pub fn compact(&self, request: pb::CompactionRequest) -> Result<pb::CompactionResponse, Status> {
        call(self.kv.clone().compact(request))
    }

    pub fn lease_grant(&self, request: pb::LeaseGrantRequest) -> Result<pb::LeaseGrantResponse, Status> {
        call(self.lease.clone().lease_grant(request))
    }

    pub fn lease_revoke(&self, id: i64) -> Result<pb::LeaseRevokeResponse, Status> {
        let request = pb::LeaseRevokeRequest { id };
        call(self.lease.clone().lease_revoke(request))
    }

    pub fn lease_time_to_live(
        &self,
        request: pb::LeaseTimeToLiveRequest,
    ) -> Result<pb::LeaseTimeToLiveResponse, Status> {
        call(self.lease.clone().lease_time_to_live(request))
    }

    pub fn lease_leases(&self) -> Result<pb::LeaseLeasesResponse, Status> {
        let request = pb::LeaseLeasesRequest {};
        call(self.lease.clone().lease_leases(request))
    }

    pub fn member_add(&self, peer_url: &str, is_learner: bool) -> Result<pb::MemberAddResponse, Status> {
        let peer_ur_ls = vec![peer_url.to_owned()];
        let request = pb::MemberAddRequest { peer_ur_ls, is_learner };
        call(self.cluster.clone().member_add(request))
    }

    pub fn member_remove(&self, id: u64) -> Result<pb::MemberRemoveResponse, Status> {
        let request = pb::MemberRemoveRequest { id };
        call(self.cluster.clone().member_remove(request))
    }

    pub fn member_promote(&self, id: u64) -> Result<pb::MemberPromoteResponse, Status> {
        let request = pb::MemberPromoteRequest { id };
        call(self.cluster.clone().member_promote(request))
    }

    /// Lists the members linearizably.
    pub fn member_list(&self) -> Result<pb::MemberListResponse, Status> {
        let request = pb::MemberListRequest { linearizable: true };
        call(self.cluster.clone().member_list(request))
    }

    /// Lists the members from this member's own state.
    pub fn local_member_list(&self) -> Result<pb::MemberListResponse, Status> {
        call(self.cluster.clone().member_list(pb::MemberListRequest::default()))
    }

    pub fn move_leader(&self, target_id: u64) -> Result<pb::MoveLeaderResponse, Status> {
        let request = pb::MoveLeaderRequest { target_id };
        call(self.maintenance.clone().move_leader(request))
    }

    pub fn alarm(&self, request: pb::AlarmRequest) -> Result<pb::AlarmResponse, Status> {
        call(self.maintenance.clone().alarm(request))
    }

    /// Calls `Maintenance.HashKV`. Revision 0 means the current revision.
    pub fn hash_kv(&self, revision: i64) -> Result<pb::HashKvResponse, Status> {
        let request = pb::HashKvRequest { revision };
        call(self.maintenance.clone().hash_kv(request))
    }

    pub fn authenticate(&self, name: &str, password: &str) -> Result<pb::AuthenticateResponse, Status> {
        let request = pb::AuthenticateRequest {
            name: name.to_owned(),
            password: password.to_owned(),
        };
        call(self.auth.clone().authenticate(request))
    }

    /// Opens a stream with one watch, and leaves its request side open. The first response confirms the creation.
    pub fn open_watch(&self, watch: pb::WatchCreateRequest) -> Result<Streaming<pb::WatchResponse>, Status> {
        let requests = tokio_stream::once(request::create_watch(watch)).chain(tokio_stream::pending());
        call(self.watch.clone().watch(requests))
    }
}

/// Blocks on a call of a generated client, with the `CALL_WITHIN` timeout.
pub fn call<T>(call: impl Future<Output = Result<tonic::Response<T>, Status>>) -> Result<T, Status> {
    block_on(within(call))
}

/// Awaits `call` with the `CALL_WITHIN` timeout, so that an unresponsive member fails the test instead of hanging it.
pub async fn within<T>(call: impl Future<Output = Result<tonic::Response<T>, Status>>) -> Result<T, Status> {
    match tokio::time::timeout(CALL_WITHIN, call).await {
        Ok(answer) => answer.map(tonic::Response::into_inner),
        Err(_) => Err(Status::deadline_exceeded(format!(
            "test timeout: no response within {CALL_WITHIN:?}"
        ))),
    }
}
