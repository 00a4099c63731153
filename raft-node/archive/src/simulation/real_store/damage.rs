//! The property that `verify`, `list`, the health check and the restore agree, whatever is deleted or damaged.
//!
//! A catalogue of the intact archive is the reference: a position can be restored if an intact snapshot and intact
//! objects cover the log up to it.

use std::{collections::BTreeMap, env::temp_dir, time::Duration};

use kv::MemoryEngine;
use object_store::path::Path;
use proto::{
    etcdserverpb::CompactionRequest,
    node::{Place, command::Op},
};

use super::cluster::{Cluster, restore_dump, settings};
use crate::{
    Error, Identities, Scope, Settings, Snapshot, Timeline, Until, Verification, names,
    simulation::{Random, START_MS, storage::Storage, suggested_index},
};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Harm {
    Deleted,
    Truncated,
    Flipped,
}

type Damage = BTreeMap<Path, Harm>;

struct Object {
    path: Path,
    number: u64,
    from: u64,
    to: u64,
}

/// A stopped cluster, and what its timeline held before the damage.
struct Archived {
    cluster: Cluster,
    timeline: Timeline,
    snapshots: Vec<Snapshot>,
    objects: Vec<Object>,
    /// The positions of the entries that can be restored and have not expired.
    positions: Vec<Place>,
}

pub async fn check(seed: u64) {
    let (mut random, storage) = (Random(seed), Storage::default());
    storage.state().thresholds_seed = (!super::DAMAGE_REGRESSIONS.contains(&seed)).then_some(!seed);
    let (mut settings, identities) = settings(&mut random);
    settings.retention = random.one_in(3).then_some(Duration::from_secs(20));
    let (mut all, mut now_ms) = (Vec::<Archived>::new(), START_MS);
    for _ in 0..=random.below(2) {
        let cluster = run_cluster(&mut random, &storage, &settings, now_ms).await;
        now_ms = cluster.now_ms();
        let timelines = storage.archive().timelines_of(settings.cluster_id).await.unwrap();
        assert_eq!(timelines.len(), all.len() + 1);
        all.push(Archived::read(cluster, timelines[0].clone().with_identities(identities.clone())).await);
    }
    let victim = random.below(all.len() as u64) as usize;
    all[victim].check_intact().await;
    let damage = all[victim].damage(&mut random, &storage);
    eprintln!("seed {seed}: {damage:?}");
    let archived = &mut all[victim];
    for _ in 0..3 {
        archived.check_position(&mut random, &damage).await;
    }
    let newest_revision = archived.check_newest(&damage).await;
    archived.check_verify(&damage, newest_revision).await;
    archived.check_health(&damage, newest_revision).await;

    // `--auto-restore` refuses rather than take an older timeline, or found an empty cluster.
    let newest = all.last().unwrap();
    if let Ok(latest) = storage.archive().latest_timeline().await {
        let mut paths = newest.objects.iter().map(|object| &object.path);
        let is_gone = paths.all(|path| damage.get(path) == Some(&Harm::Deleted));
        assert!(is_gone || latest.map(|latest| latest.id()) == Some(newest.timeline.id()));
    }
}

/// Runs a cluster whose archive may get a gap, and whose retention may be interrupted.
async fn run_cluster(random: &mut Random, storage: &Storage, settings: &Settings, now_ms: u64) -> Cluster {
    let mut cluster = Cluster::start(Random(random.below(u64::MAX)), storage, settings, now_ms).await;
    cluster.run(10 + random.below(40)).await;
    if random.one_in(3) {
        (0..10).for_each(|_| cluster.write());
        {
            let mut state = cluster.member.state();
            let revision = state.store.view().revision();
            state.hold.set_bytes_max(0);
            let physical = false;
            state.apply(vec![Op::Compact(CompactionRequest { revision, physical })]);
            state.hold.set_bytes_max(u64::MAX);
        }
        cluster.restart();
        cluster.run(5).await;
    }
    cluster.run(10 + random.below(30)).await;
    cluster.restart();
    cluster.run_until_restorable().await;
    cluster.stop().await;
    cluster
}

