//! One simulated scenario for each way in which an archive must not fail.

use std::time::Duration;

use super::{
    CLUSTER_ID, DAY_MS, START_MS, World,
    cluster::{self, SECRET},
    storage::Request,
    suggested_index,
};
use crate::{Error, Event, Source, Tail, Until, encryption, names, names::SnapshotName};

/// Returns a world that has archived writes for 20 s.
async fn started(configure: impl FnOnce(&mut crate::Settings)) -> World {
    let mut world = World::new(1, configure);
    world.run(20, true).await;
    world
}

impl World {
    fn revision(&self) -> i64 {
        self.cluster.state().revision()
    }

    /// Runs without writes until all members have seen the last one, and checks that it restores.
    async fn assert_recovers(&mut self, seconds: u64) {
        self.run(seconds, false).await;
        assert_eq!([0, 1, 2].map(|member| self.age_seconds(member)), [0; 3]);
        assert_eq!(self.restore(Until::End).await, Ok(self.revision()));
    }

    fn count(&self, is_match: impl Fn(&Event) -> bool) -> usize {
        self.cluster
            .state()
            .events
            .iter()
            .filter(|event| is_match(event))
            .count()
    }

    fn drop_history(&self) {
        let mut cluster = self.cluster.state();
        cluster.dropped = cluster.revision();
    }

    fn refuse(&self, requests: &[Request]) {
        self.storage.state().refused = requests.to_vec();
    }

    /// Loses history during a storage outage. Returns a time within the gap.
    async fn make_gap(&mut self) -> u64 {
        self.refuse(&[Request::Put, Request::Upload]);
        self.run(10, true).await;
        let within_ms = self.now_ms();
        self.run(10, true).await;
        self.drop_history();
        within_ms
    }

    async fn other_timeline(&self) -> crate::Timeline {
        let ids = self
            .timeline()
            .archive
            .timeline_ids()
            .await
            .expect("the listing succeeds");
        assert_eq!(ids.len(), 2, "{ids:x?}");
        let other = ids.into_iter().find(|id| *id != CLUSTER_ID);
        self.timeline_in(&self.frozen(), other.expect("a second timeline"))
    }
}

/// Returns the name of a snapshot that follows the last change object.
fn next_snapshot(world: &World, export: &crate::Export) -> SnapshotName {
    SnapshotName {
        number: world.paths("/changes/").len() as u64 + 1,
        position: export.position,
        time_ms: world.now_ms(),
        elapsed_ms: 0,
        is_encrypted: false,
    }
}

/// Stores a snapshot of the current state behind the archivers' backs, as a deposed leader does.
async fn upload_snapshot(world: &World, number: u64) {
    let export = world.process(0).export().await.expect("the export starts");
    let name = SnapshotName {
        number,
        ..next_snapshot(world, &export)
    };
    let timeline = world.timeline_in(&world.storage, CLUSTER_ID);
    let uploaded = timeline.upload((name, 0), export, None).await;
    uploaded.expect("the upload succeeds");
}

#[tokio::test]
async fn archive_is_unhealthy_and_backs_off_while_snapshots_are_refused() {
    let mut world = World::new(1, |_| {});
    world.refuse(&[Request::Upload]);
    world.run(600, true).await;
    for member in 0..3 {
        assert!(world.age_seconds(member) >= 590);
    }
    assert!((5..=10).contains(&world.count(|event| matches!(event, Event::SnapshotFailed(_)))));
    world.refuse(&[]);
    world.assert_recovers(330).await;
}

#[tokio::test]
async fn emptied_archive_is_noticed_and_rebuilt() {
    let mut world = started(|_| {}).await;
    world.refuse(&[Request::Upload]);
    world.storage.state().objects.clear();
    world.run(10, false).await;
    for member in 0..3 {
        assert_eq!(world.health(member).and_then(|health| health.restorable), None);
        assert!(world.age_seconds(member) > 0);
    }
    world.refuse(&[]);
    world.assert_recovers(60).await;
}

#[tokio::test]
async fn followers_report_a_leader_that_does_not_archive() {
    let mut world = started(|_| {}).await;
    world.running[0] = None;
    world.run(70, true).await;
    assert!(world.age_seconds(1) > 60);
    // A clock that is behind must not hide it.
    world.cluster.state().members[1].clock_offset_ms = -DAY_MS;
    assert!(world.age_seconds(1) > 60);
}

#[tokio::test]
async fn snapshot_needed_after_an_archive_gap_is_still_taken_after_a_restart() {
    let mut world = started(|_| {}).await;
    let within_ms = world.make_gap().await;
    world.refuse(&[Request::Upload]);
    world.run(10, true).await;
    world.restart_all();
    world.run(70, true).await;
    assert!(world.age_seconds(0) > 60);
    assert!(world.restore(Until::Time(within_ms)).await.is_err());
    world.refuse(&[]);
    world.assert_recovers(120).await;
    let refused = world.restore(Until::Time(within_ms)).await;
    assert!(
        matches!(&refused, Err(Error::Missing(text)) if text.contains("gap")),
        "{refused:?}"
    );
    assert_eq!(world.timeline().spans().await.map(|spans| spans.len()), Ok(2));
}

