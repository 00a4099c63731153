//! Tests reading and continuing a directory in the first archive format. `simulation` tests the archiver.

use std::{
    fs::{self, File},
    os::unix::fs::symlink,
    path::PathBuf,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use aws_lc_rs::digest::{SHA256, digest};
use bytes::Bytes;
use proto::node::{ArchivedEntry, Journal, Piece, Place};

use crate::{Archive, Error, Tail, Timeline, Until, change_object, head::Head};

const CLUSTER: u64 = 0xab;
const HOUR: u64 = 3_600_000;
const BEGIN: u64 = 1_700_000_000_000;

fn position(number: u64) -> Place {
    Place {
        revision: number as i64,
        index: number,
    }
}

/// Returns an entry whose index and revision are both `number`.
fn entry(number: u64, time_ms: u64) -> ArchivedEntry {
    ArchivedEntry {
        place: Some(position(number)),
        journal: Some(Journal {
            time_ms,
            first: number as i64,
            ..Journal::default()
        }),
        events: Vec::new(),
    }
}

/// Writes a timeline in the first archive format, which has no claim, heartbeats or archiver state.
struct Fixture {
    timeline: Timeline,
    directory: tempfile::TempDir,
    /// The next object, without entries.
    next: Piece,
}

impl Fixture {
    fn new(start: u64) -> Self {
        let directory = tempfile::tempdir().expect("a directory");
        let archive = Archive::open(&directory.path().display().to_string()).expect("the archive opens");
        Self {
            timeline: archive.timeline(CLUSTER),
            directory,
            next: Piece {
                number: 1,
                from: Some(position(start)),
                ..Piece::default()
            },
        }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(format!("{CLUSTER:016x}/{name}"))
    }

    /// Writes a file whose modification time is `stored_ms`.
    fn store(&self, name: &str, bytes: &[u8], stored_ms: u64) {
        let path = self.path(name);
        fs::create_dir_all(path.parent().expect("a parent")).expect("the directory is writable");
        fs::write(&path, bytes).expect("the write succeeds");
        let file = File::open(path).expect("the file opens");
        let time = UNIX_EPOCH + Duration::from_millis(stored_ms);
        file.set_modified(time).expect("the test owns the file");
    }

    fn append(&mut self, entries: Vec<ArchivedEntry>, stored_ms: u64) {
        let to = entries.last().and_then(|entry| entry.place);
        let (bytes, checksum) = change_object::encode(&Piece {
            entries,
            ..self.next.clone()
        });
        self.store(&format!("changes/{:020}", self.next.number), &bytes, stored_ms);
        (self.next.number, self.next.before, self.next.from) = (self.next.number + 1, checksum, to);
    }

    fn skip_to(&mut self, number: u64) {
        (self.next.number, self.next.before, self.next.from) =
            (self.next.number + 1, Bytes::new(), Some(position(number)));
    }

    /// Writes a snapshot at the position `number`, which the objects from `first_object` on continue.
    fn snapshot(&self, first_object: u64, number: u64, time_ms: u64) -> String {
        let name = format!("snapshots/{first_object:020}-{number}-{number}-{time_ms}-00000000.db");
        let body = vec![7; 100_000];
        self.store(&name, &[&body, digest(&SHA256, &body).as_ref()].concat(), time_ms);
        name
    }

    /// Returns the indexes of the entries that a restore to `until` replays after its snapshot.
    async fn replayed(&self, until: Until) -> Result<Vec<u64>, Error> {
        let target = self.timeline.resolve(until).await?;
        let (base, target) = self.timeline.routes(&target).await?.remove(0);
        let (mut changes, mut found) = (self.timeline.changes(&base, target), Vec::new());
        while let Some(entries) = changes.next().await? {
            found.extend(entries.iter().filter_map(|entry| Some(entry.place?.index)));
        }
        Ok(found)
    }
}

#[tokio::test]
async fn stale_writer_cannot_fork_the_archive() {
    let mut fixture = Fixture::new(10);
    fixture.snapshot(1, 10, BEGIN);
    fixture.append(vec![entry(11, 1), entry(12, 2)], BEGIN);
    let timeline = &fixture.timeline;
    let read = async || Head::read(timeline, None).await.expect("the read succeeds");
    let (mut paused, mut second) = (read().await, read().await);
    assert_eq!(second.append(timeline, vec![entry(13, 3)], None, |_| {}).await, Ok(()));
    let late = paused.append(timeline, vec![entry(13, 3), entry(14, 4)], None, |_| {});
    assert_eq!(late.await, Err(Error::Conflict));
    assert_eq!(paused.refresh(timeline).await, Ok(true));
    assert_eq!(paused.append(timeline, vec![entry(14, 4)], None, |_| {}).await, Ok(()));
    assert_eq!((read().await.to(), read().await.defect), (position(14), None));
    assert_eq!(fixture.replayed(Until::End).await, Ok(vec![11, 12, 13, 14]));
}

#[tokio::test]
async fn restore_selects_entries_up_to_the_target() {
    let mut fixture = Fixture::new(1);
    for number in 2..=4 {
        fixture.append(vec![entry(number, BEGIN + number)], BEGIN + number);
    }
    // The snapshot starts before entry 3 is archived and completes after entry 4.
    fixture.snapshot(2, 3, BEGIN + 3);
    // The next leader's clock is 1 hour ahead, and is then corrected.
    fixture.append(vec![entry(5, BEGIN + HOUR), entry(6, BEGIN + HOUR + 1)], BEGIN + 6);
    fixture.append(vec![entry(7, BEGIN + 7), entry(8, BEGIN + 8)], BEGIN + 8);
    for (until, expected) in [
        (Until::End, vec![4, 5, 6, 7, 8]),
        (Until::Time(BEGIN + 3), vec![]),
        (Until::Time(BEGIN + 7), vec![4, 5, 6, 7]),
        (Until::Time(BEGIN + 8), vec![4, 5, 6, 7, 8]),
        (Until::Revision(6), vec![4, 5, 6]),
    ] {
        assert_eq!(fixture.replayed(until).await, Ok(expected), "{until:?}");
    }
    for (until, reason) in [
        (Until::Time(BEGIN + 2), "starts after"),
        (Until::Time(BEGIN + 5), "clock"),
        (Until::Time(BEGIN + 2 * HOUR), "ends before"),
        (Until::Revision(2), "starts after"),
        (Until::Revision(9), "ends at revision 8"),
    ] {
        let refused = fixture.replayed(until).await;
        assert!(
            matches!(&refused, Err(Error::Missing(text)) if text.contains(reason)),
            "{until:?}: {refused:?}"
        );
    }
}

#[tokio::test]
async fn restore_by_time_works_on_an_archive_copy_whose_mtimes_changed() {
    let mut fixture = Fixture::new(1);
    let name = fixture.snapshot(1, 1, BEGIN);
    fixture.store(
        &name,
        &fs::read(fixture.path(&name)).expect("it exists"),
        BEGIN + 99 * HOUR,
    );
    for number in 2..=5 {
        fixture.append(vec![entry(number, BEGIN + number * HOUR)], BEGIN + 99 * HOUR);
    }
    assert_eq!(
        fixture.replayed(Until::Time(BEGIN + 3 * HOUR + 1)).await,
        Ok(vec![2, 3])
    );
}

#[tokio::test]
async fn restore_by_time_from_a_copied_archive_can_select_history_written_after_a_cluster_wipe() {
    let mut fixture = Fixture::new(50);
    let old = fixture.snapshot(1, 50, BEGIN);
    fixture.append(vec![entry(51, BEGIN + HOUR)], BEGIN + 99 * HOUR);
    fixture.skip_to(1);
    let new = fixture.snapshot(3, 1, BEGIN + 2 * HOUR);
    fixture.append(
        vec![entry(2, BEGIN + 3 * HOUR), entry(3, BEGIN + 5 * HOUR)],
        BEGIN + 99 * HOUR,
    );
    for name in [old, new] {
        fixture.store(
            &name,
            &fs::read(fixture.path(&name)).expect("it exists"),
            BEGIN + 99 * HOUR,
        );
    }
    assert_eq!(fixture.replayed(Until::Time(BEGIN + 4 * HOUR)).await, Ok(vec![2]));
}

#[tokio::test]
async fn gaps_are_reported_and_expired_objects_are_deleted() {
    let mut fixture = Fixture::new(1);
    fixture.snapshot(1, 1, BEGIN);
    fixture.append(vec![entry(2, BEGIN + HOUR)], BEGIN + HOUR);
    fixture.skip_to(50);
    fixture.append(vec![entry(51, BEGIN + 3 * HOUR)], BEGIN + 3 * HOUR);
    for until in [Until::Time(BEGIN + 2 * HOUR), Until::Revision(20), Until::End] {
        let lost = fixture.replayed(until).await;
        assert!(
            matches!(&lost, Err(Error::Missing(text)) if text.contains("gap after revision 2")),
            "{lost:?}"
        );
    }
    for time_ms in [BEGIN + 3 * HOUR, BEGIN + 4 * HOUR] {
        assert!(
            fixture.replayed(Until::Time(time_ms)).await.is_err(),
            "no snapshot follows the gap yet"
        );
    }
    fixture.snapshot(3, 51, BEGIN + 4 * HOUR);
    fixture.append(vec![entry(52, BEGIN + 5 * HOUR)], BEGIN + 5 * HOUR);
    let timeline = &fixture.timeline;
    let spans = timeline.spans().await.expect("the read succeeds");
    let shown: Vec<_> = spans
        .iter()
        .map(|span| (span.from_revision, span.to_revision))
        .collect();
    assert_eq!(shown, [(1, 2), (51, 52)]);
    let mut entries = timeline.entries_from(0).await.expect("the read succeeds");
    let mut count = 0;
    while let Some(batch) = entries.next().await.expect("the read succeeds") {
        count += batch.len();
    }
    assert_eq!((count, entries.gaps()), (2, std::slice::from_ref(&(3..52))));

    let snapshots = timeline.snapshots().await.expect("the read succeeds");
    assert_eq!(timeline.delete_expired(0, snapshots[0].name).await, Ok(None));
    assert_eq!(
        fixture.replayed(Until::Time(BEGIN + HOUR)).await,
        Ok(vec![2]),
        "the base stays"
    );
    assert_eq!(
        timeline.delete_expired(0, snapshots[1].name).await,
        Ok(Some(snapshots[1].position().revision))
    );
    assert!(fixture.replayed(Until::Time(BEGIN + HOUR)).await.is_err());
    assert!(!fixture.path("changes/00000000000000000001").exists());
    assert_eq!(fixture.replayed(Until::Time(BEGIN + 5 * HOUR)).await, Ok(vec![52]));
}

#[tokio::test]
async fn corrupt_objects_are_detected() {
    let mut fixture = Fixture::new(1);
    let snapshot = fixture.snapshot(1, 1, 5);
    fixture.append(vec![entry(2, 6)], 6);
    let damage = |name: &str| {
        let mut bytes = fs::read(fixture.path(name)).expect("the path exists");
        bytes[10] ^= 1;
        fixture.store(name, &bytes, 6);
    };
    damage("changes/00000000000000000001");
    assert!(matches!(fixture.replayed(Until::End).await, Err(Error::Corrupt(_))));
    damage(&snapshot);
    let found = fixture.timeline.snapshots().await.expect("the read succeeds").remove(0);
    let copied = fixture.timeline.download(&found, &mut std::io::sink(), |_| {}).await;
    assert!(matches!(copied, Err(Error::Corrupt(_))), "{copied:?}");
}

#[tokio::test]
async fn archive_tailing_resumes_from_any_position_and_fails_at_a_gap() {
    let mut fixture = Fixture::new(1);
    for first in [2, 4, 6, 8] {
        fixture.append(vec![entry(first, 1), entry(first + 1, 1)], 1);
    }
    let read = async |tail: &mut Tail| {
        let mut found = Vec::new();
        for _ in 0..200 {
            found.extend(tail.next().await?.iter().filter_map(|entry| Some(entry.place?.index)));
        }
        Ok::<_, Error>(found)
    };
    let timeline = fixture.timeline.clone();
    let after = |position| Tail::after(timeline.clone(), position);
    for from in 1..=9 {
        assert_eq!(read(&mut after(position(from))).await, Ok((from + 1..=9).collect()));
    }
    let foreign = Place { revision: 70, index: 4 };
    assert!(matches!(read(&mut after(foreign)).await, Err(Error::Missing(_))));

    let mut tail = after(position(9));
    assert_eq!(read(&mut tail).await, Ok(vec![]));
    fixture.append(vec![entry(10, 1)], 1);
    assert_eq!(read(&mut tail).await, Ok(vec![10]));
    let mut emptied = after(position(9));
    assert_eq!(read(&mut emptied).await, Ok(vec![10]));
    fs::remove_dir_all(fixture.path("changes")).expect("the directory exists");
    assert!(matches!(read(&mut emptied).await, Err(Error::Missing(_))));
    fixture.skip_to(50);
    fixture.append(vec![entry(51, 1)], 1);
    assert!(matches!(read(&mut tail).await, Err(Error::Missing(_))));
}

/// Returns a timeline with the objects 1 to 300, written 2 s apart until now, and snapshots before objects 1 and 101.
fn long_timeline() -> Fixture {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).expect("the clock is set");
    let time_ms = |number: u64| now.as_millis() as u64 - (300 - number) * 2_000;
    let mut fixture = Fixture::new(1);
    for number in 1..=300 {
        fixture.append(vec![entry(number + 1, time_ms(number))], time_ms(number));
    }
    for number in [1, 101] {
        fixture.snapshot(number, number, time_ms(number - 1));
    }
    fixture
}

