//! The harness that all of Dipper's Rust tests share: clusters of real processes, clients, load and certificates.

#![allow(clippy::unwrap_used, reason = "test code fails by panicking")]

pub mod ca;
mod cluster;
pub mod copies;
pub mod ctl;
pub mod files;
pub mod http;
pub mod load;
pub mod manual;
pub mod member;
pub mod members;
pub mod old_data;
pub mod ports;
pub mod process;
pub mod programs;
pub mod proxy;
pub mod raw;
pub mod request;
pub mod rpc;
pub mod s3;
pub mod site;
pub mod small_disk;
pub mod state;
pub mod text;
pub mod values;
pub mod wait;

pub use cluster::{Cluster, Kind};
pub use http::http_get;
