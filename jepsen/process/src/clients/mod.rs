//! The clients of a run: those that record a history (`load`), and those that only measure (`writers`).

pub mod client;
pub mod finale;
pub mod load;
pub mod plan;
pub mod watcher;
pub mod writers;
