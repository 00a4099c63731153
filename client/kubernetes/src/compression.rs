//! Unpacks the frames in which Kubernetes 1.38 stores the resources that `--storage-compression-config` names.
//!
//! ```text
//!   "\0k8s" | algorithm | CRC-32C of all other bytes, little-endian | body
//!             0           the body is the object itself
//!             1           the body is the object's size as a varint, and a raw DEFLATE stream
//! ```
//! The API server compresses before it encrypts, so an encrypted value never shows a frame.

use std::borrow::Cow;

use flate2::{Decompress, FlushDecompress, Status};

use crate::{Undecodable, VALUE_BYTES_MAX};

const MAGIC: &[u8] = b"\0k8s";
const STORED: u8 = 0;
const DEFLATE: u8 = 1;

/// Returns the contents of a compressed value, and any other value unchanged.
pub fn decompress(value: &[u8]) -> Result<Cow<'_, [u8]>, Undecodable> {
    if !is_compressed(value) {
        return Ok(Cow::Borrowed(value));
    }
    let (header, rest) = value.split_first_chunk::<5>().ok_or(Undecodable::Malformed)?;
    let (checksum, body) = rest.split_first_chunk().ok_or(Undecodable::Malformed)?;
    if crc32c::crc32c_append(crc32c::crc32c(header), body) != u32::from_le_bytes(*checksum) {
        return Err(Undecodable::WrongChecksum);
    }
    let contents = match header[MAGIC.len()] {
        STORED => Cow::Borrowed(body),
        DEFLATE => Cow::Owned(inflate(body)?),
        _ => return Err(Undecodable::UnknownCompression),
    };
    // No object starts like a frame. Refusing one here makes a second call harmless.
    if is_compressed(&contents) {
        return Err(Undecodable::Malformed);
    }
    Ok(contents)
}

/// Returns whether `value` starts like a frame.
pub fn is_compressed(value: &[u8]) -> bool {
    value.starts_with(MAGIC)
}

/// Fails unless the stream has exactly the declared size, and ends with `body`.
fn inflate(mut body: &[u8]) -> Result<Vec<u8>, Undecodable> {
    let size = prost::decode_length_delimiter(&mut body).map_err(|_| Undecodable::Malformed)?;
    if size > VALUE_BYTES_MAX {
        return Err(Undecodable::TooLarge);
    }
    // The inflater stops at the capacity. The spare byte lets it reach the end of the stream.
    let mut contents = Vec::with_capacity(size + 1);
    let mut inflater = Decompress::new(false);
    let status = inflater.decompress_vec(body, &mut contents, FlushDecompress::Finish);
    if matches!(status, Ok(Status::StreamEnd)) && contents.len() == size && inflater.total_in() == body.len() as u64 {
        Ok(contents)
    } else {
        Err(Undecodable::Malformed)
    }
}
