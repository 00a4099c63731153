//! Keeps the member's disks from filling up.

pub mod delete_space;
pub mod monitor;
