//! A connection to one member: the generated gRPC clients and blocking wrappers for common calls. Unlike
//! `dipper-client`, it never retries or hides errors.

use std::{future::Future, sync::OnceLock, time::Duration};

use proto::etcdserverpb::{
    DeleteRangeRequest, HashKvRequest, HashKvResponse, PutRequest, PutResponse, RangeRequest, RangeResponse,
    StatusRequest, StatusResponse, cluster_client::ClusterClient, kv_client::KvClient, lease_client::LeaseClient,
    maintenance_client::MaintenanceClient, watch_client::WatchClient,
};
use tokio::runtime::Runtime;
use tonic::{
    Status,
    transport::{Channel, Endpoint},
};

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
            lease: LeaseClient::new(channel.clone()),
            cluster: ClusterClient::new(channel.clone()),
            maintenance: MaintenanceClient::new(channel),
        }
    }

    /// Returns whether the member has a leader and serves a linearizable read.
    pub fn serves(&self) -> bool {
        self.status().is_ok_and(|status| status.leader != 0) && self.get(b"\0").is_ok()
    }

    /// Calls `Maintenance.Status`.
    pub fn status(&self) -> Result<StatusResponse, Status> {
        let mut client = self.maintenance.clone();
        block_on(within(async move { client.status(StatusRequest {}).await }))
    }

    /// Reads one key linearizably.
    pub fn get(&self, key: &[u8]) -> Result<RangeResponse, Status> {
        self.range(RangeRequest {
            key: key.to_vec().into(),
            ..RangeRequest::default()
        })
    }

    /// Calls `KV.Range`.
    pub fn range(&self, request: RangeRequest) -> Result<RangeResponse, Status> {
        let mut client = self.kv.clone();
        block_on(within(async move { client.range(request).await }))
    }

    /// Calls `KV.Put`.
    pub fn put(&self, key: &[u8], value: &[u8]) -> Result<PutResponse, Status> {
        let request = PutRequest {
            key: key.to_vec().into(),
            value: value.to_vec().into(),
            ..PutRequest::default()
        };
        let mut client = self.kv.clone();
        block_on(within(async move { client.put(request).await }))
    }

    /// Deletes one key and returns the number of deleted keys.
    pub fn delete(&self, key: &[u8]) -> Result<i64, Status> {
        let request = DeleteRangeRequest {
            key: key.to_vec().into(),
            ..DeleteRangeRequest::default()
        };
        let mut client = self.kv.clone();
        block_on(within(async move { client.delete_range(request).await })).map(|response| response.deleted)
    }

    /// Calls `Maintenance.HashKV`. Revision 0 means the current revision.
    pub fn hash_kv(&self, revision: i64) -> Result<HashKvResponse, Status> {
        let mut client = self.maintenance.clone();
        block_on(within(async move { client.hash_kv(HashKvRequest { revision }).await }))
    }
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
