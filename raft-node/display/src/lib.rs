//! Formats sizes, durations and arbitrary text for terminals and shells. `doctor` and `dipperctl` share these forms.

mod text;
mod units;

pub use text::{escape, is_printable, quote};
pub use units::{bytes, seconds};
