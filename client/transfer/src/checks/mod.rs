//! Checks that change nothing. One that cannot be made is a refusal, which names its override.

pub(crate) mod access;
pub(crate) mod alarms;
pub(crate) mod arrival;
pub mod destination;
pub(crate) mod etcd;
pub(crate) mod kubernetes;
mod skipped;

pub use skipped::{Check, Skipped};
