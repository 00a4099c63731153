//! `snapshot list` and `snapshot verify`, which inspect an archive.

use std::path::PathBuf;

use archive::{Error, Snapshot, Target, Until};
use clap::Args;
use kv::{RocksEngine, View};

use crate::{
    args::global::Global,
    failure::{Exit, Failure},
    output::{Format, json, print_line, print_note, timestamp},
    support::archive::{Location, Reader, Scratch, import, open, runtime, scratch_directory},
};

#[derive(Debug, Args)]
pub struct List {
    /// The archive's directory or bucket URL, as given to --backup-to
    #[arg(long)]
    from: String,
}

impl List {
    pub fn run(self, global: &Global) -> Result<(), Failure> {
        let output = global.output()?;
        let (archive, runtime) = (open(&self.from)?, runtime()?);
        let (mut rows, mut objects) = (Vec::new(), Vec::new());
        for timeline in runtime.block_on(archive.timelines())? {
            for span in runtime.block_on(timeline.spans())? {
                let (from, to) = (timestamp::format(span.from_ms), timestamp::format(span.to_ms));
                let id = format!("{:016x}", timeline.id());
                objects.push(
                    json::Object::new()
                        .raw("cluster", json::string(&id))
                        .raw("from", json::string(&from))
                        .raw("to", json::string(&to))
                        .raw("from_revision", span.from_revision)
                        .raw("to_revision", span.to_revision)
                        .raw("snapshots", span.snapshots)
                        .end(),
                );
                let revisions = format!("{} to {}", span.from_revision, span.to_revision);
                rows.push(vec![id, from, to, revisions, span.snapshots.to_string()]);
            }
        }
        if rows.is_empty() && output.format != Format::Json {
            return print_line("the archive has no restorable snapshot yet");
        }
        output.rows(
            &["cluster", "from", "to", "revisions", "snapshots"],
            &rows,
            &json::array(&objects),
        )
    }
}

#[derive(Debug, Args)]
pub struct Verify {
    #[command(flatten)]
    location: Location,
    /// Check only the newest snapshot and the changes after it
    #[arg(long)]
    latest: bool,
    /// Directory for temporary files, which need about 4 times the size of a snapshot [default: $TMPDIR or /tmp]
    #[arg(long)]
    scratch_dir: Option<PathBuf>,
}

/// The results of `snapshot verify`.
#[derive(Default)]
struct Report {
    snapshots: usize,
    /// The revisions on both sides of each gap.
    gaps: Vec<(i64, i64)>,
    problems: Vec<String>,
    /// The newest revision that was restored.
    revision: i64,
}

impl Verify {
    /// Imports each snapshot, replays the changes up to the next one, and compares the two states.
    pub fn run(self, global: &Global) -> Result<(), Failure> {
        let (format, reader) = (global.output()?.format, Reader::open(&self.location)?);
        let mut snapshots = reader.snapshots()?;
        if self.latest {
            snapshots.drain(..snapshots.len().saturating_sub(1));
        }
        let (mut report, mut base) = (Report::default(), None);
        for (number, snapshot) in snapshots.iter().enumerate() {
            print_note(&format!("Verifying snapshot {} of {}", number + 1, snapshots.len()));
            let directory = scratch_directory(self.scratch_dir.as_deref())?;
            let state = match reader.download(snapshot, &directory.path().join("base")) {
                Ok(file) => import(&file, directory)?,
                // The previous snapshot stays the base, as in a restore.
                Err(error @ (Error::Corrupt(_) | Error::Missing(_))) => {
                    report.problems.push(error.to_string());
                    continue;
                }
                Err(error) => return Err(error.into()),
            };
            report.snapshots += 1;
            if let Some(previous) = base.take() {
                report.compare(&reader, previous, (snapshot, &state))?;
            }
            base = Some((snapshot, state));
        }
        match (base, reader.resolve(Until::End)) {
            (Some((snapshot, mut state)), Ok(end)) => {
                match reader.replay(snapshot, &end, &mut state.store) {
                    Ok(_) => {}
                    Err(error @ (Error::Corrupt(_) | Error::Missing(_))) => report.problems.push(error.to_string()),
                    Err(error) => return Err(error.into()),
                }
                report.revision = state.view().revision();
            }
            (_, Err(failure)) => report.problems.push(failure.message),
            (None, Ok(_)) => report.problems.push("no snapshot is intact".to_owned()),
        }
        report.print(format)
    }
}

impl Report {
    /// Replays the changes from one snapshot to the next, and checks that they give the same state.
    fn compare(
        &mut self,
        reader: &Reader,
        (earlier, mut replayed): (&Snapshot, Scratch),
        (later, stored): (&Snapshot, &Scratch),
    ) -> Result<(), Failure> {
        let revision = later.position().revision;
        match reader.replay(earlier, &Target::of_snapshot(later), &mut replayed.store) {
            Ok(_) if is_same_state(&replayed.view(), &stored.view()) => {}
            // Two leaders can write snapshots in an order other than that of their positions.
            Ok(_) if earlier.position().index > later.position().index => {}
            Ok(_) => self.problems.push(format!(
                "the snapshot {} differs from the result of replaying the changes up to revision {revision}",
                later.file_name()
            )),
            Err(Error::Missing(_)) => self.gaps.push((replayed.view().revision(), revision)),
            Err(error @ Error::Corrupt(_)) => {
                self.gaps.push((replayed.view().revision(), revision));
                self.problems.push(error.to_string());
            }
            Err(error) => return Err(error.into()),
        }
        Ok(())
    }

    fn print(&self, format: Format) -> Result<(), Failure> {
        if format == Format::Json {
            let gap = |(after, before): &(i64, i64)| {
                let object = json::Object::new().raw("after_revision", after);
                object.raw("before_revision", before).end()
            };
            let gaps: Vec<_> = self.gaps.iter().map(gap).collect();
            let problems: Vec<_> = self.problems.iter().map(|text| json::string(text)).collect();
            let object = json::Object::new()
                .raw("snapshots", self.snapshots)
                .raw("revision", self.revision)
                .raw("gaps", json::array(&gaps))
                .raw("problems", json::array(&problems));
            print_line(&object.end())?;
        } else {
            for (after, before) in &self.gaps {
                print_line(&format!(
                    "gap: nothing between revisions {after} and {before} can be restored"
                ))?;
            }
            for problem in &self.problems {
                print_line(&format!("problem: {problem}"))?;
            }
            let Self {
                snapshots, revision, ..
            } = self;
            let gaps = self.gaps.len();
            print_line(&format!(
                "restored up to revision {revision}; intact snapshots: {snapshots}; gaps: {gaps}"
            ))?;
        }
        if self.problems.is_empty() {
            return Ok(());
        }
        Err(Failure::new(
            Exit::Error,
            "the archive has problems; take a backup with `dipperctl snapshot save`",
        ))
    }
}

/// Compares the checksum of all keys, the leases, and the users and roles.
fn is_same_state(a: &View<RocksEngine>, b: &View<RocksEngine>) -> bool {
    a.revision() == b.revision()
        && a.hash_kv_maintained().hash == b.hash_kv_maintained().hash
        && a.lease_rows() == b.lease_rows()
        && a.auth().is_enabled() == b.auth().is_enabled()
        && a.auth().users().eq(b.auth().users())
        && a.auth().roles().eq(b.auth().roles())
}
