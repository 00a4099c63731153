//! Human-readable output: shrunk counter-examples (`shrink`), their timelines (`timeline`), and the report of a run.
//!
//! ```text
//!   history, anomaly  ->  shrink  ->  the few operations that show it  ->  timeline  ->  one HTML page, one text
//!   results.jsonl  ->  targets, content, worlds, plot  ->  page, markdown  ->  report.html, report.md, failover.svg
//! ```
//!
//! `checkers` finds the anomalies.

mod content;
pub mod entry;
mod markdown;
mod page;
mod plot;
pub mod shrink;
pub mod targets;
pub mod timeline;
mod worlds;
