//! The property that every way of copying a cluster gives its whole state at that moment.

use std::{env::temp_dir, io::Write as _};

use host::snapshots::{Import, ScratchFile, SnapshotFile};
use kv::{MemoryEngine, Store};
use proto::{
    FOLLOWS_FROM,
    node::{ArchivedEntry, ArchivedEvent, ChangedLease, Follow, Journal, Membership, Place, command::Op},
};

use super::cluster::{Cluster, Dump, apply, disarm, export, open, restore, restore_dump, settings};
use crate::{
    Scope, Tail, Timeline, Until,
    simulation::{CLUSTER_ID, DAY_MS, Random, START_MS, storage::Storage, suggested_index},
};

const REVISION_BUMP: i64 = 1_000;

pub async fn check(seed: u64) {
    let (mut random, storage) = (Random(seed), Storage::default());
    storage.state().thresholds_seed = Some(!seed);
    let (settings, identities) = settings(&mut random);
    let mut cluster = Cluster::start(Random(!seed), &storage, &settings, START_MS).await;
    let timeline = storage.archive().timeline(CLUSTER_ID).with_identities(identities);
    let first_ms = cluster.now_ms();

    // Copies that begin while the cluster runs on.
    cluster.run(5 + random.below(40)).await;
    let (snapshot, at_snapshot) = (export(&cluster.member.view()), Dump::of(&cluster.member.view()));
    let newest = timeline.resolve(Until::End).await.unwrap();
    let standby = restore(&timeline, Until::End).await.unwrap();
    cluster.run(20 + random.below(30)).await;
    // Every time up to here is followed by an object.
    let last_ms = cluster.now_ms() - 15_000;
    cluster.stop().await;
    let last = Dump::of(&cluster.member.view());

    let copy = import(&snapshot, Membership::default());
    assert_eq!(Dump::of(&copy.view()), at_snapshot, "snapshot");
    assert_eq!(restore_dump(&timeline, Until::End).await, Ok(last.clone()), "newest");
    let expected = cluster.member.state().at_index(newest.position().index).clone();
    assert_eq!(Dump::of(&standby.0.view()), expected, "first member");
    assert_eq!(
        restore_dump(&timeline, newest.pinned()).await,
        Ok(expected),
        "other members"
    );
    for _ in 0..2 {
        check_time(&cluster, &timeline, first_ms + random.below(last_ms - first_ms)).await;
        let first_revision = timeline.snapshots().await.unwrap()[0].position().revision;
        let offset = random.below((last.revision - first_revision + 1) as u64) as i64;
        check_revision(&cluster, &timeline, first_revision + offset, offset == 0).await;
    }
    check_auto_restore(&timeline, &last).await;
    check_standby(standby, &timeline, &last).await;
    check_move(&cluster, &snapshot, &at_snapshot);
    let engines = (&*temp_dir(), || Ok((MemoryEngine::default(), ())));
    let verified = timeline.verify(Scope::All, engines, &|_| {}).await.unwrap();
    assert_eq!((&verified.problems, &verified.gaps), (&vec![], &vec![]));
    assert_eq!(verified.revision, last.revision);

    // Copying the archive resets its modification times.
    let copied_ms = *random.pick(&[0, cluster.now_ms(), cluster.now_ms() + DAY_MS as u64]);
    for (number, (_, stored_ms)) in storage.state().objects.values_mut().enumerate() {
        *stored_ms = copied_ms + number as u64;
    }
    check_time(&cluster, &timeline, first_ms + random.below(last_ms - first_ms)).await;
}

async fn check_time(cluster: &Cluster, timeline: &Timeline, time_ms: u64) {
    let expected = cluster.member.state().at_time(time_ms).dump.clone();
    assert_eq!(
        restore_dump(timeline, Until::Time(time_ms)).await,
        Ok(expected),
        "at {time_ms}"
    );
}

/// A revision restores the moment of its creation. The log index that `dipperctl` then suggests restores its last moment.
/// The archive's first revision is refused, because only a snapshot has it.
async fn check_revision(cluster: &Cluster, timeline: &Timeline, revision: i64, is_first: bool) {
    let found = restore_dump(timeline, Until::Revision(revision)).await;
    if is_first {
        let index = timeline.snapshots().await.unwrap()[0].position().index;
        assert_eq!(suggested_index(found.unwrap_err()), Ok(Until::Index(index)));
        let expected = cluster.member.state().at_index(index).clone();
        return assert_eq!(restore_dump(timeline, Until::Index(index)).await, Ok(expected));
    }
    let found = found.unwrap();
    cluster.member.state().assert_revision(revision, &found);
    let Some(last) = cluster.member.state().at_revision(revision).last().cloned() else {
        return;
    };
    let target = timeline.resolve(Until::Revision(revision)).await.unwrap();
    let at_last = match timeline.last_index_of_revision(&target).await.unwrap() {
        Some(index) => restore_dump(timeline, Until::Index(index)).await.unwrap(),
        None => found,
    };
    assert_eq!(at_last, last.dump, "end of revision {revision}");
}

