//! `snapshot verify`, which restores an archive or a directory of `scheduled` backups in scratch space.

mod scheduled;

use std::{path::PathBuf, time::Duration};

use archive::{Scope, Verdict, Verification};
use clap::Args;

use super::archive::encryption;
use crate::{
    args::{global::Global, parse::duration},
    failure::{Exit, Failure},
    output::{Format, json, print_line, print_note, timestamp},
    support::{
        archive::{Location, Reader, open, runtime},
        scratch::catch_disk_errors,
    },
};

/// Largest amount by which the newest state's time may be ahead of this host's clock with `--max-age`.
const CLOCK_SKEW_MAX_MS: u64 = 60_000;
/// Default of `--max-age` for an archive with `--record`. A timeline that the cluster has left must not vouch for it.
const RECORDED_AGE_MAX: Duration = Duration::from_hours(1);

#[derive(Debug, Args)]
pub struct Verify {
    /// Accepted only to suggest the right command.
    #[arg(hide = true)]
    file: Option<String>,
    #[command(flatten)]
    location: Location,
    /// Verify the scheduled backups in this directory, with or without --from
    #[arg(long, value_name = "DIR")]
    backup_dir: Option<String>,
    /// Check only the newest snapshot and the changes after it
    #[arg(long)]
    latest: bool,
    /// Fail if the newest restorable state is older than this, such as 5m [default: 1h for an archive with --record]
    #[arg(long, value_parser = duration)]
    max_age: Option<Duration>,
    /// Store the result beside the backups, where the members read it for their metrics
    #[arg(long)]
    record: bool,
    /// Directory for temporary files, which need about 4 times the size of a snapshot [default: $TMPDIR or /tmp]
    #[arg(long)]
    scratch_dir: Option<PathBuf>,
}

/// The backups to verify.
#[derive(Clone, Copy)]
enum Subject<'a> {
    Archive(&'a str),
    Scheduled(&'a str),
}

impl Verify {
    pub fn run(self, global: &Global) -> Result<(), Failure> {
        if let Some(file) = &self.file {
            let text = format!(
                "snapshot verify takes --from or --backup-dir. For a file, run `dipperctl snapshot status {file}`"
            );
            return Err(Failure::new(Exit::Error, text));
        }
        let format = global.output()?.format;
        // The systemd service passes both of the member's settings, of which one may be empty.
        let archive = self.location.from.as_deref().filter(|text| !text.is_empty());
        let directory = self.backup_dir.as_deref().filter(|text| !text.is_empty());
        let subjects = [archive.map(Subject::Archive), directory.map(Subject::Scheduled)];
        let mut failures = Vec::new();
        for subject in subjects.into_iter().flatten() {
            let result = catch_disk_errors(|| self.verify(subject, format));
            let recorded = self.record.then(|| record(subject, &result));
            failures.extend(result.err());
            failures.extend(recorded.and_then(Result::err));
        }
        if archive.is_none() && directory.is_none() {
            return Err(Failure::arguments("--from or --backup-dir is required"));
        }
        let last = failures.pop();
        for failure in failures {
            print_note(&format!("Error: {}", failure.message));
        }
        last.map_or(Ok(()), Err)
    }

    fn verify(&self, subject: Subject<'_>, format: Format) -> Result<(), Failure> {
        let scope = if self.latest { Scope::Latest } else { Scope::All };
        let scratch = self.scratch_dir.as_deref();
        // The backups are read up to where they end now, however long that takes.
        let began_ms = host::unix_ms() as u64;
        let (mut report, max_age) = match subject {
            Subject::Archive(_) => {
                let reader = Reader::open(&runtime()?.block_on(self.location.clone().or_latest())?)?;
                reader.warn_if_succeeded()?;
                let max_age = self.max_age.or(self.record.then_some(RECORDED_AGE_MAX));
                (reader.verify(scope, scratch)?, max_age)
            }
            Subject::Scheduled(directory) => {
                let report = scheduled::verify(directory.as_ref(), scope, &self.location.identities()?, scratch)?;
                (report, self.max_age)
            }
        };
        if let Some(max_age) = max_age.filter(|_| report.snapshots > 0) {
            report.problems.extend(age_problem(report.time_ms, began_ms, max_age));
        }
        if format == Format::Json {
            print_line(&to_json(&report))?;
        } else {
            print_text(subject, &report)?;
        }
        if report.problems.is_empty() {
            return Ok(());
        }
        let text = match subject {
            Subject::Archive(_) => "the archive has problems; take a backup with `dipperctl snapshot save`",
            Subject::Scheduled(_) => {
                "the scheduled backups have problems; take a backup with `dipperctl snapshot save`. A backup that no key \
                 matches may be intact, so check --identity. Move damaged ones away"
            }
        };
        Err(Failure::new(Exit::Error, text))
    }
}

fn record(subject: Subject<'_>, result: &Result<(), Failure>) -> Result<(), Failure> {
    let verdict = Verdict {
        has_passed: result.is_ok(),
        time_seconds: host::unix_ms() as u64 / 1000,
    };
    let recorded = match subject {
        Subject::Archive(location) => {
            open(location).and_then(|archive| Ok(runtime()?.block_on(archive.record_verdict(verdict))?))
        }
        Subject::Scheduled(directory) => verdict.write(directory.as_ref()).map_err(Failure::from),
    };
    recorded.map_err(|failure| Failure::new(failure.exit, format!("cannot record the result: {}", failure.message)))
}

fn age_problem(newest_ms: u64, began_ms: u64, max_age: Duration) -> Option<String> {
    let newest = timestamp::format(newest_ms);
    if newest_ms > host::unix_ms() as u64 + CLOCK_SKEW_MAX_MS {
        return Some(format!(
            "the newest state is dated {newest}, in the future, so its age is unknown. Check the clocks of this host \
             and of the members"
        ));
    }
    let age = Duration::from_millis(began_ms.saturating_sub(newest_ms));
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
    let strings = |texts: &[String]| json::array(&Vec::from_iter(texts.iter().map(|text| json::string(text))));
    let encrypted = encryption(report.encrypted_snapshots, report.snapshots);
    json::Object::new()
        .raw("snapshots", report.snapshots)
        .raw("revision", report.revision)
        .raw("time", json::string(&timestamp::format(report.time_ms)))
        .raw("encrypted", json::string(encrypted))
        .raw("gaps", json::array(&gaps))
        .raw("problems", strings(&report.problems))
        .raw("unchecked", strings(&report.unchecked))
        .end()
}

fn print_text(subject: Subject<'_>, report: &Verification) -> Result<(), Failure> {
    for (after, before) in &report.gaps {
        print_line(&format!(
            "gap: nothing between revisions {after} and {before} can be restored"
        ))?;
    }
    for problem in &report.problems {
        print_line(&format!("problem: {problem}"))?;
    }
    for check in &report.unchecked {
        print_line(&format!("not checked without --identity: {check}"))?;
    }
    if report.snapshots > 0 {
        print_line(&format!(
            "newest state: {}; encrypted: {}",
            timestamp::format(report.time_ms),
            encryption(report.encrypted_snapshots, report.snapshots)
        ))?;
    }
    let (revision, count) = (report.revision, report.snapshots);
    let verb = if report.unchecked.is_empty() {
        "restored"
    } else {
        "read"
    };
    print_line(&match subject {
        Subject::Archive(_) => format!(
            "{verb} up to revision {revision}; intact snapshots: {count}; gaps: {}",
            report.gaps.len()
        ),
        Subject::Scheduled(directory) => format!("scheduled backups {verb} from {directory}: {count}"),
    })
}
