//! Protobuf messages for the client API, the peer protocol and the Raft log.
//!
//! The crate also holds definitions that all other crates share: key ranges ([`KeyRange`]), client-visible errors
//! ([`Error`]), retry delays ([`Backoff`]), the syntax of durations ([`duration`]), and socket and TLS code. The state
//! machine is in `kv`.

mod backoff;
#[cfg(any(feature = "server", feature = "client"))]
pub mod codec;
mod command;
mod custody;
#[cfg(any(feature = "server", feature = "client"))]
pub mod cutoff;
pub mod duration;
pub mod error;
mod lineage;
mod membership;
pub mod move_alarm;
mod prefixes;
pub mod range;
mod reason;
mod secrets;
#[cfg(any(feature = "server", feature = "client"))]
pub mod socket;
#[cfg(any(feature = "server", feature = "client"))]
pub mod stream;
#[cfg(any(feature = "server", feature = "client"))]
pub mod tls;
mod txn;
mod usage_stats;
mod version;

pub use backoff::Backoff;
pub use command::{Askers, CommandRow, Counted, Growth, Subject, batch_version, is_known_to_all};
pub use custody::{Access, CLOSED_FOR_RESTORE, LEASE_GRACE_MAX, MovePhase};
pub use error::{Code, Error};
pub use lineage::EXCERPT_TERMS;
pub use membership::STANDBY_LAG_MAX;
pub use prefixes::Prefixes;
pub use range::{KeyRange, prefix_end};
pub use reason::Reason;
pub use txn::{ReplicatedTxn, TXN_DEPTH_MAX, decode_txn};
pub use version::{
    ARRIVALS_FROM, BLOB_REFERENCES_FROM, CLUSTER_VERSION, COMMAND_VERSION, COMPRESSION_FROM, DISCARD_STATE_FROM,
    FOLLOWS_FROM, INTEGRITY_FROM, LAST_RELEASE, LEASE_CLOCK_FROM, LEAVES_OUT_FROM, MOVES_FROM, NEWEST_FEATURES,
    OLDEST_PEER_VERSION, PEER_PROOFS_FROM, RAISE_REVISION_FROM, RESTORE_STEPS_FROM, RESTORED_VERSION,
    STAGED_RESTORES_FROM, STANDBY_STEPS_FROM, TRANSFERS_FROM,
};

/// Code generated from `proto/etcd`, `proto/node` and `proto/dipper` into OUT_DIR.
#[allow(clippy::all, clippy::pedantic, missing_docs)]
mod generated {
    pub mod mvccpb {
        include!(concat!(env!("OUT_DIR"), "/mvccpb.rs"));
    }
    pub mod authpb {
        include!(concat!(env!("OUT_DIR"), "/authpb.rs"));
    }
    pub mod leasepb {
        include!(concat!(env!("OUT_DIR"), "/leasepb.rs"));
    }
    pub mod etcdserverpb {
        include!(concat!(env!("OUT_DIR"), "/etcdserverpb.rs"));
    }
    pub mod v3lockpb {
        include!(concat!(env!("OUT_DIR"), "/v3lockpb.rs"));
    }
    pub mod v3electionpb {
        include!(concat!(env!("OUT_DIR"), "/v3electionpb.rs"));
    }
    pub mod dipper {
        pub mod cluster {
            include!(concat!(env!("OUT_DIR"), "/dipper.cluster.rs"));
        }
        pub mod follow {
            include!(concat!(env!("OUT_DIR"), "/dipper.follow.rs"));
        }
        pub mod history {
            include!(concat!(env!("OUT_DIR"), "/dipper.history.rs"));
        }
        pub mod node {
            include!(concat!(env!("OUT_DIR"), "/dipper.node.rs"));
        }
        pub mod operations {
            include!(concat!(env!("OUT_DIR"), "/dipper.operations.rs"));
        }
        pub mod overview {
            include!(concat!(env!("OUT_DIR"), "/dipper.overview.rs"));
        }
        pub mod recovery {
            include!(concat!(env!("OUT_DIR"), "/dipper.recovery.rs"));
        }
        pub mod restore {
            include!(concat!(env!("OUT_DIR"), "/dipper.restore.rs"));
        }
        pub mod usage {
            include!(concat!(env!("OUT_DIR"), "/dipper.usage.rs"));
        }
    }
}

impl From<node::peer_frame::Body> for node::PeerFrame {
    fn from(body: node::peer_frame::Body) -> Self {
        Self {
            body: Some(body),
            ..Self::default()
        }
    }
}

impl node::Room {
    /// Room for any write.
    pub const UNLIMITED: Self = Self {
        accepts_puts: true,
        delete_bytes: u64::MAX,
    };
}

impl From<node::command::Op> for node::Command {
    /// Creates a command that is not attributed to any user or client.
    fn from(op: node::command::Op) -> Self {
        Self {
            op: Some(op),
            ..Self::default()
        }
    }
}

pub use generated::{
    authpb, dipper::cluster, dipper::follow, dipper::history, dipper::node, dipper::operations, dipper::overview,
    dipper::recovery, dipper::restore, dipper::usage, etcdserverpb, leasepb, mvccpb, v3electionpb, v3lockpb,
};

/// An encoded `google.protobuf.FileDescriptorSet` of all .proto files in this crate.
pub const DESCRIPTORS: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/descriptors.bin"));

/// The metadata key with which a login accepts a token for status requests only, if the member has no quorum.
pub const STATUS_LOGIN_KEY: &str = "dipper-status-login";

/// The error for a request that must be audited while the member cannot write its audit log. It was not executed.
pub const AUDIT_LOG_FAILS: Error = Reason::AuditLogFails.error();

/// The HTTP path at which a member serves an [`overview::MemberState`] to `dipper-client`.
pub const STATE_PAGE: &str = "/debug/state";

/// The header of a `Status` or `MemberList` response that holds the random ID of the member's last term. Clusters that
/// were founded from the same configuration have the same cluster and member IDs, but differ in this one.
pub const TERM_ID_KEY: &str = "dipper-term-id";

/// The header with which a client follows a cluster's history. Only a request that has it gets it back. The response
/// holds an opaque mark of the member's history, or [`OTHER_HISTORY`] if the member lacks the mark in the request.
pub const HISTORY_KEY: &str = "dipper-history";

/// The value of [`HISTORY_KEY`] from a member that lags or, in response to a linearizable read, has another history.
pub const OTHER_HISTORY: &str = "other";

/// The etcd API version that Status and `/version` report. Clients parse it: Kubernetes requires at least 3.5.13 to
/// request watch progress.
pub const ETCD_VERSION: &str = "3.7.1";

/// The cluster and storage version that corresponds to [`ETCD_VERSION`].
pub const ETCD_CLUSTER_VERSION: &str = "3.7.0";