#[tokio::test]
async fn second_gap_before_the_first_object_of_a_span_skips_no_further_number() {
    let mut world = started(|_| {}).await;
    world.make_gap().await;
    world.refuse(&[Request::Put]);
    world.run(20, true).await;
    assert_eq!(world.paths("/snapshots/").len(), 2);
    world.drop_history();
    world.refuse(&[]);
    world.assert_recovers(120).await;
    let objects = world.timeline().list_from(0).await.expect("the listing succeeds");
    assert_eq!(objects.last().map(|last| last.number), Some(objects.len() as u64 + 1));
}

#[tokio::test]
async fn deposed_leader_does_not_report_a_span_that_it_could_not_record() {
    let mut world = World::new(1, |_| {});
    world.run(1, true).await;
    world.refuse(&[Request::Put]);
    world.run(10, true).await;
    assert_eq!(
        [world.paths("/snapshots/").len(), world.paths("/changes/").len()],
        [1, 0]
    );
    world.cluster.state().leader = None;
    world.run(10, false).await;
    let reported = |member| world.health(member).expect("it runs").restorable;
    assert_eq!([0, 1, 2].map(reported), [None; 3]);
    world.refuse(&[]);
    world.cluster.state().leader = Some(1);
    world.assert_recovers(30).await;
    assert_eq!(world.timeline().spans().await.map(|spans| spans.len()), Ok(1));
}

#[tokio::test]
async fn restore_accepts_a_time_in_an_idle_period_but_rejects_a_time_after_the_archive_ends() {
    let mut world = started(|_| {}).await;
    world.run(100, false).await;
    let now_ms = world.now_ms();
    assert_eq!(world.restore(Until::Time(now_ms - 15_000)).await, Ok(world.revision()));
    let refused = world.restore(Until::Time(now_ms + 1)).await;
    assert!(
        matches!(&refused, Err(Error::Missing(text)) if text.contains("ends before")),
        "{refused:?}"
    );
}

#[tokio::test]
async fn snapshots_and_retention_keep_their_schedule_across_restarts() {
    let mut world = started(|settings| settings.retention = Some(Duration::from_mins(5))).await;
    let first_ms = world.now_ms();
    for round in 0..30 {
        world.restart_all();
        world.cluster.state().leader = Some(round % 3);
        world.run(40, true).await;
    }
    // Every 2 minutes for 20 minutes, although no process ran that long.
    assert!((8..=11).contains(&world.storage.state().uploads));
    assert!((3..=5).contains(&world.paths("/snapshots/").len()));
    assert!(world.restore(Until::Time(first_ms)).await.is_err());
    assert!(world.restore(Until::Time(world.now_ms() - 300_000)).await.is_ok());
}

#[tokio::test]
async fn wiped_cluster_with_the_same_id_gets_its_own_timeline() {
    let mut world = started(|_| {}).await;
    world.assert_recovers(10).await;
    let old = world.cluster.state().clone();
    *world.cluster.state() = cluster::State::new(old.now_ms, 2);
    // It outgrows the old history and compacts before it reaches the storage, so only the incarnations differ.
    world.refuse(&[Request::Read]);
    world.restart_all();
    world.run(100, true).await;
    world.drop_history();
    world.refuse(&[]);
    world.run(30, false).await;
    let other = world.other_timeline().await;
    assert_eq!(world.restore_from(&other, Until::End).await, Ok(world.revision()));
    *world.cluster.state() = old;
    assert_eq!(world.restore(Until::End).await, Ok(world.revision()));
}

#[tokio::test]
async fn timeline_without_an_owner_is_reused_only_if_its_last_entry_matches_the_cluster_history() {
    for is_compacted in [false, true] {
        let mut world = started(|_| {}).await;
        for path in [world.paths("/claim"), world.paths("/owners/")].concat() {
            world.storage.state().objects.remove(&path);
        }
        world.running = Default::default();
        world.run(20, true).await;
        if is_compacted {
            world.drop_history();
        }
        world.restart_all();
        world.run(20, false).await;
        let ids = world
            .timeline()
            .archive
            .timeline_ids()
            .await
            .expect("the listing succeeds");
        assert_eq!(ids.len(), 1 + usize::from(is_compacted));
    }
}

