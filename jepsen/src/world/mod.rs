//! The backends that run workloads and faults against a cluster: the simulator (`sim`) and real processes (`process`).

pub mod messages;
pub mod process;
pub mod sim;
