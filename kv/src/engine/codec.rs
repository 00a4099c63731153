//! Compresses single values as LZ4 blocks. A block does not record the value's length, which the caller stores.
//!
//! zstd makes a pod 21% smaller than LZ4 does, but costs 11% of the throughput of pod updates.

use bytes::Bytes;

/// Returns the compressed form of `value`, or `None` if that would save less than 1/8.
pub(crate) fn compress(value: &[u8]) -> Option<Bytes> {
    let data = lz4::block::compress(value, None, false).expect("a value is smaller than LZ4's limit of 2 GB");
    (data.len() < value.len() - value.len() / 8).then(|| data.into())
}

/// Decompresses `data` into `value`. Fails unless the result has exactly that length.
pub(crate) fn decompress(data: &[u8], value: &mut [u8]) -> Result<(), String> {
    match lz4::block::decompress_to_buffer(data, Some(value.len() as i32), value) {
        Ok(bytes) if bytes == value.len() => Ok(()),
        found => Err(format!("expected {} bytes, found {found:?}", value.len())),
    }
}
