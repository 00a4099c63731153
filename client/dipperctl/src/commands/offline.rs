//! Commands that work on files, as etcdutl's do: `hashkv` and `snapshot save --data-dir`. `defrag --data-dir` and
//! `migrate` exist for compatibility and change nothing.

use std::path::{Path, PathBuf};

use clap::Args;
use host::{
    Cause,
    data_dir::LogUse,
    snapshots::{HistoryHash, OfflineSnapshot, OfflineStep, SnapshotFile, save_offline},
};
use indicatif::{ProgressBar, ProgressStyle};

use crate::{
    args::{
        global::Global,
        positional::one_file,
        program::{self, API_VERSION},
    },
    failure::{Exit, Failure},
    output::{Format, json, print_line, print_note, progress::bar},
};

#[derive(Debug, Args)]
pub struct HashKv {
    /// A snapshot file or an etcd database file
    args: Vec<PathBuf>,
    /// Maximum revision to hash [default: the latest]
    #[arg(long, default_value_t = 0, hide_default_value = true)]
    rev: i64,
}

impl HashKv {
    pub fn run(self, global: &Global) -> Result<(), Failure> {
        let path = one_file(&self.args, "hashkv")?;
        let output = global.output()?.require(Format::EXCEPT_PROTOBUF)?;
        let file = SnapshotFile::find(&path)?;
        let bar = bar(2 * file.bytes(), "reading");
        let revision = (self.rev != 0).then_some(self.rev);
        let found = file
            .open()
            .and_then(|database| HistoryHash::read(&database, revision, |bytes| bar.inc(bytes as u64)));
        bar.finish_and_clear();
        let HistoryHash {
            hash,
            revision,
            compact_revision,
        } = found?;
        if output.format == Format::Fields {
            return print_line(&format!(
                "\"Hash\" : {hash}\n\"Hash revision\" : {revision}\n\"Compact revision\" : {compact_revision}"
            ));
        }
        let json = json::Object::new()
            .raw("hash", hash)
            .raw("hashRevision", revision)
            .raw("compactRevision", compact_revision)
            .end();
        let row = vec![hash.to_string(), revision.to_string(), compact_revision.to_string()];
        output.rows(&["hash", "hash revision", "compact revision"], &[row], &json)
    }
}

/// Saves a snapshot from the data directory of a stopped member and prints what it contains.
pub fn save_snapshot(data_dir: &Path, log: LogUse<'_>, path: &Path) -> Result<(), Failure> {
    check_data_dir(data_dir, "etcdutl snapshot restore --skip-hash-check member/snap/db")?;
    let (mut current, mut progress) = (None, ProgressBar::hidden());
    let saved = save_offline(data_dir, log, path, &mut |step, done, total| {
        if current.replace(step) != Some(step) {
            progress.finish_and_clear();
            progress = step_bar(step, total);
        }
        progress.set_position(done);
    });
    progress.finish_and_clear();
    let causes = [
        Cause::MissingPart,
        Cause::DamagedLog,
        Cause::WalDirMoved,
        Cause::OtherMember,
    ];
    if saved.as_ref().is_err_and(|error| causes.contains(&error.cause())) {
        print_note("If no member has an intact log, --without-log saves the state without the latest writes.");
    }
    let OfflineSnapshot {
        member,
        members,
        keys,
        revision,
        last_index,
        last_term,
        replayed,
        beyond_commit,
        is_corrupt,
    } = saved?;
    print_line(&format!(
        "Member {member}: {keys} keys at revision {revision}, log term {last_term}, log index {last_index}\n\
         Log entries replayed: {replayed} ({beyond_commit} beyond the persisted commit index)"
    ))?;
    if matches!(log, LogUse::Ignore) {
        print_note(&format!(
            "Warning: the log was not read. Unless the member stopped cleanly, acknowledged writes after revision \
             {revision} may be missing, and so may later changes to leases, users and roles."
        ));
    }
    if beyond_commit > 0 {
        print_line(
            "Entries beyond the commit index are included because they may have been acknowledged. They may also hold \
             writes whose clients saw an error or a timeout.",
        )?;
    }
    if members > 1 {
        print_line(
            "Writes that never reached this member are missing. If other members survive, save a snapshot from each \
             and restore the one with the highest log term, then the highest log index.",
        )?;
    }
    if is_corrupt {
        print_note(&format!(
            "Warning: member {member} has the CORRUPT alarm, so its data may be wrong. Prefer another member."
        ));
    }
    print_line(&format!("Snapshot saved at {}", path.display()))
}

