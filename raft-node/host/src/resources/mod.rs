//! The host's disks, memory and open files, which a member divides among its parts, and its CPU priorities and clock.

pub(crate) mod clock;
pub mod disks;
pub mod memory;
pub mod open_files;
pub mod priority;
