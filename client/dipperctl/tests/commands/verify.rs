//! The nightly `snapshot verify`: scheduled backups, encrypted backups without their key, and the recorded result.

use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

use host::snapshots::checksum_path;
use testkit::{
    Cluster,
    files::{Fault, damage, files_below},
    process::all_text,
    text::assert_contains,
};

use super::{
    archive::await_revision,
    members::{DIPPERCTL, dipperctl, refusal, wait_for},
};

/// A member with an archive and one scheduled backup.
struct Protected {
    cluster: Cluster,
    archive: String,
    backups: String,
}

impl Protected {
    fn start(flags: &[&str]) -> Self {
        let mut cluster = Cluster::prepare_dipper(1, flags);
        let [archive, backups] =
            ["archive", "backups"].map(|name| cluster.directory().join(name).display().to_string());
        let member = cluster.member_mut(0);
        member.set_flag("backup-to", &archive);
        member.set_flag("backup-dir", &backups);
        member.set_flag("backup-interval", "1h");
        cluster.start_all();
        await_revision(&archive, 1);
        cluster.rpc(0).put(b"key", b"value").unwrap();
        await_revision(&archive, 2);
        wait_for("a backup", || cluster.metric(0, "dipper_backup_exists") > 0.0);
        Self {
            cluster,
            archive,
            backups,
        }
    }

    /// Runs the command of the shipped service. Returns whether it has succeeded, and its output.
    fn run_service(&self, archive: &str) -> (bool, String) {
        let unit = include_str!("../../../../deploy/dipper-verify.service");
        let line = unit
            .lines()
            .find_map(|line| line.strip_prefix("ExecStart=/usr/bin/dipperctl "));
        let words = line.unwrap().split(' ').filter(|word| *word != "$VERIFY_FLAGS");
        let expand = |word: &str| {
            word.replace("${ETCD_BACKUP_TO}", archive)
                .replace("${ETCD_BACKUP_DIR}", &self.backups)
        };
        let output = Command::new(DIPPERCTL).args(words.map(expand)).output().unwrap();
        (output.status.success(), all_text(&output))
    }

    fn await_verdicts(&self, archive_failed: u8, scheduled_failed: u8) {
        let lines = [("archive", archive_failed), ("scheduled", scheduled_failed)]
            .map(|(of, failed)| format!("\ndipper_backup_verification_failed{{of=\"{of}\"}} {failed}\n"));
        wait_for(&lines.concat(), || {
            let page = self.cluster.metrics(0);
            lines.iter().all(|line| page.contains(line))
        });
    }
}

/// Returns the first file whose path below `directory` contains `part`, and is not hidden.
fn find(directory: &str, part: &str) -> PathBuf {
    let mut files = files_below(Path::new(directory));
    files.sort();
    let is_wanted = |name: &str| name.contains(part) && !name.starts_with('.');
    let found = files.iter().find(|file| is_wanted(file.to_str().unwrap()));
    Path::new(directory).join(found.unwrap())
}

#[test]
fn member_exports_the_result_and_the_age_of_the_nightly_verification() {
    let site = Protected::start(&[]);
    dipperctl(&[
        "snapshot",
        "verify",
        "--from",
        &site.archive,
        "--backup-dir",
        &site.backups,
    ]);
    assert!(!Path::new(&site.archive).join("dipper-verified").exists());
    assert!(!site.cluster.metrics(0).contains("dipper_backup_verification"));
    let (has_passed, output) = site.run_service(&site.archive);
    assert!(has_passed, "{output}");
    assert_contains(&output, "scheduled backups restored from");
    site.await_verdicts(0, 0);

    // A failure of the archive does not keep the scheduled backups from being verified.
    damage(&find(&site.archive, "/snapshots/"), Fault::Flip(5000));
    let backup = find(&site.backups, "dipper-");
    damage(&backup, Fault::Flip(5000));
    let (has_passed, output) = site.run_service(&site.archive);
    assert!(!has_passed, "{output}");
    assert_contains(&output, &format!("problem: {}", backup.display()));
    site.await_verdicts(1, 1);

    damage(&backup, Fault::Flip(5000));
    let (has_passed, output) = site.run_service("");
    assert!(has_passed, "{output}");
    site.await_verdicts(1, 0);

    fs::write(Path::new(&site.archive).join("dipper-verified"), "passed 1000000000\n").unwrap();
    site.await_verdicts(0, 0);
    let age = |of: &str| {
        site.cluster
            .metric(0, &format!("dipper_backup_verification_age_seconds{{of=\"{of}\"}}"))
    };
    assert!(age("archive") > 1e8 && age("scheduled") < 600.0);
}

#[test]
fn directory_without_a_recent_backup_fails() {
    let site = Protected::start(&[]);
    let verify = ["snapshot", "verify", "--backup-dir", &site.backups, "--max-age=1h"];
    dipperctl(&verify);
    let old = Path::new(&site.backups).join("dipper-a-20200101T000000Z.db");
    fs::rename(find(&site.backups, "dipper-"), &old).unwrap();
    assert_contains(&refusal(&verify), "older than --max-age");
    fs::remove_file(old).unwrap();
    assert_contains(&refusal(&verify), "has no intact scheduled backup");
    assert_contains(
        &refusal(&["snapshot", "verify", "--from=", "--backup-dir="]),
        "is required",
    );
}

#[test]
fn encrypted_backups_are_checked_without_the_private_key() {
    let keys = tempfile::tempdir().unwrap();
    let [key, other] = ["key", "other"].map(|name| keys.path().join(name).display().to_string());
    let public = dipperctl(&["snapshot", "keygen", &key]);
    dipperctl(&["snapshot", "keygen", &other]);
    let mut site = Protected::start(&[&format!("--backup-recipients={}", public.lines().next().unwrap())]);
    site.cluster.stop(0, Duration::from_mins(1));
    let verify = [
        "snapshot",
        "verify",
        "--from",
        &site.archive,
        "--backup-dir",
        &site.backups,
    ];
    let with_key = |file| [&verify[..], &["--identity", file]].concat();
    assert!(!dipperctl(&with_key(&key)).contains("not checked"));
    let mismatch = refusal(&with_key(&other));
    assert_contains(&mismatch, "none of the given private keys matches");
    assert_contains(&mismatch, "may be intact, so check --identity");
    let report = dipperctl(&verify);
    assert_contains(&report, "read up to revision 2;");
    assert_eq!(report.matches("not checked without --identity").count(), 2, "{report}");

    let (snapshot, backup) = (find(&site.archive, "/snapshots/"), find(&site.backups, "dipper-"));
    for file in [&snapshot, &backup, &find(&site.archive, "/changes/")] {
        let last = Fault::Flip(file.metadata().unwrap().len() - 1);
        damage(file, last);
        assert_contains(&refusal(&verify), "checksum mismatch");
        damage(file, last);
    }

    // Release 0.7.0 has stored no checksums.
    fs::remove_file(find(&site.archive, "/checksums/")).unwrap();
    fs::remove_file(checksum_path(&backup)).unwrap();
    assert_eq!(dipperctl(&verify).matches("has no stored checksum").count(), 2);
    damage(&snapshot, Fault::Truncate(1000));
    assert_contains(&refusal(&verify), "has 1000 bytes instead of");
}
