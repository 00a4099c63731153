//! What etcdutl does with files, and dipperctl does not do elsewhere: the hash of a snapshot's history. `defrag --data-dir` and
//! `migrate` have nothing to do. `snapshot save --data-dir` is here too.

use std::path::{Path, PathBuf};

use clap::Args;
use host::backup::{HistoryHash, OfflineSnapshot, OfflineStep, SnapshotFile, save_offline};
use indicatif::{ProgressBar, ProgressStyle};

use crate::{
    API_VERSION,
    failure::{Exit, Failure},
    global::Global,
    json,
    output::{Format, print_line},
    snapshot::{bar, one, unreadable},
};

#[derive(Debug, Args)]
pub struct HashKv {
    /// A snapshot, or the database of an etcd
    args: Vec<PathBuf>,
    /// Maximum revision to hash [default: the latest]
    #[arg(long, default_value_t = 0, hide_default_value = true)]
    rev: i64,
}

impl HashKv {
    pub fn run(self, global: &Global) -> Result<(), Failure> {
        let path = one(&self.args, "hashkv")?;
        let output = global.output()?;
        let file = SnapshotFile::find(&path).map_err(|error| unreadable(&error))?;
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
        } = found.map_err(|error| unreadable(&error))?;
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
pub fn save_snapshot(data_dir: &Path, wal_dir: Option<&Path>, path: &Path) -> Result<(), Failure> {
    refuse_others(data_dir, "etcdutl snapshot restore --skip-hash-check member/snap/db")?;
    let (mut current, mut shown) = (None, ProgressBar::hidden());
    let saved = save_offline(data_dir, wal_dir, path, &mut |step, done, total| {
        if current.replace(step) != Some(step) {
            shown.finish_and_clear();
            shown = step_bar(step, total);
        }
        shown.set_position(done);
    });
    shown.finish_and_clear();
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
         Log entries replayed: {replayed}, of which beyond the persisted commit index: {beyond_commit}"
    ))?;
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
        eprintln!("Warning: member {member} has the CORRUPT alarm, so its data may be wrong. Prefer another member.");
    }
    print_line(&format!("Snapshot saved at {}", path.display()))
}

/// Returns the progress bar of a step. Without a terminal, prints the step's name instead.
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
        eprintln!("{name}");
    }
    bar
}

/// What an etcd of another version would need.
#[derive(Debug, Args)]
pub struct Migrate {
    /// Path to the data directory of a member that does not run
    #[arg(long)]
    data_dir: PathBuf,
    /// The version that is to go on with it, such as 3.7
    #[arg(long)]
    target_version: String,
    /// Accepted for etcdutl's sake: nothing is overridden
    #[arg(long)]
    force: bool,
}

impl Migrate {
    pub fn run(&self) -> Result<(), Failure> {
        refuse_others(&self.data_dir, "etcdutl migrate")?;
        let Self { target_version, .. } = self;
        if target_version == API_VERSION {
            return print_line("storage version up-to-date");
        }
        let text = format!(
            "{}: no etcd reads the files of Dipper. To go on with etcd {target_version}, save a backup while the member runs, and \
             restore that with etcdutl: `dipperctl snapshot save FILE`",
            self.data_dir.display()
        );
        Err(Failure::new(Exit::Error, text))
    }
}

/// As etcdutl, whose users expect that it goes well.
pub fn defragment(data_dir: &Path) -> Result<(), Failure> {
    refuse_others(data_dir, "etcdutl defrag")?;
    print_line("Nothing to defragment: Dipper gives back the space of deleted keys by itself")
}

fn refuse_others(data_dir: &Path, theirs: &str) -> Result<(), Failure> {
    let refused = |why: &str| Failure::new(Exit::Error, format!("{}: {why}", data_dir.display()));
    if data_dir.join("member/snap/db").exists() {
        return Err(refused(&format!(
            "this is the directory of an etcd, for whose files there is `{theirs}`"
        )));
    }
    if !data_dir.join("FORMAT").exists() {
        return Err(refused("this is no data directory of a member"));
    }
    Ok(())
}
