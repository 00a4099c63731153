//! Tests an archive in a local directory, including writers that are unaware of each other.

use std::{
    fs::{self, File},
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use aws_lc_rs::digest::{SHA256, digest};
use bytes::Bytes;
use proto::node::{ArchivedEntry, Journal, Place};

use crate::{Archive, ChangeWriter, Error, Tail, Until};

const CLUSTER: u64 = 0xab;
const HOUR: u64 = 3_600_000;

fn now_ms() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH);
    since.expect("the clock is after 1970").as_millis() as u64
}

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

struct Fixture {
    archive: Archive,
    directory: tempfile::TempDir,
}

impl Fixture {
    fn new() -> Self {
        let directory = tempfile::tempdir().expect("a directory");
        let archive = Archive::open(&directory.path().display().to_string()).expect("the archive opens");
        Self { archive, directory }
    }

    async fn writer(&self) -> ChangeWriter {
        ChangeWriter::find(&self.archive, CLUSTER)
            .await
            .expect("the read succeeds")
    }

    async fn snapshot(&self, writer: &ChangeWriter, number: u64, time_ms: u64) {
        let body = Bytes::from(vec![7; 100_000]);
        let begun = self
            .archive
            .begin_snapshot(CLUSTER, (writer.next(), position(number), time_ms), 100_032);
        let mut upload = begun.await.expect("the write succeeds");
        upload.write(body.clone()).await.expect("the write succeeds");
        let checksum = Bytes::copy_from_slice(digest(&SHA256, &body).as_ref());
        upload.write(checksum).await.expect("the write succeeds");
        upload.finish().await.expect("the checksum matches");
    }

    /// Sets the times at which the storage says that the snapshots were written, oldest snapshot first.
    fn set_storage_times(&self, times_ms: &[u64]) {
        let directory = self.directory.path().join(format!("{CLUSTER:016x}/snapshots"));
        let entries = fs::read_dir(directory).expect("the listing succeeds");
        let mut paths: Vec<_> = entries
            .map(|entry| entry.expect("the listing succeeds").path())
            .collect();
        paths.sort();
        assert_eq!(paths.len(), times_ms.len());
        for (path, ms) in paths.iter().zip(times_ms) {
            let file = File::open(path).expect("the file opens");
            let time = UNIX_EPOCH + Duration::from_millis(*ms);
            file.set_modified(time).expect("the test owns the file");
        }
    }

    /// Returns the indexes of the entries that a restore to `until` replays after its snapshot.
    async fn replayed(&self, until: Until) -> Result<Vec<u64>, Error> {
        let snapshot = self.archive.snapshot_before(CLUSTER, until).await?;
        let mut changes = self.archive.changes(CLUSTER, &snapshot, until).await?;
        let mut found = Vec::new();
        while let Some(entries) = changes.next().await? {
            found.extend(entries.iter().filter_map(|entry| Some(entry.place?.index)));
        }
        Ok(found)
    }
}

#[tokio::test]
async fn stale_writer_cannot_fork_the_archive() {
    let fixture = Fixture::new();
    let mut first = fixture.writer().await;
    assert_eq!(first.position(), None);
    first.restart_after(position(10));
    first
        .append(vec![entry(11, 1), entry(12, 2)])
        .await
        .expect("the first append succeeds");
    let (mut paused, mut second) = (fixture.writer().await, fixture.writer().await);
    second.append(vec![entry(13, 3)]).await.expect("the new leader appends");
    assert_eq!(
        paused.append(vec![entry(13, 3), entry(14, 4)]).await,
        Err(Error::Conflict)
    );
    // Appending identical content again is treated as a retry after a lost response.
    assert!(paused.append(vec![entry(13, 3)]).await.is_ok());
    assert_eq!(fixture.writer().await.position(), Some(position(13)));
    assert_eq!(fixture.writer().await.last(), Some(&entry(13, 3)));
}

