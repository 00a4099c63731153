//! Inputs of a restore that the generated cases lack: snapshots with history, as etcd writes them, and incomplete changes.

use kv::{
    MemoryEngine, Store, StoreOptions,
    backup::{Gap, Import},
    bolt::{Content, Reader, Writer},
    engine::{Batch, Engine, Family, FileError, Rows},
};
use prost::Message;
use proto::{
    etcdserverpb::PutRequest,
    mvccpb::KeyValue,
    node::{Membership, Place, command::Op},
};

use super::{recover, start};
use crate::entry;

const LARGE: Option<usize> = Some(10_000);
const ORIGIN: Place = Place { revision: 1, index: 0 };

#[test]
fn import_keeps_only_the_blobs_of_live_values() {
    let changes = [
        (2, "a", LARGE),
        (3, "a", LARGE),
        (4, "b", LARGE),
        (5, "b", None),
        (6, "c", LARGE),
        (7, "c", Some(1)),
        (100, "", Some(0)),
    ];
    let store = import(&changes).unwrap();
    assert_eq!((store.view().revision(), store.view().keys_total()), (100, 2));
    assert!(store.view().verify_rows(|| {}));
    assert_eq!(store.engine().snapshot().count(Family::Val, &[], None), 1);
}

#[test]
fn import_rejects_two_changes_with_one_revision() {
    assert!(matches!(
        import(&[(2, "a", LARGE), (2, "b", None)]),
        Err(FileError::Damaged(_))
    ));
}

#[test]
fn replay_rejects_missing_and_surplus_changes() {
    let mut changes = after_puts(2).view().changes_after(&ORIGIN, usize::MAX).unwrap();
    let mut misplaced = changes[0].clone();
    misplaced.place = Some(ORIGIN);
    changes.push(misplaced);
    changes[0].events.clear();
    for entry in changes {
        assert!(matches!(after_puts(0).replay(&[entry], 3), Err(FileError::Damaged(_))));
    }
}

#[test]
fn missing_journal_row_is_a_gap() {
    for missing in 0..2 {
        let (store, mut batch) = (after_puts(2), Batch::default());
        let rows = store.engine().snapshot();
        batch.delete(Family::Meta, rows.keys(Family::Meta, b"j", None).nth(missing).unwrap());
        store.engine().write(&batch);
        let store = recover(store.engine().clone(), StoreOptions::default());
        let before = store.view().changes_after(&ORIGIN, usize::MAX).unwrap_or_default();
        assert_eq!(before.len(), missing);
        let reached = before.last().map_or(ORIGIN, |entry| entry.place.unwrap());
        assert_eq!(store.view().changes_after(&reached, usize::MAX), Err(Gap));
    }
}

fn after_puts(count: u64) -> Store<MemoryEngine> {
    let mut store = start(MemoryEngine::new(), StoreOptions::default());
    for index in 1..=count {
        let put = PutRequest {
            key: "k".into(),
            ..PutRequest::default()
        };
        store.apply(&[entry(index, vec![Op::Put(put)])]);
    }
    store
}

/// Imports a snapshot of `changes`. Each has a revision, a key, and the size of the value unless it is a delete.
fn import(changes: &[(i64, &'static str, Option<usize>)]) -> Result<Store<MemoryEngine>, FileError> {
    let (mut rows, mut content) = (Vec::new(), Content::default());
    for &(revision, key, bytes) in changes {
        let mut at = [&revision.to_be_bytes()[..], b"_", &[0; 8]].concat();
        at.extend(bytes.is_none().then_some(b't'));
        let pair = KeyValue {
            key: key.into(),
            value: vec![b'v'; bytes.unwrap_or(0)].into(),
            ..KeyValue::default()
        };
        content.add(at.len(), pair.encoded_len());
        rows.push((at, pair.encode_to_vec()));
    }
    let file = tempfile::NamedTempFile::new().unwrap();
    let mut writer = Writer::new(file.as_file(), &[content]).unwrap();
    let mut bucket = writer.bucket("key");
    for (at, pair) in rows {
        bucket.put(&at, &pair).unwrap();
    }
    bucket.end().unwrap();
    writer.finish().unwrap();
    let reader = Reader::open(file.path(), file.as_file().metadata().unwrap().len()).unwrap();
    let engine = MemoryEngine::new();
    Import::default().run(&engine, &reader, |_| Membership::default(), |_| {})?;
    Ok(recover(engine.crash(), StoreOptions::default()))
}
