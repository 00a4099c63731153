//! Recognizes age files.

/// The start of every binary age file.
pub const MAGIC: &[u8] = b"age-encryption.org/";

/// Returns whether a file that begins with `start` is an age file. 19 bytes are enough.
pub fn is_encrypted(start: &[u8]) -> bool {
    start.starts_with(MAGIC)
}
