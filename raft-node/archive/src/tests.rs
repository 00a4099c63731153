//! An archive in a directory, as members write it who do not always know of each other.

use std::{
    fs::{self, File},
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use aws_lc_rs::digest::{SHA256, digest};
use bytes::Bytes;
use proto::node::{ArchivedEntry, Journal, Place};

use crate::{Archive, Error, Line, Tail, Until};

const CLUSTER: u64 = 0xab;
const HOUR: u64 = 3_600_000;

fn now_ms() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH);
    since.expect("it is later").as_millis() as u64
}

fn place(number: u64) -> Place {
    Place {
        revision: number as i64,
        index: number,
    }
}

/// An entry that made the revision of its number.
fn entry(number: u64, time_ms: u64) -> ArchivedEntry {
    ArchivedEntry {
        place: Some(place(number)),
        journal: Some(Journal {
            time_ms,
            first: number as i64,
            ..Journal::default()
        }),
        events: Vec::new(),
    }
}

struct Kept {
    archive: Archive,
    directory: tempfile::TempDir,
}

impl Kept {
    fn new() -> Self {
        let directory = tempfile::tempdir().expect("a directory");
        let archive = Archive::at(&directory.path().display().to_string()).expect("it can be used");
        Self { archive, directory }
    }

    async fn line(&self) -> Line {
        Line::find(&self.archive, CLUSTER).await.expect("it can be read")
    }

    async fn snapshot(&self, line: &Line, number: u64, time_ms: u64) {
        let body = Bytes::from(vec![7; 100_000]);
        let begun = self
            .archive
            .begin_snapshot(CLUSTER, (line.next(), place(number), time_ms), 100_032);
        let mut upload = begun.await.expect("there is room");
        upload.write(body.clone()).await.expect("there is room");
        let sum = Bytes::copy_from_slice(digest(&SHA256, &body).as_ref());
        upload.write(sum).await.expect("there is room");
        upload.finish().await.expect("it is what was written");
    }

    /// Sets the times at which the storage says that the snapshots were written, oldest snapshot first.
    fn set_storage_times(&self, times_ms: &[u64]) {
        let directory = self.directory.path().join(format!("{CLUSTER:016x}/snapshots"));
        let entries = fs::read_dir(directory).expect("it can be listed");
        let mut paths: Vec<_> = entries.map(|entry| entry.expect("it can be listed").path()).collect();
        paths.sort();
        assert_eq!(paths.len(), times_ms.len());
        for (path, ms) in paths.iter().zip(times_ms) {
            let file = File::open(path).expect("it can be opened");
            let time = UNIX_EPOCH + Duration::from_millis(*ms);
            file.set_modified(time).expect("it is ours");
        }
    }