#[tokio::test]
async fn cluster_starts_a_new_timeline_if_force_new_cluster_discarded_archived_history() {
    let mut world = started(|_| {}).await;
    world.run(10, false).await;
    let survivor = world.cluster.state().clone();
    // A snapshot is stored, but none of the changes before it.
    world.refuse(&[Request::Put]);
    world.run(20, true).await;
    let (timeline, process) = (world.timeline_in(&world.storage, CLUSTER_ID), world.process(0));
    let export = process.export().await.expect("the export starts");
    let name = next_snapshot(&world, &export);
    timeline
        .upload((name, 0), export, None)
        .await
        .expect("the upload succeeds");
    // `--force-new-cluster` on a member that lacks those changes.
    let now_ms = world.now_ms();
    *world.cluster.state() = cluster::State { now_ms, ..survivor };
    world.refuse(&[]);
    world.restart_all();
    world.run(60, true).await;
    world.run(10, false).await;
    let other = world.other_timeline().await;
    assert_eq!(world.restore_from(&other, Until::End).await, Ok(world.revision()));
}

#[tokio::test]
async fn two_clusters_cloned_from_the_same_state_archive_to_separate_timelines() {
    // Two restores have new incarnations. Copied disks and `--force-new-cluster` keep them.
    for has_new_incarnations in [true, false] {
        let mut first = started(|_| {}).await;
        let mut second = World::new(2, |_| {});
        let members = second.cluster.state().members.clone();
        *second.cluster.state() = first.cluster.state().clone();
        if has_new_incarnations {
            second.cluster.state().members = members;
        }
        second.storage = first.storage.clone();
        second.restart_all();
        for second_number in 0..700 {
            first.tick(second_number < 680).await;
            second.tick(second_number < 680).await;
        }
        let other = first.other_timeline().await;
        assert_eq!(first.restore(Until::End).await, Ok(first.revision()));
        assert_eq!(second.restore_from(&other, Until::End).await, Ok(second.revision()));
    }
}

/// Returns a cluster at the peer URL `url`, which has written to the storage of `first` for 30 s, and is ahead of it.
/// `first` runs meanwhile if `is_concurrent`.
async fn second_cluster(first: &mut World, url: &str, is_concurrent: bool) -> World {
    let mut second = World::new(2, |settings| settings.cluster_id = CLUSTER_ID + 1);
    {
        let mut state = second.cluster.state();
        (state.now_ms, state.peer_urls) = (first.now_ms(), vec![url.to_owned()]);
        state.write(1_000, 0);
    }
    second.storage = first.storage.clone();
    second.restart_all();
    for _ in 0..30 {
        if is_concurrent {
            first.tick(false).await;
        }
        second.tick(true).await;
    }
    second
}

#[tokio::test]
async fn empty_members_choose_the_latest_timeline_only_if_it_cannot_be_another_clusters() {
    for (case, urls, is_concurrent, refusal) in [
        ("a restore", ["a", "a", "a"], false, None),
        ("a restore on new hosts", ["a", "b", "b"], false, None),
        ("new hosts again", ["a", "b", "c"], false, None),
        ("a later cluster", ["a", "b", "a"], false, Some("other peer URLs")),
        ("a split", ["a", "b", "a"], true, Some("at the same time")),
        ("twins", ["a", "a", "a"], true, Some("at the same time")),
    ] {
        let mut first = World::new(1, |_| {});
        first.cluster.state().peer_urls = vec![urls[0].to_owned()];
        first.run(20, true).await;
        second_cluster(&mut first, urls[1], is_concurrent).await;
        let chosen = first
            .timeline()
            .archive
            .latest_timeline_for(&[urls[2].to_owned()])
            .await;
        match (chosen, refusal) {
            (Ok(Some(timeline)), None) => assert_eq!(timeline.id(), CLUSTER_ID + 1, "{case}"),
            (Err(Error::Missing(text)), Some(part)) => assert!(text.contains(part), "{case}: {text}"),
            (other, _) => panic!(
                "{case}: {:?}",
                other.map(|timeline| timeline.map(|timeline| timeline.id()))
            ),
        }
    }
}

#[tokio::test]
async fn timeline_from_before_a_wipe_is_not_another_clusters() {
    let mut world = World::new(1, |_| {});
    world.cluster.state().peer_urls = vec!["a".to_owned()];
    world.run(20, true).await;
    let (archive, now_ms) = (world.timeline().archive, world.now_ms());
    let after_ms = now_ms + 2_000;
    for (case, cluster_id, url, started_ms, expected) in [
        ("the same cluster", CLUSTER_ID, "b", 0, None),
        ("a wiped cluster", CLUSTER_ID + 1, "a", after_ms, None),
        ("another cluster", CLUSTER_ID + 1, "b", after_ms, Some(CLUSTER_ID)),
        ("another host with that URL", CLUSTER_ID + 1, "a", 0, Some(CLUSTER_ID)),
    ] {
        let urls = [url.to_owned()];
        let active = archive.active_timeline_of_others(cluster_id, &urls, started_ms, after_ms);
        assert_eq!(active.await, Ok(expected), "{case}");
    }
}

