//! The input of a restore as it arrives in an incident: compressed, piped, on a small disk, or with flags for another tool.

use std::{
    fs::{self, File},
    io::Write as _,
    os::unix::{fs::symlink, process::CommandExt as _},
    path::Path,
    process::{Command, Stdio},
};

use flate2::{Compression, write::GzEncoder};
use testkit::{files::entry_names, process::all_text, small_disk::SmallDisk};
use zip::{ZipWriter, write::SimpleFileOptions};

use super::{
    archive::await_revision,
    members::{DIPPERCTL, dipperctl, refusal},
    restore::{STEP, Site},
};

fn gzip(bytes: &[u8]) -> Vec<u8> {
    let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
    encoder.write_all(bytes).unwrap();
    encoder.finish().unwrap()
}

fn zip(files: &[(&str, &[u8])]) -> Vec<u8> {
    let mut writer = ZipWriter::new(std::io::Cursor::new(Vec::new()));
    for (name, bytes) in files {
        writer.start_file(*name, SimpleFileOptions::default()).unwrap();
        writer.write_all(bytes).unwrap();
    }
    writer.finish().unwrap().into_inner()
}

#[tokio::test(flavor = "multi_thread")]
async fn compressed_and_piped_snapshots_restore_the_same_state() {
    let site = Site::start(1, &[]);
    site.write(1, 100).await;
    let saved = site.state(0).without_numbering();
    let plain = fs::read(site.save("backup.db")).unwrap();
    let path = site.path("input");
    let from_mac = zip(&[("backup.db", &plain), ("__MACOSX/._backup.db", b"attributes")]);
    for (bytes, is_piped) in [
        (gzip(&plain), false),
        (zip(&[("snapshots/backup.db", &plain)]), false),
        (from_mac.clone(), false),
        (plain.clone(), true),
        (from_mac, true),
    ] {
        site.write(2, 100).await;
        if is_piped {
            let mut command = Command::new(DIPPERCTL);
            command.args(["--endpoints", &site.cluster.endpoints(), "restore", "--yes", "-"]);
            command.args(["--undo-dir", &site.path("undo")]);
            let mut child = command.stdin(Stdio::piped()).spawn().unwrap();
            child.stdin.take().unwrap().write_all(&bytes).unwrap();
            assert!(child.wait().unwrap().success());
        } else {
            fs::write(&path, bytes).unwrap();
            site.restore(dipperctl, &[&path]);
        }
        site.state(0).without_numbering().assert_copies(&saved);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn commands_to_repeat_name_no_descriptor_of_a_pipe() {
    let site = Site::start(1, &[]);
    site.write(1, 10).await;
    let (backup, key) = (site.save("backup.db"), site.path("key"));
    dipperctl(&["snapshot", "keygen", &key]);
    site.write(2, 10).await;
    let script = r#""$0" --endpoints "$1" restore --yes --undo-dir "$2" <(cat "$3") --identity <(cat "$4")"#;
    let arguments = [DIPPERCTL, &site.cluster.endpoints(), &site.path("undo"), &backup, &key];
    let output = Command::new("bash")
        .args(["-c", script])
        .args(arguments)
        .output()
        .unwrap();
    let text = all_text(&output);
    assert!(
        output.status.success() && text.contains(" --identity <(COMMAND)"),
        "{text}"
    );
    let recorded = site.client.restores().await.unwrap().remove(0).source;
    assert_eq!(recorded, "<(COMMAND) --identity <(COMMAND)");
}

#[tokio::test(flavor = "multi_thread")]
async fn unusable_input_is_named() {
    let site = Site::start(1, &[]);
    let plain = fs::read(site.save("backup.db")).unwrap();
    let packed = gzip(&plain);
    let path = site.path("input");
    for (bytes, cause) in [
        (packed[..packed.len() / 2].to_vec(), "input is damaged"),
        (gzip(&plain[..plain.len() / 2]), "input is truncated"),
        (gzip(&gzip(&gzip(&packed))), "too many times"),
        (Vec::new(), "input is empty"),
        (zip(&[("a", &plain), ("b", &plain)]), "has 2 files"),
        ([b"\x28\xb5\x2f\xfd", &plain[..]].concat(), "the format zst"),
        ([b"\xfd7zXZ\0", &plain[..]].concat(), "the format xz"),
    ] {
        fs::write(&path, bytes).unwrap();
        let output = site.restore(refusal, &[&path]);
        assert!(output.contains(cause), "{cause}: {output}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn scratch_directory_of_a_killed_command_is_removed_by_the_next() {
    let site = Site::start(1, &[]);
    let (backup, scratch) = (site.save("backup.db"), site.path("scratch"));
    for name in ["dipper-data", "dipperctl-scratch-killed", "dipperctl-scratch-running"] {
        fs::create_dir_all(format!("{scratch}/{name}/state")).unwrap();
    }
    let running = File::open(format!("{scratch}/dipperctl-scratch-running")).unwrap();
    running.lock().unwrap();
    symlink("dipper-data", format!("{scratch}/dipperctl-scratch-link")).unwrap();
    site.restore(dipperctl, &[&backup, "--dry-run", "--scratch-dir", &scratch]);
    let kept = ["dipper-data", "dipperctl-scratch-link", "dipperctl-scratch-running"];
    assert_eq!(entry_names(Path::new(&scratch)), kept.map(Path::new));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "make test-faults: mounts a small disk"]
async fn full_scratch_disk_is_an_error_that_names_the_flag() {
    let directory = tempfile::tempdir().unwrap();
    let archive = directory.path().join("archive").display().to_string();
    let site = Site::start(1, &[&format!("--backup-to={archive}")]);
    await_revision(&archive, 1);
    // The snapshot is empty, so only the replay can find that the disk is too small.
    for number in 0..150 {
        let mut value = vec![0; 1 << 20];
        aws_lc_rs::rand::fill(&mut value).unwrap();
        site.client.put(format!("{number}"), value).await.unwrap();
    }
    await_revision(&archive, 151);
    let disk = SmallDisk::mount(&directory.path().join("scratch"), 8);
    let scratch = disk.path().display().to_string();
    let backup = site.save("backup.db");
    for (backup, cause) in [
        (&["--from", &archive, "--revision=150"][..], "--scratch-dir"),
        (&[&backup], "reading the backup needs"),
    ] {
        let output = site.restore(refusal, &[backup, &["--scratch-dir", &scratch]].concat());
        assert!(output.contains(cause) && !output.contains("panicked"), "{output}");
        assert_eq!(entry_names(&disk.path()), [] as [&Path; 0]);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn offline_restore_does_not_pretend_and_outruns_a_raft_index() {
    let site = Site::start(1, &[]);
    site.client.put("key", "v").await.unwrap();
    let backup = site.save("backup.db");
    let restore = |program: &str, flags: &[&str]| {
        let directory = tempfile::tempdir().unwrap();
        let mut command = Command::new(DIPPERCTL);
        command.arg0(program).current_dir(&directory);
        let output = command
            .args(["snapshot", "restore", &backup])
            .args(flags)
            .output()
            .unwrap();
        assert!(output.status.success(), "{}", all_text(&output));
        all_text(&output)
    };
    let output = restore("dipperctl", &["--endpoints", &site.cluster.endpoints()]);
    assert!(output.contains("was NOT restored"), "{output}");
    let small = ["--bump-revision=100", "--mark-compacted"];
    let output = restore("etcdutl", &small);
    assert!(output.contains(&format!("at revision {} ", 2 + STEP)), "{output}");
    let output = restore("dipperctl", &small);
    assert!(
        output.contains("at revision 102 ") && output.contains("Raft index"),
        "{output}"
    );
    assert!(!output.contains("NOT"), "{output}");
}
