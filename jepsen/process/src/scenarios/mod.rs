//! Runs whose history is checked: workloads under a fault, optionally with locks, authentication or mixed versions.

pub mod contenders;
pub mod feature;
pub mod permissions;
pub mod scenario;
pub mod sets;