#[tokio::test]
async fn restore_selects_entries_up_to_the_target() {
    let fixture = Fixture::new();
    let mut writer = fixture.writer().await;
    let begin = now_ms();
    writer.restart_after(position(1));
    writer
        .append(vec![entry(2, begin + 2)])
        .await
        .expect("the write succeeds");
    // The snapshot starts before entry 3 is archived and completes after entry 4.
    let at_snapshot_start = fixture.writer().await;
    writer
        .append(vec![entry(3, begin + 3)])
        .await
        .expect("the write succeeds");
    writer
        .append(vec![entry(4, begin + 4)])
        .await
        .expect("the write succeeds");
    fixture.snapshot(&at_snapshot_start, 3, begin + 3).await;
    // The next leader's clock is 1 hour ahead, and is then corrected.
    writer
        .append(vec![entry(5, begin + HOUR), entry(6, begin + HOUR + 1)])
        .await
        .expect("the write succeeds");
    writer
        .append(vec![entry(7, begin + 7), entry(8, begin + 8)])
        .await
        .expect("the write succeeds");
    for (until, expected) in [
        (Until::End, vec![4, 5, 6, 7, 8]),
        (Until::Time(begin + 3), vec![]),
        (Until::Time(begin + 4), vec![4]),
        (Until::Time(begin + 7), vec![4, 5, 6, 7]),
        (Until::Time(begin + 2 * HOUR), vec![4, 5, 6, 7, 8]),
        (Until::Revision(6), vec![4, 5, 6]),
    ] {
        assert_eq!(fixture.replayed(until).await, Ok(expected), "{until:?}");
    }
    let too_early = fixture.replayed(Until::Time(begin + 2)).await;
    assert!(matches!(too_early, Err(Error::Missing(_))), "{too_early:?}");
    let too_late = fixture.replayed(Until::Revision(9)).await;
    assert!(matches!(too_late, Err(Error::Missing(_))), "{too_late:?}");
}

#[tokio::test]
async fn gaps_are_reported_and_expired_objects_are_deleted() {
    let fixture = Fixture::new();
    let begin = now_ms() - 10 * HOUR;
    let mut writer = fixture.writer().await;
    writer.restart_after(position(1));
    fixture.snapshot(&writer, 1, begin).await;
    writer
        .append(vec![entry(2, begin + HOUR)])
        .await
        .expect("the write succeeds");
    writer.restart_after(position(50));
    writer
        .append(vec![entry(51, begin + 3 * HOUR)])
        .await
        .expect("the write succeeds");
    let lost = fixture.replayed(Until::Time(begin + 4 * HOUR)).await;
    assert!(
        matches!(&lost, Err(Error::Missing(text)) if text.contains("gap after revision 2")),
        "{lost:?}"
    );
    fixture.snapshot(&writer, 51, begin + 4 * HOUR).await;
    writer
        .append(vec![entry(52, begin + 5 * HOUR)])
        .await
        .expect("the write succeeds");
    let spans = fixture.archive.spans(CLUSTER).await.expect("the read succeeds");
    let shown: Vec<_> = spans
        .iter()
        .map(|span| (span.from_revision, span.to_revision))
        .collect();
    assert_eq!(shown, [(1, 2), (51, 52)]);
    assert_eq!(fixture.archive.clusters().await, Ok(vec![CLUSTER]));

    fixture.snapshot(&writer, 52, now_ms()).await;
    fixture.set_storage_times(&[begin, begin + 4 * HOUR, now_ms()]);
    let age = |hours: u64| Duration::from_millis(hours * HOUR);
    fixture
        .archive
        .delete_expired(CLUSTER, now_ms(), age(7))
        .await
        .expect("the cleanup succeeds");
    assert_eq!(
        fixture.replayed(Until::Time(begin + HOUR)).await,
        Ok(vec![2]),
        "still within the retention period"
    );
    fixture
        .archive
        .delete_expired(CLUSTER, now_ms(), age(5))
        .await
        .expect("the cleanup succeeds");
    assert!(fixture.replayed(Until::Time(begin + HOUR)).await.is_err());
    assert_eq!(fixture.replayed(Until::Time(begin + 5 * HOUR)).await, Ok(vec![52]));
}

