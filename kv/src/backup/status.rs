//! Computes the same summary as `etcdutl snapshot status`, reading the whole file.

use std::collections::BTreeSet;

use bytes::Bytes;
use proto::mvccpb::KeyValue;
use xxhash_rust::xxh3::xxh3_64;

use super::{KEY, META, import};
use crate::{bolt::Reader, engine::FileError};

/// Summary of a snapshot file.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Status {
    /// CRC-32C of all bucket names, keys and values.
    pub hash: u32,
    /// The revision of the last change in the file, or 0 if the file has no changes.
    pub revision: i64,
    /// Number of live keys.
    pub total_keys: usize,
    /// Size of the file, excluding the trailing checksum.
    pub total_size: u64,
    /// The etcd storage version. Empty for files written by etcd versions before 3.6.
    pub version: String,
}

impl Status {
    /// Computes the summary by reading the whole file.
    pub fn read(file: &Reader, mut progress: impl FnMut(usize)) -> Result<Self, FileError> {
        let mut status = Self {
            total_size: file.bytes(),
            ..Self::default()
        };
        // Stores hashes instead of keys, because keys may be long. A rare collision only makes the count too low by 1.
        let mut live = BTreeSet::new();
        for bucket in file.buckets() {
            let mut add = |bytes: &[u8]| status.hash = crc32c::crc32c_append(status.hash, bytes);
            add(bucket);
            for row in file.rows(bucket) {
                let (key, value) = row?;
                add(&key);
                add(&value);
                progress(key.len() + value.len());
                if bucket == KEY {
                    let (at, is_delete) = import::change(&key)?;
                    status.revision = at.main;
                    let kv: KeyValue = import::decoded(value, "a key's row")?;
                    let key = xxh3_64(&kv.key);
                    if is_delete {
                        live.remove(&key);
                    } else {
                        live.insert(key);
                    }
                } else if bucket == META && key == "storageVersion" {
                    status.version = text(&value);
                }
            }
        }
        status.total_keys = live.len();
        Ok(status)
    }
}

/// Counts the live keys by reading the whole file. The file must have been written by Dipper, which stores each live
/// key exactly once.
pub fn live_rows(file: &Reader) -> Result<u64, FileError> {
    let mut live = 0;
    for bucket in file.buckets() {
        for row in file.rows(bucket) {
            let (key, _) = row?;
            live += u64::from(bucket == KEY && !import::change(&key)?.1);
        }
    }
    Ok(live)
}

fn text(value: &Bytes) -> String {
    String::from_utf8_lossy(value).into_owned()
}
