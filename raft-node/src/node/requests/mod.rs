//! Serves the requests of clients and peers.

pub mod lookups;
mod member;
pub mod metrics;
pub mod status_samples;
pub mod usage;
