//! Serves the requests of clients and peers.
//!
//! `member` serves the gRPC services, `health` the HTTP endpoints, and `peer_pages` the peer port.

pub mod health;
pub mod lookups;
mod member;
pub mod metrics;
pub mod peer_pages;
pub mod status_samples;
pub mod usage;

use std::sync::{Arc, atomic::AtomicU64};

use api::{
    auth::{Passwords, Tokens},
    lifecycle::Lifecycle,
};
use host::snapshots::Backups;

use self::{lookups::Lookups, metrics::MetricsSource, status_samples::StatusSamples, usage::UsageSubscribers};
use super::{Node, auto::Automatic, recovery::Recovery, removal::Removal, space::Space};

/// The parts of the member to which requests are dispatched.
pub struct Service {
    pub node: Arc<Node>,
    pub lifecycle: Arc<Lifecycle>,
    pub space: Arc<Space>,
    pub removal: Removal,
    pub recovery: Arc<Recovery>,
    pub auto: Option<Arc<Automatic>>,
    pub metrics: Arc<MetricsSource>,
    pub samples: Arc<StatusSamples>,
    pub subscribers: Arc<UsageSubscribers>,
    pub lookups: Lookups,
    pub lease_ids: AtomicU64,
    pub backups: Arc<Backups>,
    pub tokens: Tokens,
    pub passwords: Arc<Passwords>,
    /// Whether `--initial-root-password-file` is set.
    pub has_root_password: bool,
    /// The public keys of `--backup-recipients`, or empty.
    pub backup_recipients: String,
}
