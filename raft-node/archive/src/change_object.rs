//! The format of a change object: an encoded [`Piece`] followed by its SHA-256 checksum.

use aws_lc_rs::digest::{SHA256, SHA256_OUTPUT_LEN, digest};
use bytes::Bytes;
use prost::Message;
use proto::node::{Piece, Place};

/// Encodes an object. Returns its bytes, which end with the checksum, and the checksum itself.
pub fn encode(object: &Piece) -> (Bytes, Bytes) {
    let mut bytes = object.encode_to_vec();
    let checksum = digest(&SHA256, &bytes);
    bytes.extend_from_slice(checksum.as_ref());
    (bytes.into(), Bytes::copy_from_slice(checksum.as_ref()))
}

/// Verifies and decodes an object. Returns it with its checksum, or `None` if it is corrupt.
pub fn decode(mut bytes: Bytes) -> Option<(Piece, Bytes)> {
    let checksum = bytes.split_off(bytes.len().checked_sub(SHA256_OUTPUT_LEN)?);
    let is_intact = digest(&SHA256, &bytes).as_ref() == checksum;
    let object = is_intact.then(|| Piece::decode(bytes).ok()).flatten()?;
    Some((object, checksum))
}

/// Returns the position at which an object ends.
pub fn end(object: &Piece) -> Option<Place> {
    object.entries.last().map_or(object.from, |entry| entry.place)
}
