//! Rewrites raft-rs's log text, which has member IDs in decimal and the membership in Rust's `Debug` format.

/// The numeric fields that hold a member ID, or 0 for none.
pub const MEMBER_FIELDS: &[&str] = &[
    "raft_id",
    "id",
    "from",
    "to",
    "vote",
    "lead_transferee",
    "last_lead_transferee",
];

/// Smallest number in a text that is taken for a member ID. IDs are 64-bit hashes, so 1 in a million is smaller.
/// A log index would need 5 years at 100,000 entries/s.
const MEMBER_ID_MIN: u64 = 1 << 44;

/// Returns `text` with member IDs in hexadecimal, and a membership as `voters=(a, b) learners=(c)`.
pub fn readable(text: &str) -> String {
    if text.starts_with("Configuration {") {
        let sets: Vec<_> = text.split('}').filter_map(member_set).collect();
        return sets.join(" ");
    }
    let is_separator = |char: char| !char.is_ascii_digit();
    let convert = |piece: &str| {
        let digits = piece.trim_end_matches(is_separator);
        match digits.parse::<u64>() {
            Ok(id) if id >= MEMBER_ID_MIN => format!("{id:x}{}", &piece[digits.len()..]),
            _ => piece.to_owned(),
        }
    };
    text.split_inclusive(is_separator).map(convert).collect()
}

/// Formats the set with which `text` ends, such as `voters: {1, 2`, unless it is empty.
fn member_set(text: &str) -> Option<String> {
    let (before, ids) = text.split_once(": {").filter(|(_, ids)| !ids.is_empty())?;
    Some(format!("{}=({})", before.rsplit(' ').next()?, readable(ids)))
}