#[tokio::test]
async fn one_wrong_clock_does_not_shorten_the_retention() {
    const YEAR: u64 = 365 * 24 * HOUR;
    let now = now_ms();
    // With a retention of 10 hours only the first snapshot can go: the second is the base for the oldest state.
    let right = [30, 20, 5, 2, 0].map(|hours| now - hours * HOUR);
    let wrong = |index: usize, time_ms: u64| {
        let mut times = right;
        times[index] = time_ms;
        times
    };
    for (case, by_members, by_storage) in [
        ("all clocks are right", right, right),
        ("the leader is ahead", wrong(4, now + YEAR), right),
        ("an earlier leader was behind", wrong(3, now - YEAR), right),
        ("an earlier leader was ahead", wrong(0, now + YEAR), right),
        ("the storage is ahead", right, wrong(4, now + YEAR)),
        ("the storage was behind", right, wrong(3, now - YEAR)),
    ] {
        let fixture = Fixture::new();
        let mut writer = fixture.writer().await;
        writer.restart_after(position(0));
        for (number, time_ms) in (1..).zip(by_members) {
            writer
                .append(vec![entry(number, time_ms)])
                .await
                .expect("the write succeeds");
            fixture.snapshot(&writer, number, time_ms).await;
        }
        fixture.set_storage_times(&by_storage);
        let deleted = fixture
            .archive
            .delete_expired(CLUSTER, by_members[4], Duration::from_hours(10));
        deleted.await.expect("the cleanup succeeds");
        let left = fixture.archive.snapshots(CLUSTER).await.expect("the read succeeds");
        let left: Vec<_> = left.iter().map(|snapshot| snapshot.position().index).collect();
        assert_eq!(left, [2, 3, 4, 5], "{case}");
    }
}

#[tokio::test]
async fn corrupt_objects_are_detected() {
    let fixture = Fixture::new();
    let mut writer = fixture.writer().await;
    writer.restart_after(position(1));
    fixture.snapshot(&writer, 1, 5).await;
    writer.append(vec![entry(2, 6)]).await.expect("the write succeeds");
    let damage = |path: std::path::PathBuf| {
        let mut bytes = std::fs::read(&path).expect("the path exists");
        bytes[10] ^= 1;
        std::fs::write(&path, bytes).expect("the write succeeds");
    };
    let directory = fixture.directory.path().join(format!("{CLUSTER:016x}"));
    damage(directory.join("changes/00000000000000000001"));
    assert!(matches!(fixture.replayed(Until::End).await, Err(Error::Corrupt(_))));
    let snapshot = std::fs::read_dir(directory.join("snapshots"))
        .expect("the path exists")
        .next();
    damage(snapshot.expect("a snapshot exists").expect("the read succeeds").path());
    let found = fixture
        .archive
        .snapshots(CLUSTER)
        .await
        .expect("the read succeeds")
        .remove(0);
    let copied = fixture.archive.download(&found, &mut std::io::sink(), |_| {}).await;
    assert!(matches!(copied, Err(Error::Corrupt(_))), "{copied:?}");
}

#[tokio::test]
async fn tail_resumes_from_any_position_and_fails_at_a_gap() {
    let fixture = Fixture::new();
    let mut writer = fixture.writer().await;
    writer.restart_after(position(1));
    for first in [2, 4, 6, 8] {
        writer
            .append(vec![entry(first, 1), entry(first + 1, 1)])
            .await
            .expect("the write succeeds");
    }
    let read = async |tail: &mut Tail| {
        let mut found = Vec::new();
        for _ in 0..200 {
            found.extend(tail.next().await?.iter().filter_map(|entry| Some(entry.place?.index)));
        }
        Ok::<_, Error>(found)
    };
    let after = |position| Tail::after(fixture.archive.clone(), CLUSTER, position);
    for from in 1..=9 {
        assert_eq!(read(&mut after(position(from))).await, Ok((from + 1..=9).collect()));
    }
    let foreign = Place { revision: 70, index: 4 };
    assert!(matches!(read(&mut after(foreign)).await, Err(Error::Missing(_))));

    let mut tail = after(position(9));
    assert_eq!(read(&mut tail).await, Ok(vec![]));
    writer.append(vec![entry(10, 1)]).await.expect("the write succeeds");
    assert_eq!(read(&mut tail).await, Ok(vec![10]));
    writer.restart_after(position(50));
    writer.append(vec![entry(51, 1)]).await.expect("the write succeeds");
    assert!(matches!(read(&mut tail).await, Err(Error::Missing(_))));
}
