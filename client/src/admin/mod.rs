//! Cluster administration: users and roles, membership, maintenance, backups and monitoring.

mod auth;
mod cluster;
mod http;
mod maintenance;
pub(crate) mod snapshot;
pub(crate) mod top;