#[tokio::test]
async fn members_report_the_timeline_of_a_concurrent_cluster_until_it_is_moved_away() {
    for is_concurrent in [false, true] {
        let mut first = started(|_| {}).await;
        let mut second = second_cluster(&mut first, "b", is_concurrent).await;
        let shared_with = |world: &World| [0, 1, 2].map(|member| world.health(member)?.shared_with);
        second.run(310, false).await;
        assert_eq!(shared_with(&second), [is_concurrent.then_some(CLUSTER_ID); 3]);
        for path in first.paths(&format!("{CLUSTER_ID:016x}/")) {
            first.storage.state().objects.remove(&path);
        }
        second.run(310, false).await;
        assert_eq!(shared_with(&second), [None; 3]);
    }
}

#[tokio::test]
async fn retention_deletes_an_earlier_timeline_only_if_it_is_this_clusters_and_has_no_lost_writes() {
    const RESTORE: &str = "a restore";
    const LOST_WRITES: &str = "lost writes";
    const SLOW_TWIN: &str = "a running twin whose clock is a day behind";
    for (case, url, is_concurrent) in [
        (RESTORE, "a", false),
        (LOST_WRITES, "a", false),
        ("a former cluster on other hosts", "b", false),
        ("a twin that has stopped since", "a", true),
        (SLOW_TWIN, "a", true),
    ] {
        let mut first = World::new(1, |_| {});
        first.cluster.state().peer_urls = vec!["a".to_owned()];
        if case == SLOW_TWIN {
            for member in &mut first.cluster.state().members {
                member.clock_offset_ms = -DAY_MS;
            }
        }
        first.run(150, true).await;
        let mut second = second_cluster(&mut first, url, is_concurrent).await;
        second.settings.retention = Some(Duration::from_mins(5));
        second.restart_all();
        if case == LOST_WRITES {
            let (archive, marker) = (second.storage.archive(), names::lost_writes(CLUSTER_ID));
            archive.create(&marker, "\n".into()).await.expect("the write succeeds");
        }
        let earlier = format!("{CLUSTER_ID:016x}/");
        let before = first.paths(&earlier);
        for (seconds, is_deleted) in [(240, false), (200, case == RESTORE)] {
            for _ in 0..seconds {
                if case == SLOW_TWIN {
                    first.tick(false).await;
                }
                second.tick(false).await;
            }
            let left = first.paths(&earlier);
            assert_eq!(left.is_empty(), is_deleted, "{case}");
            assert!(is_deleted || before.iter().all(|path| left.contains(path)), "{case}");
        }
        let own = second.timeline_in(&second.frozen(), CLUSTER_ID + 1);
        assert_eq!(second.restore_from(&own, Until::End).await, Ok(second.revision()));
    }
}

#[tokio::test]
async fn timeline_of_an_idle_cluster_is_active_until_the_cluster_stops() {
    let mut world = started(|_| {}).await;
    for _ in 0..150 {
        world.tick(false).await;
        let active = world.timeline().archive.active_timeline(world.now_ms()).await;
        assert_eq!(active, Ok(Some(CLUSTER_ID)));
    }
    for now_ms in [world.now_ms() + 20_000, world.now_ms() - DAY_MS as u64] {
        assert_eq!(world.timeline().archive.active_timeline(now_ms).await, Ok(None));
    }
}

#[tokio::test]
async fn timeline_outlives_the_replacement_of_every_member() {
    let mut world = started(|_| {}).await;
    for member in 0..3 {
        world.cluster.state().members[member].incarnation = [member as u8 + 7; 16];
        world.restart(member);
        world.run(10, true).await;
    }
    world.restart_all();
    world.assert_recovers(10).await;
}

#[tokio::test]
async fn wrong_clock_on_leader_or_storage_does_not_expire_archived_data_early() {
    // The last case is a directory on the leader's disk, where both times come from one clock.
    for (leader, storage) in [(-60, 0), (400, 0), (0, 400), (0, -60), (400, 400)] {
        let mut world = started(|settings| settings.retention = Some(Duration::from_mins(10))).await;
        let (time_ms, revision) = (world.now_ms() - 5_000, world.revision());
        world.run(5, true).await;
        world.cluster.state().members[0].clock_offset_ms = leader * DAY_MS;
        world.storage_offset_ms = storage * DAY_MS;
        world.restart_all();
        world.run(150, true).await;
        let during_ms = world.now_ms();
        world.run(100, true).await;
        (
            world.cluster.state().members[0].clock_offset_ms,
            world.storage_offset_ms,
        ) = (0, 0);
        world.run(250, true).await;
        assert_eq!(world.restore(Until::Revision(revision)).await, Ok(revision));
        assert!(world.restore(Until::Time(time_ms)).await.is_ok());
        assert!(world.restore(Until::Time(world.now_ms() - 10_000)).await.is_ok());
        if leader != storage {
            // Exact or refused, which `restore` checks.
            drop(world.restore(Until::Time(during_ms)).await);
        }
        world.run(600, true).await;
        assert!(
            world.restore(Until::Revision(revision)).await.is_err(),
            "it expires on time"
        );
    }
}

