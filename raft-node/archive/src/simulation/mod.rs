//! A deterministic simulation of three archivers on one storage. `seeds` draws random faults, and `scenarios` has one
//! test per invariant. Both model the cluster, whereas `real_store` archives and restores a real store.

mod cluster;
mod real_store;
mod scenarios;
mod seeds;
mod storage;

use std::{
    collections::BTreeSet,
    sync::{Arc, Mutex},
    time::Duration,
};

use futures_util::future::join_all;

use self::{
    cluster::{Cluster, MEMBERS, Process},
    storage::Storage,
};
use crate::{
    Archive, Archiver, Error, Health, Identities, Settings, Snapshot, Source, Target, Timeline, Until, time_search,
};

const CLUSTER_ID: u64 = 0xab;
const START_MS: u64 = 1_800_000_000_000;
const DAY_MS: i64 = 86_400_000;
const SNAPSHOT_INTERVAL: Duration = Duration::from_mins(2);
/// Number of scheduler turns that background jobs get per simulated second.
const JOB_TURNS: usize = 8;

/// The `SplitMix64` generator.
#[derive(Debug, Default)]
struct Random(u64);

impl Random {
    fn below(&mut self, bound: u64) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.0 ^ (self.0 >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        (mixed ^ (mixed >> 31)) % bound
    }
}

struct Running {
    archiver: Archiver<Process>,
    process: Arc<Process>,
    next_step_ms: u64,
}

struct World {
    cluster: Cluster,
    storage: Storage,
    settings: Settings,
    identities: Identities,
    /// `None` for a member that is down or lacks `--backup-to`.
    running: [Option<Running>; MEMBERS],
    storage_offset_ms: i64,
    random: Random,
}

impl World {
    fn new(seed: u64, configure: impl FnOnce(&mut Settings)) -> Self {
        let mut settings = Settings {
            cluster_id: CLUSTER_ID,
            retention: None,
            recipients: None,
            object_bytes: 400,
            snapshot_bytes_min: 1 << 20,
            snapshot_interval: SNAPSHOT_INTERVAL,
        };
        configure(&mut settings);
        let storage = Storage::default();
        storage.state().random = Random(!seed);
        let mut world = Self {
            cluster: Cluster(Arc::new(Mutex::new(cluster::State::new(START_MS, seed)))),
            storage,
            settings,
            identities: Identities::default(),
            running: Default::default(),
            storage_offset_ms: 0,
            random: Random(seed),
        };
        world.restart_all();
        world
    }

    fn now_ms(&self) -> u64 {
        self.cluster.state().now_ms
    }

    fn process(&self, member: usize) -> Process {
        Process {
            cluster: self.cluster.clone(),
            member,
            started_ms: self.now_ms(),
        }
    }

    fn restart(&mut self, member: usize) {
        let process = Arc::new(self.process(member));
        let archive = self.storage.archive();
        self.running[member] = Some(Running {
            archiver: Archiver::new(archive, Arc::clone(&process), self.settings.clone()),
            process,
            next_step_ms: 0,
        });
    }

    fn restart_all(&mut self) {
        (0..MEMBERS).for_each(|member| self.restart(member));
    }

    /// Runs for 1 s, with a write in the middle of it if `is_writing`.
    async fn tick(&mut self, is_writing: bool) {
        self.cluster.state().now_ms += 500;
        if is_writing {
            let (revisions, nonce) = (self.random.below(4) as i64, self.random.below(1 << 30));
            self.cluster.state().write(revisions, nonce);
        }
        self.cluster.state().now_ms += 500;
        let now_ms = self.now_ms();
        self.storage.state().now_ms = now_ms.saturating_add_signed(self.storage_offset_ms);
        let steps = self.running.iter_mut().flatten().map(|running| async move {
            for _ in 0..1_000 {
                if running.next_step_ms > now_ms {
                    return;
                }
                running.next_step_ms = now_ms + running.archiver.step().await.as_millis() as u64;
            }
            panic!("an archiver steps without pause");
        });
        join_all(steps).await;
        for _ in 0..JOB_TURNS {
            tokio::task::yield_now().await;
        }
    }

    async fn run(&mut self, seconds: u64, is_writing: bool) {
        for _ in 0..seconds {
            self.tick(is_writing).await;
        }
    }

    fn health(&self, member: usize) -> Option<Health> {
        Some(self.running[member].as_ref()?.archiver.health())
    }

    fn age_seconds(&self, member: usize) -> u64 {
        let running = self.running[member].as_ref().expect("the member runs");
        running.archiver.health().age_seconds(running.process.clock())
    }

    /// Returns a copy of the storage that has no faults and does not change.
    fn frozen(&self) -> Storage {
        let frozen = Storage::default();
        frozen.state().objects.clone_from(&self.storage.state().objects);
        frozen
    }

    fn timeline_in(&self, storage: &Storage, id: u64) -> Timeline {
        let archive = Archive::with_store(Arc::new(storage.clone()), "simulated");
        archive.timeline(id).with_identities(self.identities.clone())
    }

    fn timeline(&self) -> Timeline {
        self.timeline_in(&self.frozen(), CLUSTER_ID)
    }

