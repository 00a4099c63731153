//! Tests that run in simulated time, so that their results do not depend on the load of the machine.
#![allow(clippy::unwrap_used, reason = "a test may panic")]

mod sectors;
mod sim;
mod tally;
