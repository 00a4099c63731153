//! The harness's use of the operating system: tools, threads, network namespaces, and their cleanup.

pub mod command;
pub mod footprint;
pub mod network;
pub(crate) mod tasks;