    /// Restores as `dipperctl` does, and checks the result against the model. Returns the revision.
    async fn restore_from(&self, timeline: &Timeline, until: Until) -> Result<i64, Error> {
        let target = timeline.resolve(until).await?;
        let state = self.replay(timeline, &target).await?;
        let model = self.cluster.state();
        let is_exact = match until {
            Until::Time(time_ms) => model.at_time(time_ms).state == state,
            Until::Revision(revision) if revision != target.revision => false,
            Until::Revision(_) | Until::Index(_) | Until::End => {
                // The target is within the first entry that reaches it. Unless it is a revision, it may also be after
                // later ones that changed only leases.
                let revision = |applied: &cluster::Applied| applied.position().revision;
                let mut later = model
                    .history
                    .iter()
                    .skip_while(|applied| revision(applied) < target.revision);
                later.next().is_some_and(|first| first.state == state)
                    || (!matches!(until, Until::Revision(_))
                        && later.any(|applied| revision(applied) == target.revision && applied.state == state))
            }
        };
        assert!(is_exact, "{until:?} restored a wrong state, {target:?}");
        Ok(target.revision)
    }

    /// Restores a revision, or else the log index that the refusal suggests.
    async fn restore_revision(&self, timeline: &Timeline, revision: i64) -> Result<i64, Error> {
        match self.restore_from(timeline, Until::Revision(revision)).await {
            Err(error) => self.restore_from(timeline, suggested_index(error)?).await,
            restored => restored,
        }
    }

    async fn restore(&self, until: Until) -> Result<i64, Error> {
        self.restore_from(&self.timeline(), until).await
    }

    /// Restores the listed revisions next to which a gap can hide: the ends of each span, and both sides of a snapshot.
    async fn assert_spans_restore(&self) {
        let timeline = self.timeline();
        let snapshots = timeline.snapshots().await.expect("the listing succeeds");
        for span in timeline.spans().await.expect("the listing succeeds") {
            let revisions = snapshots.iter().map(|snapshot| snapshot.position().revision);
            let mut revisions: BTreeSet<_> = revisions.flat_map(|revision| [revision - 1, revision + 1]).collect();
            revisions.extend([span.from_revision, span.to_revision]);
            for &revision in revisions.range(span.from_revision..=span.to_revision) {
                let restored = self.restore_revision(&timeline, revision).await;
                assert_eq!(restored, Ok(revision), "{span:?} was listed");
            }
        }
    }

    /// Like [`Self::assert_spans_restore`], for the listed times. All clocks must have been right.
    async fn assert_span_times_restore(&self) {
        let timeline = self.timeline();
        let snapshots = timeline.snapshots().await.expect("the listing succeeds");
        for span in timeline.spans().await.expect("the listing succeeds") {
            let times = snapshots.iter().map(Snapshot::time_ms);
            let mut times: BTreeSet<_> = times.flat_map(|time_ms| time_ms - 1..=time_ms + 1).collect();
            times.extend([span.from_ms, span.to_ms]);
            times.retain(|time_ms| !snapshots.iter().any(|snapshot| is_in_slow_upload(snapshot, *time_ms)));
            for &time_ms in times.range(span.from_ms..=span.to_ms) {
                let restored = self.restore_from(&timeline, Until::Time(time_ms)).await;
                assert!(restored.is_ok(), "{span:?} was listed, time {time_ms}: {restored:?}");
            }
        }
    }

    async fn replay(&self, timeline: &Timeline, target: &Target) -> Result<u64, Error> {
        let mut failure = Error::Missing("no snapshot".to_owned());
        for (base, target) in timeline.routes(target).await? {
            let mut file = Vec::new();
            let downloaded = timeline.download(&base, &mut file, |_| {}).await;
            let file = downloaded.and_then(|()| {
                if base.is_encrypted() {
                    self.identities.decrypt(&file)
                } else {
                    Ok(file.into())
                }
            });
            let mut state = match file {
                Ok(file) => u64::from_be_bytes(file[..8].try_into().expect("8 bytes")),
                Err(error) => {
                    failure = error;
                    continue;
                }
            };
            let mut changes = timeline.changes(&base, target);
            while let Some(entries) = changes.next().await? {
                state = entries.iter().fold(state, cluster::apply);
            }
            return Ok(state);
        }
        Err(failure)
    }

    /// Returns the paths of the objects whose path contains `part`, in order.
    fn paths(&self, part: &str) -> Vec<object_store::path::Path> {
        let objects = &self.storage.state().objects;
        objects
            .keys()
            .filter(|path| path.as_ref().contains(part))
            .cloned()
            .collect()
    }

    fn truncate(&self, path: &object_store::path::Path) {
        let objects = &mut self.storage.state().objects;
        objects.get_mut(path).expect("the object exists").0.truncate(10);
    }
}

/// Returns the log index that `error` suggests instead of a revision, or else the error.
fn suggested_index(error: Error) -> Result<Until, Error> {
    let text = error.to_string();
    let rest = text.split_once("use --log-index ").map(|(_, rest)| rest);
    let index = rest.and_then(|rest| rest.split(' ').next()?.parse().ok());
    index.map(Until::Index).ok_or(error)
}

/// Returns whether `time_ms` is within an upload that took so long that it looks like a clock that is behind.
fn is_in_slow_upload(snapshot: &Snapshot, time_ms: u64) -> bool {
    let is_slow = snapshot.time_ms() + time_search::SKEW_MAX_MS < snapshot.stored_ms;
    is_slow && (snapshot.time_ms()..=snapshot.stored_ms).contains(&time_ms)
}