impl Archived {
    async fn read(cluster: Cluster, timeline: Timeline) -> Self {
        let (mut objects, mut positions) = (Vec::new(), Vec::new());
        let (expired_before, _) = timeline.expired_before().await.unwrap();
        for listed in timeline.list_from(0).await.unwrap() {
            let (object, number) = (timeline.read(listed.number).await.unwrap(), listed.number);
            objects.push(Object {
                path: names::change_object(timeline.id(), number),
                number,
                from: object.from().index,
                to: object.to().index,
            });
            if number >= expired_before {
                positions.extend(timeline.entries(object).unwrap().iter().filter_map(|entry| entry.place));
            }
        }
        let mut archived = Self {
            snapshots: timeline.snapshots().await.unwrap(),
            cluster,
            timeline,
            objects,
            positions: Vec::new(),
        };
        positions.retain(|position| archived.has_path(position.index, &Damage::new()));
        archived.positions = positions;
        archived
    }

    /// Returns the last log index that `snapshot` and the intact objects after it cover.
    fn reach(&self, snapshot: &Snapshot, damage: &Damage) -> u64 {
        let is_usable = |object: &&Object| object.number >= snapshot.name.number && !damage.contains_key(&object.path);
        let extend = |reach: u64, object: &Object| {
            if object.from <= reach {
                reach.max(object.to)
            } else {
                reach
            }
        };
        self.objects
            .iter()
            .filter(is_usable)
            .fold(snapshot.position().index, extend)
    }

    fn intact_snapshots(&self, damage: &Damage) -> Vec<&Snapshot> {
        let is_intact = |snapshot: &&Snapshot| !damage.contains_key(&snapshot.path);
        self.snapshots.iter().filter(is_intact).collect()
    }

    fn has_path(&self, index: u64, damage: &Damage) -> bool {
        let covers = |start: &&Snapshot| (start.position().index..=self.reach(start, damage)).contains(&index);
        self.intact_snapshots(damage).iter().any(covers)
    }

    async fn verify(&self, scope: Scope) -> Result<Verification, Error> {
        let engines = (&*temp_dir(), || Ok((MemoryEngine::default(), ())));
        self.timeline.verify(scope, engines, &|_| {}).await
    }

    /// Checks that a verification without the private key finds what the `full` one has found.
    async fn check_without_key(&self, full: &Result<Verification, Error>) {
        let timeline = self.timeline.clone().with_identities(Identities::default());
        let engines = (&*temp_dir(), || Ok((MemoryEngine::default(), ())));
        let partial = timeline.verify(Scope::All, engines, &|_| {}).await.unwrap();
        let Some(full) = full.as_ref().ok().filter(|full| full.problems.is_empty()) else {
            return assert!(!partial.problems.is_empty(), "{full:?}");
        };
        assert_eq!(partial.problems, full.problems);
        assert_eq!(partial.gaps, full.gaps);
        assert_eq!((partial.revision, partial.time_ms), (full.revision, full.time_ms));
        assert_eq!(partial.unchecked.len(), usize::from(full.encrypted_snapshots > 0));
    }

    /// `verify` passes, and finds the same gaps as `list`.
    async fn check_intact(&self) {
        let verified = self.verify(Scope::All).await.unwrap();
        assert_eq!(verified.problems, Vec::<String>::new());
        self.check_without_key(&Ok(verified.clone())).await;
        let spans = self.timeline.spans().await.unwrap();
        let gaps = spans
            .windows(2)
            .map(|pair| (pair[0].to_revision, pair[1].from_revision));
        let has_revisions = |(from, to): &(i64, i64)| from != to;
        // An interrupted cleanup leaves holes that only `verify` reads.
        if self.timeline.expired_before().await.unwrap() == (0, 0) {
            let listed: Vec<_> = gaps.filter(has_revisions).collect();
            let found: Vec<_> = verified.gaps.iter().copied().filter(has_revisions).collect();
            assert_eq!(listed, found);
        }
        let last = spans.last().unwrap();
        assert_eq!((last.to_revision, last.to_ms), (verified.revision, verified.time_ms));
    }

