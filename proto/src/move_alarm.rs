//! The member IDs of the CORRUPT alarms with which `dipperctl move` closes its source.
//!
//! ```text
//!   "mov" (24 bits)   the low bits of the destination's cluster ID (16)   a random number (24)
//! ```
//! Each command has an alarm of its own. A request that clears one therefore never undoes another command's, however
//! late it arrives.

use crate::etcdserverpb::{AlarmMember, AlarmType};

const TAG: u64 = 0x6d_6f76;
const TAG_SHIFT: u32 = 40;
const DESTINATION_MASK: u64 = 0xffff;
const RANDOM_BITS: u32 = 24;

/// Returns the ID for a move to the cluster `destination_id`.
pub fn id(destination_id: u64, random: u64) -> u64 {
    (TAG << TAG_SHIFT) | ((destination_id & DESTINATION_MASK) << RANDOM_BITS) | (random >> (u64::BITS - RANDOM_BITS))
}

/// Returns whether `member_id` has the form of [`id`].
pub fn is_of_move(member_id: u64) -> bool {
    member_id >> TAG_SHIFT == TAG
}

/// Returns whether `member_id` is that of a move to the cluster `destination_id`.
pub fn is_of_move_to(member_id: u64, destination_id: u64) -> bool {
    member_id >> RANDOM_BITS == id(destination_id, 0) >> RANDOM_BITS
}

impl AlarmMember {
    /// Returns whether this alarm has the form of one with which a move closes its source.
    pub fn is_of_move(&self) -> bool {
        self.alarm() == AlarmType::Corrupt && is_of_move(self.member_id)
    }
}
