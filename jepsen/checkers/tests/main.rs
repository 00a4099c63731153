//! All tests of this crate, in one binary.
#![allow(clippy::unwrap_used, reason = "a test may panic")]

// Its tests read private fields. Including the file avoids compiling the whole library a second time.
#[path = "../src/linearizable/keyvalue/cells.rs"]
mod cells;
mod checkers;

use ::checkers::rng;