    fn damage(&self, random: &mut Random, storage: &Storage) -> Damage {
        let (mut damage, stored) = (Damage::new(), &mut storage.state().objects);
        let harms = [Harm::Deleted, Harm::Deleted, Harm::Truncated, Harm::Flipped];
        for _ in 0..=random.below(3) {
            let harm = *random.pick(&harms);
            match random.below(20) {
                0 => damage.extend(self.snapshots.iter().map(|each| (each.path.clone(), Harm::Deleted))),
                1 => damage.extend([(names::claim(self.timeline.id()), harm)]),
                2..8 => damage.extend([(random.pick(&self.snapshots).path.clone(), harm)]),
                _ => {
                    let run = self
                        .objects
                        .iter()
                        .skip(random.below(self.objects.len() as u64) as usize);
                    let run = run.take(*random.pick(&[1, 1, 1, 3]));
                    damage.extend(run.map(|object| (object.path.clone(), harm)));
                }
            }
        }
        for (path, harm) in &damage {
            let (bytes, stored_ms) = stored.remove(path).unwrap();
            let mut bytes = bytes.to_vec();
            // The start of a file has the encryption header.
            let within = *random.pick(&[bytes.len(), bytes.len().min(150)]);
            let offset = random.below(within as u64) as usize;
            match harm {
                Harm::Deleted => continue,
                Harm::Truncated => bytes.truncate(offset),
                Harm::Flipped => bytes[offset] ^= 1,
            }
            stored.insert(path.clone(), (bytes.into(), stored_ms));
        }
        damage
    }

    /// Restores a position by log index, revision and time. Each succeeds if a path exists, and is exact or refused.
    async fn check_position(&self, random: &mut Random, damage: &Damage) {
        if self.positions.len() < 2 {
            return;
        }
        let number = random.below(self.positions.len() as u64 - 1) as usize;
        let (Place { revision, index }, next) = (self.positions[number], self.positions[number + 1]);
        let moment = self.cluster.member.state().moments[index as usize].clone();
        let (has_path, intact) = (self.has_path(index, damage), self.intact_snapshots(damage));
        match restore_dump(&self.timeline, Until::Index(index)).await {
            Ok(found) => {
                assert_eq!(found, moment.dump, "index {index}");
                let spans = self.timeline.spans().await.unwrap();
                let mut listed = spans.iter().map(|span| span.from_revision..=span.to_revision);
                assert!(listed.any(|span| span.contains(&revision)), "{revision} in {spans:?}");
            }
            Err(error) => assert!(!has_path, "index {index}: {error}"),
        }

        let created = self.cluster.member.state().at_revision(revision)[0].index;
        let has_snapshot = intact.iter().any(|snapshot| snapshot.position().revision == revision);
        match restore_dump(&self.timeline, Until::Revision(revision)).await {
            Ok(found) => self.cluster.member.state().assert_revision(revision, &found),
            Err(error) => {
                // Only the changes show which entry has created a revision, so a snapshot of that entry is not enough.
                let leads_to_it =
                    |start: &&Snapshot| start.position().index < created && self.reach(start, damage) >= created;
                assert!(!intact.iter().any(leads_to_it), "revision {revision}: {error}");
                // A damaged snapshot is found only during the restore, whose error has other advice.
                let is_snapshot_damaged = intact.len() < self.snapshots.len();
                assert!(!has_snapshot || is_snapshot_damaged || suggested_index(error).is_ok());
            }
        }

        // Only a later change proves that nothing else happened before the time.
        let time_ms = moment.time_ms + 1;
        let proves = |start: &&Snapshot| start.stored_ms + 1_000 <= time_ms && self.reach(start, damage) >= next.index;
        match restore_dump(&self.timeline, Until::Time(time_ms)).await {
            Ok(found) => assert_eq!(found, moment.dump, "time {time_ms}"),
            Err(error) => assert!(!intact.iter().any(proves), "time {time_ms}: {error}"),
        }
    }

