//! Hands keys from one cluster to another: standbys, moves and restores. `dipperctl` adds the flags and the wording.
//!
//! | module | role |
//! |---|---|
//! | [`plan`] | chooses the next step from the state of two clusters, without I/O |
//! | `observe` | probes one cluster |
//! | [`run`] | observes, plans and takes the step, under the timeouts of a switchover |
//! | `copy` | the long steps: filling, following, comparing and copying |
//! | [`checks`] | limits, space, users and Kubernetes' resources |
//! | [`restore`] | replaces the keys of a running cluster |
//! | [`frontend`], [`report`] | what the calling program provides: connections, questions, signals and output |
//!
//! The commands keep no state. After an interruption, the two clusters show how far they have come.

pub mod checks;
mod copy;
mod failure;
pub mod frontend;
mod last_release;
pub mod metrics;
mod observe;
pub mod plan;
pub mod report;
mod requests;
pub mod restore;
mod retry;
pub mod run;

pub use copy::{
    archived,
    download::{Download, download},
};
pub use failure::{Cause, Failure};
pub use requests::random;
pub use retry::retry;