impl Fixture {
    fn remove(&self, numbers: std::ops::Range<u64>) {
        for number in numbers {
            fs::remove_file(self.path(&format!("changes/{number:020}"))).expect("the object exists");
        }
    }

    /// Dates the directory of the changes `delay` after the object `number`.
    fn date_changes(&self, number: u64, delay: Duration) {
        let object = fs::metadata(self.path(&format!("changes/{number:020}"))).expect("the object exists");
        let time = object.modified().expect("a modification time") + delay;
        let directory = File::open(self.path("changes")).expect("the directory opens");
        directory.set_modified(time).expect("the test owns the directory");
    }
}

#[tokio::test]
async fn routine_work_does_not_read_the_directory_of_the_changes() {
    let fixture = long_timeline();
    // A listing fails on a symlink loop.
    symlink("loop", fixture.path("changes/loop")).expect("the directory is writable");
    fixture.date_changes(300, Duration::from_secs(10));
    let timeline = &fixture.timeline;
    assert!(timeline.list_from(300).await.is_err());

    let head = Head::read(timeline, None).await.expect("the read succeeds");
    assert_eq!((head.to(), &head.defect), (position(301), &None));
    assert_eq!(timeline.end_damage().await, Ok(None));
    assert_eq!(timeline.archive.highest_revision().await, Ok(301));
    let mut tail = Tail::after(timeline.clone(), position(301));
    for _ in 0..200 {
        assert_eq!(tail.next().await, Ok(Vec::new()));
    }
    let base = head.base().expect("the head has a base");
    assert_eq!(timeline.delete_expired(0, base).await, Ok(Some(101)));
    fixture.date_changes(300, Duration::from_secs(10));
    assert_eq!(Head::read(timeline, None).await.map(|head| head.next), Ok(301));
}

#[tokio::test]
async fn end_of_a_directory_is_found_behind_any_run_of_lost_objects() {
    for lost in [299..300, 290..300, 236..300, 235..300, 102..300, 1..300] {
        let fixture = long_timeline();
        fixture.remove(lost.clone());
        let head = Head::read(&fixture.timeline, None).await.expect("the read succeeds");
        assert_eq!((head.next, head.defect.is_some()), (301, true), "{lost:?}");
    }
}

#[tokio::test]
async fn restore_notices_lost_objects_whatever_the_modification_times_are() {
    let fixture = long_timeline();
    fixture.remove(150..300);
    fixture.date_changes(149, Duration::ZERO);
    assert!(matches!(fixture.replayed(Until::End).await, Err(Error::Missing(_))));
}
