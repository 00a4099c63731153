//! The objects of an archive, from listing them to restoring and verifying. The input is the file names of the
//! snapshots, one per line, followed by the change objects. These get valid numbers, links and checksums. Each snapshot
//! holds an empty store.

use std::sync::{Arc, LazyLock};

use archive::{Archive, Error, Scope, Timeline, Until};
use aws_lc_rs::digest::{SHA256, digest};
use bytes::Bytes;
use kv::MemoryEngine;
use object_store::{ObjectStoreExt, memory::InMemory};
use prost::Message;
use proto::node::Piece;

use super::{
    bbolt::{assert_survives_backup, export},
    input::{open_store, parts},
    memory::Limit,
};

/// An empty entry takes 2 bytes of an object, and hundreds in a list that grows by doubling.
const READ_LIMIT: Limit = Limit {
    fixed_bytes: 256 << 10,
    factor: 512,
};
/// A verification holds two stores, each of which reserves its key cache.
const RESTORE_LIMIT: Limit = Limit {
    fixed_bytes: 96 << 20,
    ..READ_LIMIT
};

static EMPTY_SNAPSHOT: LazyLock<Bytes> = LazyLock::new(|| {
    let database = export(&open_store(MemoryEngine::new()));
    [&database, digest(&SHA256, &database).as_ref()].concat().into()
});

const TIMELINE: u64 = 1;

pub fn run(input: &[u8]) {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
    let (timeline, scratch) = (runtime.block_on(timeline(input)), std::env::temp_dir());
    READ_LIMIT.peak(input, || drop(runtime.block_on(timeline.spans())));
    READ_LIMIT.peak(input, || drop(runtime.block_on(read_entries(&timeline))));
    for until in [Until::End, Until::Revision(3), Until::Time(2000)] {
        let Ok(target) = READ_LIMIT.peak(input, || runtime.block_on(timeline.resolve(until))) else {
            continue;
        };
        let rebuild = timeline.rebuild(&target, MemoryEngine::new(), &scratch, &|_| {});
        if let Ok((store, _)) = RESTORE_LIMIT.peak(input, || runtime.block_on(rebuild)) {
            assert_eq!(store.view().revision(), target.revision, "{until:?} is not reached");
            if until == Until::End {
                assert_survives_backup(&store);
            }
        }
    }
    let verify = timeline.verify(Scope::All, (&scratch, || Ok((MemoryEngine::new(), ()))), &|_| {});
    RESTORE_LIMIT.peak(input, || drop(runtime.block_on(verify)));
}

async fn timeline(input: &[u8]) -> Timeline {
    let (store, parts) = (InMemory::new(), parts(input));
    let put = async |name: String, bytes: Bytes| {
        let path = format!("{TIMELINE:016x}/{name}").into();
        store.put(&path, bytes.into()).await.unwrap();
    };
    for name in String::from_utf8_lossy(parts[0]).lines() {
        put(format!("snapshots/{name}"), EMPTY_SNAPSHOT.clone()).await;
    }
    let mut link = Piece::default();
    for part in &parts[1..] {
        link.number += 1;
        // The later value of a protobuf field wins.
        let mut object = [part, &link.encode_to_vec()[..]].concat();
        link.before = digest(&SHA256, &object).as_ref().to_vec().into();
        object.extend(&link.before);
        // An empty part stands for a missing object.
        if !part.is_empty() {
            put(format!("changes/{:020}", link.number), object.into()).await;
        }
    }
    Archive::with_store(Arc::new(store), "memory").timeline(TIMELINE)
}

async fn read_entries(timeline: &Timeline) -> Result<(), Error> {
    let mut entries = timeline.entries_from(2).await?;
    while entries.next().await?.is_some() {}
    Ok(())
}
