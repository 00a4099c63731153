//! Tests of a member's components in isolation, without a running member.

// Tests may panic on unexpected results.
#![allow(clippy::unwrap_used)]

mod backup_settings;
mod config;
mod data_dir;
mod discovery;
mod fuzz;
mod log;
mod log_damage;
mod peer;
mod start_errors;
