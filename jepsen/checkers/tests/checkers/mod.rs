//! Tests the checkers: correct histories pass, and faulty ones yield the expected anomaly.
//!
//! These tests run no Dipper code.

mod brute;
mod corpus;
mod cycles;
mod generate;
mod linearizable;
mod mutate;
mod mutations;
mod mutex;
mod outcomes;
mod random;
mod revision;
mod shared;
mod workloads;