/// Returns a progress bar for `step`. If there is no terminal to draw the bar on, prints the step's name instead.
fn step_bar(step: OfflineStep, total: u64) -> ProgressBar {
    let (name, template) = match step {
        OfflineStep::CopyLog => ("copying the log", None),
        OfflineStep::CopyState => ("copying the state", None),
        OfflineStep::Replay => ("replaying the log", Some("{msg}: {pos} of {len} entries, {eta} left")),
        OfflineStep::Scan => ("scanning keys", Some("{msg}: {bytes}")),
        OfflineStep::Write => ("writing the snapshot", None),
        OfflineStep::Verify => ("verifying the snapshot", None),
    };
    let bar = bar(total, name);
    if let Some(template) = template {
        bar.set_style(ProgressStyle::with_template(template).expect("the template is valid"));
    }
    if bar.is_hidden() {
        print_note(name);
    }
    bar
}

/// Arguments of `migrate`, which in etcd converts a data directory for another version.
#[derive(Debug, Args)]
pub struct Migrate {
    /// Path to the data directory of a stopped member
    #[arg(long)]
    data_dir: PathBuf,
    /// Target etcd version, such as 3.7
    #[arg(long)]
    target_version: String,
    /// Ignored; accepted for compatibility with etcdutl
    #[arg(long)]
    force: bool,
}

impl Migrate {
    pub fn run(&self) -> Result<(), Failure> {
        check_data_dir(&self.data_dir, "etcdutl migrate")?;
        let Self { target_version, .. } = self;
        if target_version == API_VERSION {
            return print_line("storage version up-to-date");
        }
        if !target_version.trim_start_matches('v').starts_with("3.") {
            return Err(Failure::new(
                Exit::Error,
                format!(
                    "--target-version {target_version:?} is not a version of etcd, such as 3.7. Dipper's own versions \
                     need no migration: start the other version on this directory. If an older one refuses it, restore \
                     a snapshot with that version's `dipperctl snapshot restore`"
                ),
            ));
        }
        let text = format!(
            "{}: etcd cannot read Dipper's data directory. To move to etcd {target_version}, save a snapshot and \
             restore it with etcdutl: `dipperctl snapshot save FILE`",
            self.data_dir.display()
        );
        Err(Failure::new(Exit::Error, text))
    }
}

/// Implements `defrag --data-dir`: validates `data_dir` and changes nothing. The command succeeds because scripts
/// written for `etcdutl defrag` expect it to.
pub fn defragment(data_dir: &Path) -> Result<(), Failure> {
    check_data_dir(data_dir, "etcdutl defrag")?;
    print_line("Nothing to defragment: Dipper reclaims the space of deleted keys automatically")
}

fn check_data_dir(data_dir: &Path, etcd_command: &str) -> Result<(), Failure> {
    let refused = |why: &str| Failure::new(Exit::Error, format!("{}: {why}", data_dir.display()));
    if data_dir.join("member/snap/db").exists() {
        let which = program::etcd_name().map_or("", |_| "etcd's own ");
        return Err(refused(&format!(
            "this is an etcd data directory; use {which}`{etcd_command}`"
        )));
    }
    if !data_dir.join("FORMAT").exists() {
        return Err(refused("this is not a Dipper data directory"));
    }
    Ok(())
}