#[tokio::test]
async fn compaction_leaves_no_gap_in_the_archive_and_a_standby_cluster_keeps_replicating() {
    let mut world = started(|_| {}).await;
    let start = world.cluster.state().last().clone();
    for round in 0..100 {
        world.cluster.state().leader = Some(round / 10 % 3);
        world.tick(true).await;
        let mut cluster = world.cluster.state();
        cluster.compacted = cluster.revision();
    }
    world.assert_recovers(10).await;
    let (mut tail, mut state) = (Tail::after(world.timeline(), start.position()), start.state);
    for _ in 0..200 {
        state = tail.next().await.expect("no gap").iter().fold(state, cluster::apply);
    }
    let cluster = world.cluster.state();
    assert_eq!(state, cluster.last().state);
    assert!(
        cluster
            .members
            .iter()
            .all(|member| member.released == cluster.revision())
    );
}

#[tokio::test]
async fn denied_delete_requests_do_not_trigger_extra_snapshots() {
    let mut world = started(|settings| settings.retention = Some(Duration::from_secs(2))).await;
    world.refuse(&[Request::Delete]);
    world.run(600, true).await;
    assert!(world.storage.state().uploads <= 6);
    assert_eq!(world.count(|event| matches!(event, Event::CleanupFailed(_))), 1);
    world.assert_recovers(10).await;
}

#[tokio::test]
async fn archiving_recovers_from_a_corrupt_object_and_intact_earlier_revisions_stay_restorable() {
    for (part, from_end) in [("/changes/", 0), ("/changes/", 3), ("/snapshots/", 0)] {
        let mut world = started(|settings| settings.snapshot_interval = Duration::from_hours(24)).await;
        let revision = world.revision();
        world.run(30, true).await;
        let paths = world.paths(part);
        world.truncate(&paths[paths.len() - 1 - from_end]);
        world.run(310, true).await;
        world.assert_recovers(10).await;
        assert_eq!(world.count(|event| matches!(event, Event::Damaged(_))), 1);
        assert_eq!(
            world.restore(Until::Revision(revision)).await.is_ok(),
            part == "/changes/"
        );
    }
}

#[tokio::test]
async fn revision_that_only_a_snapshot_has_is_refused_but_its_keys_can_be_read() {
    for is_object_lost in [false, true] {
        let mut world = started(|_| {}).await;
        if is_object_lost {
            world.run(20, true).await;
        } else {
            world.make_gap().await;
        }
        world.cluster.state().write(1, 0);
        world.cluster.state().write(0, 0);
        if is_object_lost {
            world.run(5, false).await;
            let lost = &world.paths("/changes/")[5];
            world.storage.state().objects.remove(lost);
        }
        world.refuse(&[]);
        world.assert_recovers(330).await;
        let (timeline, revision) = (world.timeline(), world.revision());
        let refusal = world
            .restore(Until::Revision(revision))
            .await
            .expect_err("it is refused");
        let suggested = suggested_index(refusal).expect("it names a log index");
        assert_eq!(world.restore(suggested).await, Ok(revision));
        let keys = timeline.resolve_keys(revision).await.expect("a snapshot has them");
        assert_eq!(
            world.replay(&timeline, &keys).await,
            Ok(world.cluster.state().last().state)
        );
    }
}

#[tokio::test]
async fn every_listed_time_and_revision_restores_whichever_change_object_is_lost_or_truncated() {
    let mut world = started(|settings| settings.snapshot_interval = Duration::from_secs(25)).await;
    world.run(15, false).await;
    world.run(30, true).await;
    assert!(world.paths("/snapshots/").len() > 2);
    let intact = world.storage.state().objects.clone();
    for path in world.paths("/changes/") {
        for is_truncated in [false, true] {
            world.storage.state().objects.clone_from(&intact);
            if is_truncated {
                world.truncate(&path);
            } else {
                world.storage.state().objects.remove(&path);
            }
            let timeline = world.timeline();
            for span in timeline.spans().await.expect("the listing succeeds") {
                for time_ms in (span.from_ms..span.to_ms).step_by(2_000).chain([span.to_ms]) {
                    let restored = world.restore_from(&timeline, Until::Time(time_ms)).await;
                    assert!(restored.is_ok(), "{path}, {span:?}, {time_ms}: {restored:?}");
                }
            }
            world.assert_spans_restore().await;
        }
    }
}

#[tokio::test]
async fn restore_that_needs_a_truncated_object_names_it_and_the_next_step() {
    for (part, position) in [("/changes/", 3), ("/snapshots/", 0)] {
        let world = started(|_| {}).await;
        let path = &world.paths(part)[position];
        world.truncate(path);
        let (timeline, scratch) = (world.timeline(), std::env::temp_dir());
        let error = if part == "/changes/" {
            world.restore(Until::End).await.err()
        } else {
            let target = timeline.resolve(Until::End).await.expect("the end is intact");
            let engine = kv::MemoryEngine::default();
            timeline.rebuild(&target, engine, &scratch, &|_| {}).await.err()
        };
        let text = error.expect("it is refused").to_string();
        assert!(text.contains(path.as_ref()) && text.contains("intact copy"), "{text}");
    }
}