    /// Returns the first and the last log index of which the storage still shows a trace. Nothing can reveal that the
    /// archive once began earlier or ended later.
    fn visible(&self, damage: &Damage) -> (u64, u64) {
        let exists = |path: &Path| damage.get(path) != Some(&Harm::Deleted);
        let snapshots = self.snapshots.iter().filter(|snapshot| exists(&snapshot.path));
        let first_number = snapshots.clone().next().map_or(u64::MAX, |first| first.name.number);
        let objects = self.objects.iter().filter(|object| exists(&object.path));
        let starts = snapshots.map(|snapshot| snapshot.position().index);
        let earlier = objects.clone().filter(|object| object.number < first_number);
        let first = starts.clone().chain(earlier.map(|_| 0)).min();
        let last = starts.chain(objects.map(|object| object.to)).max();
        (first.unwrap_or(u64::MAX), last.unwrap_or(0))
    }

    /// Restores the newest state, which is never older than anything in the storage. Returns its revision.
    async fn check_newest(&self, damage: &Damage) -> Option<i64> {
        let (_, index) = self.visible(damage);
        match restore_dump(&self.timeline, Until::End).await {
            Ok(found) => {
                assert_eq!(found, *self.cluster.member.state().at_index(index), "newest");
                Some(found.revision)
            }
            Err(error) => {
                let is_end_intact = !damage.contains_key(&self.objects.last().unwrap().path);
                assert!(!is_end_intact || !self.has_path(index, damage), "newest: {error}");
                None
            }
        }
    }

    async fn check_verify(&self, damage: &Damage, newest_revision: Option<i64>) {
        let passed = |result: Result<Verification, Error>| result.ok().filter(|report| report.problems.is_empty());
        if let Some(latest) = passed(self.verify(Scope::Latest).await) {
            assert_eq!(Some(latest.revision), newest_revision, "--latest");
        }
        let claim = names::claim(self.timeline.id());
        let mut harms = damage.iter().filter(|(path, _)| **path != claim);
        let verified = self.verify(Scope::All).await;
        self.check_without_key(&verified).await;
        let Some(report) = passed(verified.clone()) else {
            return assert!(harms.next().is_some(), "{verified:?}");
        };
        assert!(harms.all(|(_, harm)| *harm == Harm::Deleted), "{report:?}");
        assert_eq!(Some(report.revision), newest_revision);
        let (first, last) = self.visible(damage);
        let is_lost = |index: &u64| (first..=last).contains(index) && !self.has_path(*index, damage);
        // Objects that were lost at the end, before a snapshot that nothing continues, look like a gap.
        let last_object = self.objects.iter().rfind(|object| !damage.contains_key(&object.path));
        let indexes = self.positions.iter().map(|position| position.index);
        let lost = indexes
            .filter(|index| last_object.is_some_and(|last| *index <= last.to))
            .find(is_lost);
        assert_eq!(lost, None, "{report:?}");
    }

    /// Doctor's source. It compares sizes, so it misses flipped bits.
    async fn check_health(&mut self, damage: &Damage, newest_revision: Option<i64>) {
        self.cluster.archiver.step().await;
        let restorable = self.cluster.archiver.health().restorable;
        if let Some(point) = restorable.filter(|_| !damage.values().any(|harm| *harm == Harm::Flipped)) {
            let target = self.timeline.resolve_keys(point.revision).await.unwrap();
            let (engine, scratch) = (MemoryEngine::default(), temp_dir());
            let restored = self.timeline.rebuild(&target, engine, &scratch, &|_| {}).await;
            let restored = restored.map(|(_, position)| position);
            assert!(restored.is_ok(), "{point:?}: {restored:?}");
            assert!(newest_revision.is_none_or(|newest| newest >= point.revision));
        }
    }
}
