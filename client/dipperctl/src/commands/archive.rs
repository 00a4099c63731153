//! `snapshot list` and `snapshot verify`, which inspect an archive.

use std::{path::PathBuf, time::Duration};

use archive::{Scope, Verification};
use clap::Args;
use dipper_client::restore::RestoreRecord;

use crate::{
    args::{global::Global, parse::duration},
    failure::{Exit, Failure},
    output::{Format, json, print_line, print_note, timestamp},
    support::archive::{Location, Reader, open, runtime},
};

/// Largest amount by which the archive's newest time may be ahead of this host's clock with `--max-age`.
const CLOCK_SKEW_MAX_MS: u64 = 60_000;

#[derive(Debug, Args)]
pub struct List {
    /// The archive's directory or bucket URL, as given to --backup-to
    #[arg(long)]
    from: String,
}

impl List {
    pub fn run(self, global: &Global) -> Result<(), Failure> {
        let mut output = global.output()?;
        if matches!(output.format, Format::Fields | Format::Protobuf) {
            output.format = Format::Simple;
        }
        let (archive, runtime) = (open(&self.from)?, runtime()?);
        let (mut rows, mut objects) = (Vec::new(), Vec::new());
        let timelines = runtime.block_on(archive.timelines())?;
        for timeline in &timelines {
            // They show which cluster a timeline belongs to. Unreadable ones must not hide the ranges.
            let peer_urls = Vec::from_iter(runtime.block_on(timeline.peer_urls()).unwrap_or_default());
            if timelines.len() > 1 && !peer_urls.is_empty() && output.format != Format::Json {
                let (id, urls) = (timeline.id(), peer_urls.join(", "));
                print_note(&format!("Timeline {id:016x} was written by the members at {urls}"));
            }
            let peer_urls: Vec<_> = peer_urls.iter().map(|url| json::string(url)).collect();
            if let Some(damage) = runtime.block_on(timeline.end_damage())? {
                let id = timeline.id();
                print_note(&format!(
                    "Warning: timeline {id:016x}: {damage}. Run `dipperctl snapshot verify`"
                ));
            }
            let mut restores = runtime.block_on(timeline.restores())?;
            for record in restores.iter().filter(|_| output.format != Format::Json) {
                print_note(&format!(
                    "Timeline {:016x}: {}",
                    timeline.id(),
                    doctor::describe_restore(record)
                ));
            }
            for span in runtime.block_on(timeline.spans())? {
                let earlier = restores.extract_if(.., |record| record.revision <= span.from_revision);
                let earlier: Vec<String> = earlier.map(|record| restore_to_json(&record)).collect();
                let (from, to) = (timestamp::format(span.from_ms), timestamp::format(span.to_ms));
                let encrypted = encryption(span.encrypted_snapshots, span.snapshots);
                let id = format!("{:016x}", timeline.id());
                objects.push(
                    json::Object::new()
                        .raw("cluster", json::string(&id))
                        .raw("from", json::string(&from))
                        .raw("to", json::string(&to))
                        .raw("from_revision", span.from_revision)
                        .raw("to_revision", span.to_revision)
                        .raw("snapshots", span.snapshots)
                        .raw("encrypted", json::string(encrypted))
                        .raw("peer_urls", json::array(&peer_urls))
                        .raw("after_restores", json::array(&earlier))
                        .end(),
                );
                let revisions = format!("{} to {}", span.from_revision, span.to_revision);
                rows.push(vec![
                    id,
                    from,
                    to,
                    revisions,
                    span.snapshots.to_string(),
                    encrypted.to_owned(),
                ]);
            }
        }
        if rows.is_empty() && output.format != Format::Json {
            return print_line("the archive has no restorable snapshot yet");
        }
        output.rows(
            &["cluster", "from", "to", "revisions", "snapshots", "encrypted"],
            &rows,
            &json::array(&objects),
        )
    }
}

fn restore_to_json(record: &RestoreRecord) -> String {
    json::Object::new()
        .raw("time", json::string(&timestamp::format(record.time_ms)))
        .raw("replaced_revision", record.replaced_revision)
        .raw("revision", record.revision)
        .raw("backup_revision", record.backup.unwrap_or_default().revision)
        .end()
}