#[tokio::test]
async fn restore_falls_back_to_the_snapshot_before_a_damaged_one() {
    let mut world = started(|_| {}).await;
    world.run(130, true).await;
    world.run(5, false).await;
    let snapshots = world.paths("/snapshots/");
    assert_eq!(snapshots.len(), 2);
    world.truncate(&snapshots[1]);
    assert_eq!(world.restore(Until::End).await, Ok(world.revision()));
}

#[tokio::test]
async fn encrypted_archive_continues_without_a_private_key() {
    let (recipients, identities) = encryption::generate();
    let mut world = started(|settings| settings.recipients = Some(recipients)).await;
    world.restart_all();
    world.cluster.state().leader = Some(1);
    world.run(20, true).await;
    assert!(matches!(world.restore(Until::End).await, Err(Error::Key(_))));
    world.identities = identities;
    world.assert_recovers(10).await;
    // A member that lacks the flag must not add plaintext.
    world.settings.recipients = None;
    world.restart(1);
    world.run(20, true).await;
    assert!(world.age_seconds(1) > 0);
    let has_secret = |bytes: &[u8]| bytes.windows(SECRET.len()).any(|window| window == SECRET);
    assert!(
        !world
            .storage
            .state()
            .objects
            .values()
            .any(|(bytes, _)| has_secret(bytes))
    );
    // After a rotation, the new key alone restores the newest state.
    let (recipients, identities) = encryption::generate();
    (world.settings.recipients, world.identities) = (Some(recipients), identities);
    world.restart_all();
    world.assert_recovers(20).await;
}

#[tokio::test]
async fn listing_and_restoring_read_few_objects_of_a_long_archive() {
    let mut world = started(|settings| settings.snapshot_interval = Duration::from_mins(5)).await;
    world.run(9_000, true).await;
    let (frozen, objects) = (world.frozen(), world.paths("/changes/").len());
    let timeline = world.timeline_in(&frozen, CLUSTER_ID);
    assert_eq!(timeline.spans().await.map(|spans| spans.len()), Ok(1));
    let list_cost = std::mem::take(&mut frozen.state().cost);
    // Each name is listed once, and few objects are read.
    assert!(list_cost < objects + objects / 10, "{list_cost} for {objects} objects");
    for until in [
        Until::End,
        Until::Revision(500),
        Until::Time(world.now_ms() - 8_000_000),
    ] {
        world.restore_from(&timeline, until).await.expect("it restores");
        let cost = std::mem::take(&mut frozen.state().cost);
        assert!(cost < objects / 10, "{until:?}: {cost} for {objects} objects");
    }
}

#[tokio::test]
async fn restore_does_not_request_each_of_many_lost_objects() {
    let mut world = started(|settings| settings.snapshot_interval = Duration::from_mins(30)).await;
    world.run(1_900, true).await;
    world.assert_recovers(10).await;
    let snapshots = world.timeline().snapshots().await.expect("the listing succeeds");
    let lost = 10..snapshots.last().expect("a snapshot").name.number;
    for number in lost.clone() {
        let path = names::change_object(CLUSTER_ID, number);
        world.storage.state().objects.remove(&path);
    }
    let frozen = world.frozen();
    let timeline = world.timeline_in(&frozen, CLUSTER_ID);
    assert_eq!(world.restore_from(&timeline, Until::End).await, Ok(world.revision()));
    let cost = frozen.state().cost;
    assert!(cost < lost.clone().count() / 2, "{cost} with {lost:?} lost");
}

#[tokio::test]
async fn election_right_after_the_first_snapshot_leaves_no_gap() {
    let mut world = World::new(1, |_| {});
    while world.paths("/snapshots/").is_empty() {
        assert!(world.now_ms() < START_MS + 10_000, "no snapshot was written");
        world.tick(true).await;
    }
    assert!(world.paths("/changes/").is_empty());
    world.running[0] = None;
    world.cluster.state().leader = Some(1);
    world.cluster.state().write(1, 0);
    let revision = world.revision();
    world.cluster.state().write(1, 0);
    world.run(20, true).await;
    assert_eq!(world.restore(Until::Revision(revision)).await, Ok(revision));
}

#[tokio::test]
async fn fallback_from_a_damaged_snapshot_is_refused_if_changes_without_a_revision_are_not_archived() {
    let mut world = started(|_| {}).await;
    world.run(5, false).await;
    world.cluster.state().write(0, 0);
    let export = world.process(0).export().await.expect("the export starts");
    let name = next_snapshot(&world, &export);
    let timeline = world.timeline_in(&world.storage, CLUSTER_ID);
    let snapshot = timeline.upload((name, 0), export, None).await;
    assert_eq!(world.restore(Until::End).await, Ok(world.revision()));
    world.truncate(&snapshot.expect("the upload succeeds").path);
    assert!(matches!(world.restore(Until::End).await, Err(Error::Missing(_))));
}

