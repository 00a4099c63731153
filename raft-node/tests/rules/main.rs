//! Repository rules for source layout, documentation and dependencies.

// Tests may panic on unexpected results.
#![allow(clippy::unwrap_used)]

mod docs;
mod licences;
mod tidy;
