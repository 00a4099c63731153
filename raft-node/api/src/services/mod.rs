//! The RPC handlers, one file per gRPC service. Handlers only translate and wait: the `kv` crate defines what a command
//! does, and the node decides when it runs. The Watch service is in `watch`, and the operations stream in `operations`.
//!
//! ```text
//!   kv, lease, auth, cluster, maintenance, lock, election   etcd's services
//!   follow, history, moves, overview, recovery, restore, usage, zones   Dipper's own services
//!
//!   snapshot       Maintenance.Snapshot
//!   kv_memory      runs KV reads within the memory for their responses
//!   write_memory   reserves the memory for the response to a write
//!   validate       quota, validity and size checks before a write is proposed
//!   lock_queue     the queue behind locks and elections
//!   membership     membership changes, for the Cluster service and for background tasks
//! ```

pub(crate) mod auth;
pub(crate) mod cluster;
pub(crate) mod election;
pub(crate) mod follow;
pub(crate) mod history;
pub(crate) mod kv;
pub(crate) mod kv_memory;
pub(crate) mod lease;
pub(crate) mod lock;
pub(crate) mod lock_queue;
pub(crate) mod maintenance;
pub mod membership;
pub(crate) mod moves;
pub(crate) mod overview;
pub(crate) mod recovery;
pub(crate) mod restore;
pub(crate) mod snapshot;
pub(crate) mod usage;
pub(crate) mod validate;
pub(crate) mod write_memory;
pub(crate) mod zones;