#[tokio::test]
async fn stopping_follower_archives_its_last_writes_unless_the_leader_has_other_keys() {
    let (recipients, identities) = encryption::generate();
    let mut world = started(|settings| settings.recipients = Some(recipients)).await;
    world.identities = identities;
    world.cluster.state().write(1, 0);
    let mut stopping = world.running[1].take().expect("the member runs");
    assert_eq!(stopping.archiver.finish().await, Ok(()));
    assert_eq!(world.restore(Until::End).await, Ok(world.revision()));

    // The leader has a new key, and has yet to complete a snapshot for it.
    world.settings.recipients = Some(encryption::generate().0);
    world.refuse(&[Request::Upload]);
    world.restart(0);
    world.run(5, true).await;
    world.cluster.state().write(1, 0);
    let mut stopping = world.running[2].take().expect("the member runs");
    assert!(matches!(stopping.archiver.finish().await, Err(Error::Key(_))));
}

#[tokio::test]
async fn write_during_a_slow_export_does_not_look_like_a_wrong_clock() {
    let mut world = World::new(1, |_| {});
    world.cluster.state().exports_begin_at_ms = START_MS + 20_000;
    world.cluster.state().exports_stall_until_ms = START_MS + 30_000;
    world.run(10, true).await;
    world.run(15, false).await;
    let (time_ms, revision) = (world.now_ms(), world.revision());
    world.run(20, true).await;
    assert_eq!(world.restore(Until::Time(time_ms)).await, Ok(revision));
}

#[tokio::test]
async fn snapshot_that_is_due_after_an_outage_waits_for_the_backlog_of_changes() {
    let mut world = started(|_| {}).await;
    world.refuse(&[Request::Put]);
    world.run(150, true).await;
    // The storage accepts one change object, and then only snapshots.
    world.refuse(&[]);
    let leader = world.running[0].as_mut().expect("the member runs");
    assert_eq!(leader.archiver.step().await, Duration::ZERO);
    world.refuse(&[Request::Put]);
    world.run(10, false).await;
    let end = world.restore(Until::End).await.expect("the end restores");
    assert_eq!(world.restore(Until::Revision(end - 1)).await, Ok(end - 1));
    world.refuse(&[]);
    world.assert_recovers(20).await;
    assert_eq!(world.paths("/snapshots/").len(), 2);
}

#[tokio::test]
async fn listing_omits_the_revisions_between_the_changes_and_a_snapshot_that_is_ahead_of_them() {
    for is_history_lost in [false, true] {
        let mut world = started(|_| {}).await;
        world.refuse(&[Request::Put]);
        world.run(20, true).await;
        upload_snapshot(&world, world.paths("/changes/").len() as u64 + 1).await;
        world.assert_spans_restore().await;
        if is_history_lost {
            world.drop_history();
        }
        world.refuse(&[]);
        world.assert_recovers(30).await;
        world.assert_spans_restore().await;
        let spans = world.timeline().spans().await.expect("the listing succeeds");
        assert_eq!(spans.len(), 1 + usize::from(is_history_lost), "{spans:?}");
    }
}

#[tokio::test]
async fn listing_omits_the_revisions_after_a_snapshot_that_no_changes_continue() {
    let mut world = World::new(1, |_| {});
    world.refuse(&[Request::Upload]);
    world.run(10, true).await;
    world.running = Default::default();
    world.refuse(&[]);
    upload_snapshot(&world, 1).await;
    world.run(10, true).await;
    world.drop_history();
    world.restart_all();
    world.assert_recovers(30).await;
    world.assert_spans_restore().await;
}

#[tokio::test]
async fn time_of_each_snapshot_restores_although_no_changes_continue_it() {
    // Whether the cluster is written to before the second and the third snapshot.
    for writes in [[false, false], [false, true], [true, false], [true, true]] {
        let mut world = started(|_| {}).await;
        world.run(10, false).await;
        world.running = Default::default();
        // Three leaders in turn begin a span, and none of them writes a change object.
        let number = world.paths("/changes/").len() as u64 + 2;
        let mut taken = Vec::new();
        for is_writing in [true].into_iter().chain(writes) {
            world.run(10, is_writing).await;
            upload_snapshot(&world, number).await;
            taken.push((world.now_ms(), world.revision()));
        }
        for is_continued in [false, true] {
            if is_continued {
                world.run(10, true).await;
                world.drop_history();
                world.restart_all();
                world.assert_recovers(60).await;
            }
            for &(time_ms, revision) in &taken {
                assert_eq!(world.restore(Until::Time(time_ms)).await, Ok(revision), "{writes:?}");
            }
            world.assert_span_times_restore().await;
        }
    }
}