async fn check_auto_restore(timeline: &Timeline, last: &Dump) {
    let latest = timeline.archive.latest_timeline().await.unwrap().unwrap();
    let latest = latest.with_identities(timeline.identities.clone());
    let restored = restore(&latest, Until::End).await.unwrap();
    let mut expected = last.clone();
    expected.revision += REVISION_BUMP;
    if let Some((_, users)) = last
        .auth
        .split_once(';')
        .filter(|_| last.auth.starts_with("enabled true"))
    {
        expected.auth = format!("enabled true, revision {};{users}", expected.revision);
    }
    let founded = finish(restored, REVISION_BUMP, Membership::default());
    assert_eq!(Dump::of(&founded.view()), expected, "--auto-restore");
}

/// A standby has everything but the alarms, which would stop it from following.
async fn check_standby(restored: (Store<MemoryEngine>, Place), timeline: &Timeline, last: &Dump) {
    let mut tail = Tail::after(timeline.clone(), restored.1);
    let mut standby = finish(restored, 0, following());
    clear_alarms(&mut standby);
    loop {
        let entries = tail.next().await.unwrap();
        if entries.is_empty() {
            break;
        }
        follow(&mut standby, entries);
    }
    let expected = Dump {
        alarms: "[]".to_owned(),
        ..last.clone()
    };
    assert_eq!(Dump::of(&standby.view()), expected, "standby");
}

/// Sends what `dipperctl move` sends: the events of a watch, and the leases. A move refuses to switch over if users have
/// changed since the snapshot, so the destination keeps the snapshot's.
fn check_move(cluster: &Cluster, snapshot: &[u8], at_snapshot: &Dump) {
    let (mut destination, source) = (import(snapshot, following()), cluster.member.state());
    clear_alarms(&mut destination);
    let events = source
        .events
        .iter()
        .filter(|event| event.revision > at_snapshot.revision);
    let events = events.map(|event| ArchivedEvent {
        revision: event.revision,
        key: event.key.clone(),
        is_delete: event.record.is_none(),
        value: event.record.as_ref().map_or_default(|new| new.value.clone()),
        lease: event.record.as_ref().map_or(0, |new| new.lease),
        ..ArchivedEvent::default()
    });
    let (events, view) = (events.collect::<Vec<_>>(), source.store.view());
    let attached = events.iter().map(|event| event.lease).filter(|id| *id != 0);
    let ids: Vec<i64> = attached
        .chain(view.leases())
        .chain(destination.view().leases())
        .collect();
    // A lease that has ended gets a placeholder TTL until its keys are deleted.
    let leases = |ttl_if_ended| {
        let ttl = |id| view.lease(id).map_or(ttl_if_ended, |lease| lease.ttl);
        ids.iter().map(|&id| ChangedLease { id, ttl: ttl(id) }).collect()
    };
    for (leases, events) in [(leases(60), vec![]), (vec![], events), (leases(0), vec![])] {
        let reached = destination.view().revision();
        let revision = events.last().map_or(reached, |last| last.revision);
        let entry = ArchivedEntry {
            place: Some(Place { revision, index: 0 }),
            journal: Some(Journal {
                first: reached + 1,
                leases,
                ..Journal::default()
            }),
            events,
        };
        follow(&mut destination, vec![entry]);
    }
    let expected = Dump {
        auth: at_snapshot.auth.clone(),
        alarms: "[]".to_owned(),
        ..source.last().dump.clone()
    };
    assert_eq!(Dump::of(&destination.view()), expected, "move");
}

fn import(snapshot: &[u8], membership: Membership) -> Store<MemoryEngine> {
    let (mut file, engine) = (ScratchFile::create(&temp_dir()).unwrap(), MemoryEngine::default());
    file.write_all(snapshot).unwrap();
    let database = SnapshotFile::find(&file.path()).unwrap().open().unwrap();
    let imported = Import::default()
        .run(&engine, &database, |_| membership, |_| {})
        .unwrap();
    open(engine, imported.revision as u64)
}

/// Makes a restored state that of a new cluster, and starts it.
fn finish((store, position): (Store<MemoryEngine>, Place), bump: i64, membership: Membership) -> Store<MemoryEngine> {
    let engine = store.engine().clone();
    store.finish_restore(bump, |_| membership);
    open(engine.clone(), position.index).flush();
    open(engine.crash(), !position.index)
}

fn following() -> Membership {
    Membership {
        version: FOLLOWS_FROM,
        follows: true,
        ..Membership::default()
    }
}

fn clear_alarms(store: &mut Store<MemoryEngine>) {
    let ops = disarm(&store.view()).map(Op::Alarm).collect();
    assert_eq!(apply(store, ops, 0), None);
}

fn follow(store: &mut Store<MemoryEngine>, entries: Vec<ArchivedEntry>) {
    assert_eq!(
        apply(
            store,
            vec![Op::Follow(Follow {
                entries,
                ..Follow::default()
            })],
            0
        ),
        None
    );
}
