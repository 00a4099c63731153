//! The checks that an operator can override.

use std::fmt::Display;

use crate::failure::Failure;

/// A check that can be skipped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Check {
    /// The destination's archive is readable, and no other cluster writes to it.
    Archive,
    /// The destination's memory budget allows the leases.
    Leases,
    /// An etcd destination has the source's password hashes.
    Passwords,
    /// An etcd source before 3.6 is not near its quota.
    Quota,
    /// The destination's disks can hold the keys.
    Space,
}

impl Check {
    pub const ALL: [Self; 5] = [Self::Archive, Self::Leases, Self::Passwords, Self::Quota, Self::Space];

    pub fn name(self) -> &'static str {
        match self {
            Self::Archive => "archive",
            Self::Leases => "leases",
            Self::Passwords => "passwords",
            Self::Quota => "quota",
            Self::Space => "space",
        }
    }

    /// Returns the failure of this check, with its override.
    pub fn refusal(self, text: impl Display) -> Failure {
        Failure::refused(text.to_string()).advise(format!("To go on regardless, add --skip-check {}", self.name()))
    }
}

/// The checks that the operator has overridden.
#[derive(Clone, Debug, Default)]
pub struct Skipped(pub Vec<Check>);

impl Skipped {
    /// Runs `work`, unless `check` is skipped.
    pub async fn unless(&self, check: Check, work: impl Future<Output = Result<(), Failure>>) -> Result<(), Failure> {
        if self.0.contains(&check) {
            return Ok(());
        }
        Box::pin(work).await
    }
}