#[tokio::test]
async fn listing_omits_the_time_between_the_last_heartbeat_and_a_later_snapshot() {
    let mut world = started(|_| {}).await;
    world.run(10, false).await;
    world.refuse(&[Request::Put]);
    world.run(20, false).await;
    upload_snapshot(&world, world.paths("/changes/").len() as u64 + 1).await;
    let time_ms = world.now_ms();
    assert_eq!(world.restore(Until::Time(time_ms)).await, Ok(world.revision()));
    // A deposed leader may have taken the snapshot, so it does not prove that nothing was written before it.
    assert!(world.restore(Until::Time(time_ms - 1)).await.is_err());
    world.assert_span_times_restore().await;
    world.refuse(&[]);
    world.assert_recovers(30).await;
    world.assert_span_times_restore().await;
    assert_eq!(world.timeline().spans().await.map(|spans| spans.len()), Ok(1));
}

#[tokio::test]
async fn time_of_a_snapshot_is_refused_if_the_clock_of_its_member_was_wrong() {
    for offset_ms in [-600_000, 600_000] {
        let mut world = started(|_| {}).await;
        world.running = Default::default();
        world.run(1_200, true).await;
        let export = world.process(0).export().await.expect("the export starts");
        let mut name = next_snapshot(&world, &export);
        name.time_ms = name.time_ms.saturating_add_signed(offset_ms);
        let timeline = world.timeline_in(&world.storage, CLUSTER_ID);
        let uploaded = timeline.upload((name, 0), export, None).await;
        uploaded.expect("the upload succeeds");
        world.run(1_200, true).await;
        assert!(world.restore(Until::Time(name.time_ms)).await.is_err());
    }
}

#[tokio::test]
async fn damaged_copy_without_modification_times_restores_the_times_before_the_damage() {
    for is_last_truncated in [true, false] {
        let mut world = started(|_| {}).await;
        world.run(10, true).await;
        let time_ms = world.now_ms() - 5_000;
        let revision = world
            .restore(Until::Time(time_ms))
            .await
            .expect("the original restores");
        let later = world.paths("/changes/").len();
        world.run(10, true).await;
        world.running = Default::default();
        let paths = world.paths("/changes/");
        if is_last_truncated {
            world.truncate(&paths[paths.len() - 1]);
        } else {
            world.storage.state().objects.remove(&paths[later]);
            world.truncate(&paths[later - 1]);
        }
        let copied_ms = world.now_ms() + DAY_MS as u64;
        for (_, stored_ms) in world.storage.state().objects.values_mut() {
            *stored_ms = copied_ms;
        }
        assert_eq!(world.restore(Until::Time(time_ms)).await, Ok(revision));
    }
}

#[tokio::test]
async fn changes_after_a_snapshot_with_too_high_a_number_restore() {
    let mut world = started(|_| {}).await;
    upload_snapshot(&world, world.paths("/changes/").len() as u64 + 4).await;
    let snapshots = world.timeline().snapshots().await.expect("the listing succeeds");
    let position = snapshots[snapshots.len() - 1].position();
    world.run(4, true).await;
    let (revision, time_ms) = (world.revision(), world.now_ms());
    assert!(revision > position.revision);
    world.assert_recovers(30).await;
    let target = world.timeline().resolve(Until::Revision(position.revision + 1)).await;
    let target = target.expect("the revision is archived");
    assert!(world.restore(target.pinned()).await.is_ok());
    assert_eq!(world.restore(Until::Time(time_ms)).await, Ok(revision));
    let entries = Tail::after(world.timeline(), position).next().await;
    assert!(entries.is_ok_and(|entries| !entries.is_empty()));
}

#[tokio::test]
async fn cost_of_routine_work_does_not_grow_with_the_age_of_the_archive() {
    for retention in [None, Some(Duration::from_mins(2))] {
        let mut world = started(|settings| {
            settings.snapshot_interval = Duration::from_secs(10);
            settings.retention = retention;
        })
        .await;
        let mut costs = Vec::new();
        for seconds in [600, 6_000] {
            world.run(seconds, true).await;
            world.storage.state().cost = 0;
            world.cluster.state().leader = Some(1);
            world.run(10, true).await;
            let election = std::mem::take(&mut world.storage.state().cost);
            world.cluster.state().leader = Some(0);
            world.run(300, true).await;
            let audits = std::mem::take(&mut world.storage.state().cost);
            world.restart_all();
            world.run(10, true).await;
            costs.push([election, audits, world.storage.state().cost]);
        }
        // A restart takes a binary search. The archive has gained 10 times as many snapshots.
        let is_level = costs[0]
            .iter()
            .zip(costs[1])
            .all(|(young, old)| old < young + young / 4);
        assert!(is_level, "{retention:?}: {costs:?}");
        world.assert_recovers(10).await;
    }
}