    /// The numbers of the entries behind the snapshot from which a state is made.
    async fn wanted(&self, until: Until) -> Result<Vec<u64>, Error> {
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
async fn a_paused_writer_that_wakes_does_not_fork_the_line() {
    let kept = Kept::new();
    let mut first = kept.line().await;
    assert_eq!(first.place(), None);
    first.begin_anew(place(10));
    first.append(vec![entry(11, 1), entry(12, 2)]).await.expect("the first");
    let (mut paused, mut second) = (kept.line().await, kept.line().await);
    second.append(vec![entry(13, 3)]).await.expect("it leads now");
    assert_eq!(
        paused.append(vec![entry(13, 3), entry(14, 4)]).await,
        Err(Error::Overtaken)
    );
    // The same once more is only an answer that got lost.
    assert!(paused.append(vec![entry(13, 3)]).await.is_ok());
    assert_eq!(kept.line().await.place(), Some(place(13)));
    assert_eq!(kept.line().await.last(), Some(&entry(13, 3)));
}

#[tokio::test]
async fn a_state_is_made_from_what_was_there_at_that_time() {
    let kept = Kept::new();
    let mut line = kept.line().await;
    let begin = now_ms();
    line.begin_anew(place(1));
    line.append(vec![entry(2, begin + 2)]).await.expect("there is room");
    // Begun before entry 3, and whole when 4 was written.
    let then = kept.line().await;
    line.append(vec![entry(3, begin + 3)]).await.expect("there is room");
    line.append(vec![entry(4, begin + 4)]).await.expect("there is room");
    kept.snapshot(&then, 3, begin + 3).await;
    // The clock of the next leader is an hour ahead, and then put right.
    line.append(vec![entry(5, begin + HOUR), entry(6, begin + HOUR + 1)])
        .await
        .expect("there is room");
    line.append(vec![entry(7, begin + 7), entry(8, begin + 8)])
        .await
        .expect("there is room");
    for (until, expected) in [
        (Until::End, vec![4, 5, 6, 7, 8]),
        (Until::Time(begin + 3), vec![]),
        (Until::Time(begin + 4), vec![4]),
        (Until::Time(begin + 7), vec![4, 5, 6, 7]),
        (Until::Time(begin + 2 * HOUR), vec![4, 5, 6, 7, 8]),
        (Until::Revision(6), vec![4, 5, 6]),
    ] {
        assert_eq!(kept.wanted(until).await, Ok(expected), "{until:?}");
    }
    let too_early = kept.wanted(Until::Time(begin + 2)).await;
    assert!(matches!(too_early, Err(Error::Missing(_))), "{too_early:?}");
    let too_late = kept.wanted(Until::Revision(9)).await;
    assert!(matches!(too_late, Err(Error::Missing(_))), "{too_late:?}");
}

#[tokio::test]
async fn a_gap_is_named_and_what_is_old_goes() {
    let kept = Kept::new();
    let begin = now_ms() - 10 * HOUR;
    let mut line = kept.line().await;
    line.begin_anew(place(1));
    kept.snapshot(&line, 1, begin).await;
    line.append(vec![entry(2, begin + HOUR)]).await.expect("there is room");
    line.begin_anew(place(50));
    line.append(vec![entry(51, begin + 3 * HOUR)])
        .await
        .expect("there is room");
    let lost = kept.wanted(Until::Time(begin + 4 * HOUR)).await;
    assert!(
        matches!(&lost, Err(Error::Missing(text)) if text.contains("gap behind revision 2")),
        "{lost:?}"
    );
    kept.snapshot(&line, 51, begin + 4 * HOUR).await;
    line.append(vec![entry(52, begin + 5 * HOUR)])
        .await
        .expect("there is room");
    let spans = kept.archive.spans(CLUSTER).await.expect("it can be read");
    let shown: Vec<_> = spans
        .iter()
        .map(|span| (span.from_revision, span.to_revision))
        .collect();
    assert_eq!(shown, [(1, 2), (51, 52)]);
    assert_eq!(kept.archive.clusters().await, Ok(vec![CLUSTER]));

    kept.snapshot(&line, 52, now_ms()).await;
    kept.set_storage_times(&[begin, begin + 4 * HOUR, now_ms()]);
    let age = |hours: u64| Duration::from_millis(hours * HOUR);
    kept.archive
        .forget(CLUSTER, now_ms(), age(7))
        .await
        .expect("it can be removed");
    assert_eq!(
        kept.wanted(Until::Time(begin + HOUR)).await,
        Ok(vec![2]),
        "it is wanted still"
    );
    kept.archive
        .forget(CLUSTER, now_ms(), age(5))
        .await
        .expect("it can be removed");
    assert!(kept.wanted(Until::Time(begin + HOUR)).await.is_err());
    assert_eq!(kept.wanted(Until::Time(begin + 5 * HOUR)).await, Ok(vec![52]));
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
        let kept = Kept::new();
        let mut line = kept.line().await;
        line.begin_anew(place(0));
        for (number, time_ms) in (1..).zip(by_members) {
            line.append(vec![entry(number, time_ms)]).await.expect("there is room");
            kept.snapshot(&line, number, time_ms).await;
        }
        kept.set_storage_times(&by_storage);
        let forgotten = kept.archive.forget(CLUSTER, by_members[4], Duration::from_hours(10));
        forgotten.await.expect("it can be removed");
        let left = kept.archive.snapshots(CLUSTER).await.expect("it can be read");
        let left: Vec<_> = left.iter().map(|snapshot| snapshot.place().index).collect();
        assert_eq!(left, [2, 3, 4, 5], "{case}");
    }
}

#[tokio::test]
async fn damage_is_found() {
    let kept = Kept::new();
    let mut line = kept.line().await;
    line.begin_anew(place(1));
    kept.snapshot(&line, 1, 5).await;
    line.append(vec![entry(2, 6)]).await.expect("there is room");
    let damage = |path: std::path::PathBuf| {
        let mut bytes = std::fs::read(&path).expect("it is there");
        bytes[10] ^= 1;
        std::fs::write(&path, bytes).expect("there is room");
    };
    let directory = kept.directory.path().join(format!("{CLUSTER:016x}"));
    damage(directory.join("changes/00000000000000000001"));
    assert!(matches!(kept.wanted(Until::End).await, Err(Error::Damaged(_))));
    let snapshot = std::fs::read_dir(directory.join("snapshots"))
        .expect("it is there")
        .next();
    damage(snapshot.expect("there is one").expect("it can be read").path());
    let found = kept.archive.snapshots(CLUSTER).await.expect("it can be read").remove(0);
    let copied = kept.archive.download(&found, &mut std::io::sink(), |_| {}).await;
    assert!(matches!(copied, Err(Error::Damaged(_))), "{copied:?}");
}

#[tokio::test]
async fn a_tail_goes_on_from_any_place_and_stops_at_a_gap() {
    let kept = Kept::new();
    let mut line = kept.line().await;
    line.begin_anew(place(1));
    for first in [2, 4, 6, 8] {
        line.append(vec![entry(first, 1), entry(first + 1, 1)])
            .await
            .expect("there is room");
    }
    let read = async |tail: &mut Tail| {
        let mut found = Vec::new();
        for _ in 0..200 {
            found.extend(tail.next().await?.iter().filter_map(|entry| Some(entry.place?.index)));
        }
        Ok::<_, Error>(found)
    };
    let behind = |place| Tail::behind(kept.archive.clone(), CLUSTER, place);
    for from in 1..=9 {
        assert_eq!(read(&mut behind(place(from))).await, Ok((from + 1..=9).collect()));
    }
    let foreign = Place { revision: 70, index: 4 };
    assert!(matches!(read(&mut behind(foreign)).await, Err(Error::Missing(_))));

    let mut tail = behind(place(9));
    assert_eq!(read(&mut tail).await, Ok(vec![]));
    line.append(vec![entry(10, 1)]).await.expect("there is room");
    assert_eq!(read(&mut tail).await, Ok(vec![10]));
    line.begin_anew(place(50));
    line.append(vec![entry(51, 1)]).await.expect("there is room");
    assert!(matches!(read(&mut tail).await, Err(Error::Missing(_))));
}
