//! Runs that measure availability: after a failover, during a replacement, and under full load.

pub mod failover;
pub mod replacement;
pub mod steady;
