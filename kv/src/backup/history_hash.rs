//! Hashes the history in a snapshot file as `etcdutl hashkv` does, for comparison with another file or a running etcd.

use std::collections::{BTreeMap, BTreeSet};

use proto::mvccpb::KeyValue;
use xxhash_rust::xxh3::xxh3_64;

use super::{KEY, import};
use crate::{bolt::Reader, engine::FileError, format::record::Revision};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HistoryHash {
    /// CRC-32C of the included changes.
    pub hash: u32,
    /// The last revision included.
    pub revision: i64,
    /// The file's compaction revision, or -1 if it was never compacted.
    pub compact_revision: i64,
}

impl HistoryHash {
    /// Hashes the changes in `file` up to and including `revision`, or all changes if `revision` is `None`. Reads the
    /// file twice.
    pub fn read(file: &Reader, revision: Option<i64>, mut progress: impl FnMut(usize)) -> Result<Self, FileError> {
        let compacted = import::compacted(file)?;
        // etcd's revisions start at 1.
        let (mut last, mut latest) = (compacted.max(1), BTreeMap::<u64, (Revision, bool)>::new());
        for row in file.rows(KEY.as_bytes()) {
            let (key, value) = row?;
            progress(key.len() + value.len());
            let (at, is_delete) = import::change(&key)?;
            last = last.max(at.main);
            if revision.is_none_or(|revision| at.main <= revision) {
                let kv: KeyValue = import::decoded(value, "a key's row")?;
                latest.insert(xxh3_64(&kv.key), (at, is_delete));
            }
        }
        let revision = revision.unwrap_or(last);
        let refused = |why: &str| FileError::Refused(format!("mvcc: required revision {why}"));
        if revision < compacted {
            return Err(refused("has been compacted"));
        }
        if revision > last {
            return Err(refused("is a future revision"));
        }
        // Members may differ in how many compacted records they still hold. Among the records at or before the
        // compaction revision, hash only each key's latest record, and skip deletes.
        let valid = latest.into_values().filter(|(_, is_delete)| !is_delete);
        let valid: BTreeSet<_> = valid.map(|(at, _)| (at.main, at.sub)).collect();
        let mut hash = crc32c::crc32c(KEY.as_bytes());
        for row in file.rows(KEY.as_bytes()) {
            let (key, value) = row?;
            progress(key.len() + value.len());
            let (at, is_delete) = import::change(&key)?;
            let is_gone = at.main <= compacted && !valid.is_empty() && !valid.contains(&(at.main, at.sub));
            if at.main > revision || is_gone || (at.main == compacted && is_delete) {
                continue;
            }
            hash = crc32c::crc32c_append(hash, &key);
            hash = crc32c::crc32c_append(hash, &value);
        }
        Ok(Self {
            hash,
            revision,
            compact_revision: if compacted == 0 { -1 } else { compacted },
        })
    }
}
