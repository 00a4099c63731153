//! Tests how anomalies are presented, on histories from the generator of the checkers' own tests.

mod drawing;
#[allow(dead_code, reason = "these tests need only some kinds of history")]
#[path = "../../../checkers/tests/checkers/generate.rs"]
mod generate;
#[path = "../../../checkers/tests/checkers/random.rs"]
mod random;
