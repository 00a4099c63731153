//! A restore writes only to its own directories, and leaves nothing in them when it fails or is interrupted.

use std::{
    fs,
    os::unix::process::ExitStatusExt as _,
    path::{Path, PathBuf},
    process::{Command, Stdio},
    time::{Duration, Instant},
};

use rustix::process::{Pid, Signal, WaitId, WaitIdOptions, kill_process, waitid};
use tempfile::TempDir;
use testkit::{
    Cluster, Kind,
    copies::State,
    files::{entry_names, files_below},
};

use super::{
    archive::await_revision,
    members::{DIPPERCTL, dipperctl, refusal, restored},
};

const WITHIN: Duration = Duration::from_mins(1);

/// An encrypted archive and its private key.
struct Backup {
    directory: TempDir,
    state: State,
}

impl Backup {
    fn new() -> Self {
        let directory = tempfile::tempdir().unwrap();
        let path = |name| directory.path().join(name).display().to_string();
        let printed = dipperctl(&["snapshot", "keygen", &path("key")]);
        let keys = format!("--backup-recipients={}", printed.lines().next().unwrap());
        let cluster = Cluster::start(Kind::Dipper, 1, &[&format!("--backup-to={}", path("archive")), &keys]);
        await_revision(&path("archive"), 1);
        cluster.rpc(0).put(b"a", b"confidential").unwrap();
        await_revision(&path("archive"), 2);
        let state = State::of(cluster.client_url(0));
        Self { directory, state }
    }

    /// Returns the arguments of a restore into `data` and `wal` below `parent`.
    fn arguments(&self, parent: &Path) -> Vec<String> {
        let (source, parent) = (self.directory.path().display(), parent.display());
        let line = format!(
            "snapshot restore --bump-revision=0 --from {source}/archive --identity {source}/key --data-dir \
             {parent}/data --wal-dir {parent}/wal"
        );
        line.split(' ').map(str::to_owned).collect()
    }

    /// Runs `command` with the arguments of a restore, and sends `signal` while that is unfinished. Returns its exit
    /// code or its fatal signal, and a directory with what it left in `new/parent`, which it had to create.
    fn interrupt(&self, command: &[&str], signal: Signal) -> (i32, TempDir) {
        let began = Instant::now();
        loop {
            assert!(
                began.elapsed() < WITHIN,
                "the restore always finished before the signal"
            );
            let parent = tempfile::tempdir().unwrap();
            let new = parent.path().join("new/parent");
            let mut restore = Command::new(command[0]);
            restore.args(&command[1..]).args(self.arguments(&new));
            let mut child = restore.stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap();
            let (pid, data) = (Pid::from_child(&child), new.join("data"));
            while !data.join("kv").exists() {
                assert!(began.elapsed() < WITHIN, "the restore did not begin");
                std::thread::sleep(Duration::from_millis(1));
            }
            // Stop the restore, so that its progress is known when the signal arrives.
            kill_process(pid, Signal::STOP).unwrap();
            let stopped = WaitIdOptions::STOPPED | WaitIdOptions::EXITED | WaitIdOptions::NOWAIT;
            waitid(WaitId::Pid(pid), stopped).unwrap();
            let was_unfinished = !data.join("FORMAT").exists();
            for signal in [signal, Signal::CONT] {
                kill_process(pid, signal).unwrap();
            }
            let status = child.wait().unwrap();
            // A restore may finish before it has handled the signal, which shows nothing.
            if !data.join("FORMAT").exists() || (was_unfinished && command[0] == "nohup") {
                return (status.code().or(status.signal()).unwrap(), parent);
            }
        }
    }
}

#[test]
fn interrupted_restore_leaves_nothing_behind() {
    let backup = Backup::new();
    let with_default_signals = ["env", "--default-signal", DIPPERCTL];
    for signal in [Signal::INT, Signal::TERM, Signal::HUP] {
        let (code, parent) = backup.interrupt(&with_default_signals, signal);
        assert_eq!((code, entry_names(parent.path())), (5, vec![]), "{signal:?}");
    }
    let (_, parent) = backup.interrupt(&with_default_signals, Signal::KILL);
    let new = parent.path().join("new/parent");
    assert_eq!(entry_names(&new), ["data", "wal"].map(PathBuf::from));
    for entry in entry_names(&new.join("data")) {
        let name = entry.file_stem().unwrap().to_str().unwrap();
        assert!(["FORMAT", "LOCK", "PEERS", "kv"].contains(&name), "{name}");
    }
    assert_eq!(backup.interrupt(&["nohup", DIPPERCTL], Signal::HUP).0, 0);
}

#[tokio::test]
async fn restore_changes_only_its_own_directories_and_only_if_they_are_empty() {
    let backup = tokio::task::spawn_blocking(Backup::new).await.unwrap();
    let parent = tempfile::tempdir().unwrap();
    let (data, wal) = (parent.path().join("data"), parent.path().join("wal"));
    let arguments = backup.arguments(parent.path());
    let arguments: Vec<_> = arguments.iter().map(String::as_str).collect();
    fs::create_dir_all(wal.join("raft")).unwrap();
    fs::write(wal.join("raft/log"), "").unwrap();
    assert!(refusal(&arguments).contains("it is not empty"));
    assert_eq!(files_below(parent.path()), [Path::new("wal/raft/log")]);
    assert!(!data.exists());

    // The parent's modification time shows any entry that came and went, even to root, whom no mode stops.
    fs::remove_dir_all(wal.join("raft")).unwrap();
    fs::create_dir(&data).unwrap();
    let modified = || fs::metadata(parent.path()).unwrap().modified().unwrap();
    let before = modified();
    dipperctl(&arguments[..arguments.len() - 2]);
    assert_eq!(modified(), before);
    assert!(refusal(&arguments).contains("it is not empty"));
    restored(&data).await.assert_copies(&backup.state);
}
