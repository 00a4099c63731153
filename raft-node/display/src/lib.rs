//! The parts of messages that `dipper`, `doctor` and `dipperctl` share: sizes, durations, text that is safe for terminals
//! and shells, and suggestions for misspelled names.

mod nearest;
mod text;
mod units;

pub use nearest::{nearest, suggestion};
pub use text::{escape, is_printable, quote};
pub use units::{bytes, seconds};
