//! The ID of a member.

use std::fmt;

/// A member ID, as used by Raft, etcd's API and FORMAT.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct MemberId(pub u64);

impl MemberId {
    /// Converts an ID from raft-rs or a protobuf message, where 0 means "no member".
    pub fn from_raw(id: u64) -> Option<Self> {
        (id != 0).then_some(Self(id))
    }

    /// Converts an ID for raft-rs or a protobuf message, where 0 means "no member".
    pub fn to_raw(id: Option<Self>) -> u64 {
        id.map_or(0, |id| id.0)
    }
}

// etcd prints IDs in lower-case hexadecimal without prefix and without leading zeros.
impl fmt::Display for MemberId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:x}", self.0)
    }
}
