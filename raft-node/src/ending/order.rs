//! The instruction of `dipperctl recover`, which a member passes to its own next process image.

use std::fmt;

/// An instruction to continue alone. It is never on disk, so it is used at most once.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Order {
    /// The process, data directory and last entry that the order applies to.
    target: String,
    /// The highest revision that a surviving member or the archive shows, or that the operator has named.
    pub highest_revision: i64,
}

impl Order {
    /// The environment variable that carries the order.
    pub const VARIABLE: &str = "DIPPER_RECOVERY_ORDER";

    /// Creates an order for this process. `last` is the term and index of the member's last entry.
    pub fn new(incarnation: &str, last: (u64, u64), highest_revision: i64) -> Self {
        Self {
            target: format!("{}/{incarnation}/{}/{}", std::process::id(), last.0, last.1),
            highest_revision,
        }
    }

    /// Returns the order that the previous process image has left, if any.
    pub fn from_environment() -> Option<Self> {
        let text = std::env::var(Self::VARIABLE).ok()?;
        let (target, revision) = text.split_once(' ')?;
        Some(Self {
            target: target.to_owned(),
            highest_revision: revision.parse().ok()?,
        })
    }
}

impl fmt::Display for Order {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.target, self.highest_revision)
    }
}