#[derive(Debug, Args)]
pub struct Verify {
    /// Accepted only to suggest the right command.
    #[arg(hide = true)]
    file: Option<String>,
    #[command(flatten)]
    location: Location,
    /// Check only the newest snapshot and the changes after it
    #[arg(long)]
    latest: bool,
    /// Fail if the newest restorable state is older than this, such as 5m
    #[arg(long, value_parser = duration)]
    max_age: Option<Duration>,
    /// Directory for temporary files, which need about 4 times the size of a snapshot [default: $TMPDIR or /tmp]
    #[arg(long)]
    scratch_dir: Option<PathBuf>,
}

impl Verify {
    pub fn run(self, global: &Global) -> Result<(), Failure> {
        if let Some(file) = &self.file {
            let text = format!(
                "snapshot verify takes an archive, with --from. For a file, run `dipperctl snapshot status {file}`"
            );
            return Err(Failure::new(Exit::Error, text));
        }
        let format = global.output()?.format;
        let reader = Reader::open(&runtime()?.block_on(self.location.or_latest())?)?;
        reader.warn_if_succeeded()?;
        // The archive is read up to where it ends now, however long that takes.
        let now_ms = host::unix_ms() as u64;
        let scope = if self.latest { Scope::Latest } else { Scope::All };
        let mut report = reader.verify(scope, self.scratch_dir.as_deref())?;
        if let Some(max_age) = self.max_age.filter(|_| report.snapshots > 0) {
            report.problems.extend(age_problem(report.time_ms, now_ms, max_age));
        }
        if format == Format::Json {
            print_line(&to_json(&report))?;
        } else {
            print_text(&report)?;
        }
        if report.problems.is_empty() {
            return Ok(());
        }
        Err(Failure::new(
            Exit::Error,
            "the archive has problems; take a backup with `dipperctl snapshot save`",
        ))
    }
}

fn age_problem(newest_ms: u64, now_ms: u64, max_age: Duration) -> Option<String> {
    let newest = timestamp::format(newest_ms);
    if newest_ms > now_ms + CLOCK_SKEW_MAX_MS {
        return Some(format!(
            "the newest state is dated {newest}, in the future, so its age is unknown. Check the clocks of this host \
             and of the members"
        ));
    }
    let age = Duration::from_millis(now_ms.saturating_sub(newest_ms));
    (age > max_age).then(|| {
        format!("the newest state is of {newest}, older than --max-age. Run `dipperctl doctor` on the cluster")
    })
}

fn to_json(report: &Verification) -> String {
    let gap = |(after, before): &(i64, i64)| {
        let object = json::Object::new().raw("after_revision", after);
        object.raw("before_revision", before).end()
    };
    let gaps: Vec<_> = report.gaps.iter().map(gap).collect();
    let problems: Vec<_> = report.problems.iter().map(|text| json::string(text)).collect();
    let encrypted = encryption(report.encrypted_snapshots, report.snapshots);
    json::Object::new()
        .raw("snapshots", report.snapshots)
        .raw("revision", report.revision)
        .raw("time", json::string(&timestamp::format(report.time_ms)))
        .raw("encrypted", json::string(encrypted))
        .raw("gaps", json::array(&gaps))
        .raw("problems", json::array(&problems))
        .end()
}

fn print_text(report: &Verification) -> Result<(), Failure> {
    for (after, before) in &report.gaps {
        print_line(&format!(
            "gap: nothing between revisions {after} and {before} can be restored"
        ))?;
    }
    for problem in &report.problems {
        print_line(&format!("problem: {problem}"))?;
    }
    if report.snapshots > 0 {
        print_line(&format!(
            "newest state: {}; encrypted: {}",
            timestamp::format(report.time_ms),
            encryption(report.encrypted_snapshots, report.snapshots)
        ))?;
    }
    print_line(&format!(
        "restored up to revision {}; intact snapshots: {}; gaps: {}",
        report.revision,
        report.snapshots,
        report.gaps.len()
    ))
}

/// Describes how many of the snapshots are encrypted.
fn encryption(encrypted: usize, total: usize) -> &'static str {
    match encrypted {
        0 => "no",
        all if all == total => "yes",
        _ => "partly",
    }
}
