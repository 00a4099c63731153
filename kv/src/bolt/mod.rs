//! Reads and writes the file format of bbolt, etcd's storage engine. Backups use this format.
//!
//! ```text
//!   page 0, 1   meta        the root page and the page count; the one with the later transaction is current
//!   ..          leaves and branches of each bucket, in the order in which they were written
//!   last page   root        a leaf with the name and root page of each bucket
//!
//!   page            id (8) flags (2) count (2) overflow pages (4), elements, then keys and values
//!   leaf element    flags (4) offset (4) key length (4) value length (4)
//!   branch element  offset (4) key length (4) page (8)
//! ```
//! Numbers are little-endian, and an offset is relative to its element. Unreferenced pages are free. Like etcd, the
//! writer stores no freelist.
//!
//! This module exists because backups must be streamed, and the only Rust port of bbolt can only write memory-mapped
//! files in place. See `backup` for the contents of etcd's buckets.
//!
//! `reader` iterates over the buckets of an untrusted file, and `writer` streams a new file.

mod reader;
#[cfg(test)]
mod tests;
mod writer;

pub use self::{
    reader::{Reader, Rows},
    writer::{Bucket, Content, Writer},
};

/// Page size of written files. The reader takes the page size from the file.
const PAGE_BYTES: usize = 4096;
/// Sizes of a page header and of each element that follows it.
const HEADER_BYTES: usize = 16;
const ELEMENT_BYTES: usize = 16;
/// Size of a meta page's content, including its checksum.
const META_BYTES: usize = 64;

const BRANCH: u16 = 0x01;
const LEAF: u16 = 0x02;
const META: u16 = 0x04;
/// Flag that marks a leaf element as a bucket.
const IS_BUCKET: u32 = 0x01;
/// Size of a bucket's header, which holds a root page ID and a sequence number. A root page ID of 0 means that the
/// bucket's only page is stored inline after the header.
const BUCKET_BYTES: usize = 16;

const MAGIC: u32 = 0xed0c_daed;
const VERSION: u32 = 2;
/// Freelist page ID that means no freelist is stored.
const NO_FREELIST: u64 = u64::MAX;

/// Computes 64-bit FNV-1a, the checksum of a meta page.
fn checksum(bytes: &[u8]) -> u64 {
    bytes.iter().fold(0xcbf2_9ce4_8422_2325, |hash, byte| {
        (hash ^ u64::from(*byte)).wrapping_mul(0x0000_0100_0000_01b3)
    })
}
