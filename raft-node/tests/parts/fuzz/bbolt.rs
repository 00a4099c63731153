//! The reader of bbolt files, and the import of the snapshot in them. The input is a file whose first meta page gets a
//! valid checksum.

use kv::{
    MemoryEngine, Store,
    backup::{Export, HistoryHash, Import, Status},
    bolt::Reader,
};
use proto::{etcdserverpb::RangeRequest, node::Membership};

use super::{
    input::{MemoryFile, open_store},
    memory::Limit,
};

const READ_LIMIT: Limit = Limit {
    fixed_bytes: 16 << 10,
    factor: 8,
};
const IMPORT_LIMIT: Limit = Limit {
    fixed_bytes: 256 << 10,
    factor: 128,
};

pub fn run(input: &[u8]) {
    let mut bytes = input.to_vec();
    if let Some(meta) = bytes.get_mut(16..80) {
        let fnv = |hash: u64, byte: &u8| (hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3);
        let checksum = meta[..56].iter().fold(0xcbf2_9ce4_8422_2325, fnv);
        meta[56..].copy_from_slice(&checksum.to_le_bytes());
    }
    let file = MemoryFile::new(&bytes);
    let Ok(reader) = READ_LIMIT.total(input, || Reader::open(&file.path, input.len() as u64)) else {
        return;
    };
    let mut bytes_total = 0;
    for bucket in reader.buckets() {
        let rows = reader.rows(bucket).flatten();
        let bytes: usize = READ_LIMIT.total(input, || rows.map(|(key, value)| key.len() + value.len()).sum());
        assert!(bytes <= input.len(), "a bucket is larger than its file");
        bytes_total += bytes;
    }
    assert!(bytes_total <= 64 * input.len(), "the buckets repeat the file too often");
    READ_LIMIT.peak(input, || drop(Status::read(&reader, |_| {})));
    READ_LIMIT.peak(input, || drop(HistoryHash::read(&reader, None, |_| {})));
    if let Some(store) = IMPORT_LIMIT.peak(input, || import(&reader)) {
        assert_survives_backup(&store);
    }
}

fn import(reader: &Reader) -> Option<Store<MemoryEngine>> {
    let engine = MemoryEngine::new();
    let members = |_| Membership {
        version: proto::CLUSTER_VERSION,
        ..Membership::default()
    };
    Import::default().run(&engine, reader, members, |_| {}).ok()?;
    Some(open_store(engine))
}

/// Returns a store's snapshot, without a checksum.
pub fn export(store: &Store<MemoryEngine>) -> Vec<u8> {
    let export = Export::begin(|| store.view(), &std::env::temp_dir(), &mut |_| Ok(())).unwrap();
    let mut bytes = Vec::new();
    export.write(&mut bytes, &mut |_| Ok(())).unwrap();
    bytes
}

/// Checks that a restored store is consistent, and that a backup of it restores the same keys, alarms, leases and users.
pub fn assert_survives_backup(store: &Store<MemoryEngine>) {
    let view = store.view();
    assert!(view.verify_rows(|| {}), "the keys do not match their hash");
    let bytes = export(store);
    let file = MemoryFile::new(&bytes);
    let copy = import(&Reader::open(&file.path, bytes.len() as u64).unwrap()).expect("the backup is refused");
    let all = RangeRequest {
        key: vec![0].into(),
        range_end: vec![0].into(),
        ..RangeRequest::default()
    };
    let [original, copy] = [view, copy.view()].map(|view| {
        // The alarm CORRUPT makes the range fail.
        let (auth, keys) = (view.auth(), view.range(&all).map(|range| range.kvs));
        let names: Vec<_> = auth.users().chain(auth.roles()).cloned().collect();
        (view.revision(), keys, view.alarms(), view.lease_rows(), auth.is_enabled(), names)
    });
    assert_eq!(original, copy);
    assert!(original.0 < i64::MAX, "the next write would overflow the revision");
}
