//! Measures the host's disks, memory and open files, divides them among a member's parts, and sets thread priorities.

pub mod disks;
pub mod memory;
pub mod open_files;
pub mod priority;
