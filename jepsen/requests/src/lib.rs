//! Runs workloads on a cluster and records their history, for the process backend and `dipperctl check consistency`.
//!
//! ```text
//!   runner     takes a workload's steps at the pace of its driver, and keeps its watches open
//!   recorder   records requests and watches on one clock
//!   send       executes one request through the client library
//! ```
//! All of it runs on one thread, so no lock is needed that would serialize concurrent operations.

mod clock;
mod recorder;
mod runner;
mod send;

pub use self::{
    clock::Clock,
    recorder::{Connection, NoSpace, RecordedWatch, Recorder},
    runner::{Driver, Requester, Watches, Watching, run_all},
    send::Service,
};
