//! The input of a run.

use crate::{checks::Skipped, plan::Command};

/// A command with everything that it runs against.
pub struct Job<'a, S, O> {
    pub command: Command,
    pub source: &'a S,
    pub destination: &'a S,
    pub operator: &'a O,
    pub skipped: Skipped,
}
