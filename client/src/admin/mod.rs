//! Cluster administration: users and roles, membership, zones, maintenance, backups and monitoring.

mod auth;
mod cluster;
mod http;
mod maintenance;
mod recovery;
pub(crate) mod snapshot;
pub(crate) mod top;
mod zones;
