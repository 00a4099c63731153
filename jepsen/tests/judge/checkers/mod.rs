//! Tests the checkers: correct histories pass, and faulty ones yield the expected anomaly.
//!
//! These tests run no Dipper code.

mod brute;
mod corpus;
mod cycles;
mod drawing;
mod generate;
mod linearizable;
mod mutate;
mod mutations;
mod outcomes;
mod random;
mod revision;
mod workloads;
