//! Tracks every system resource that a run creates, so that the resource is removed after success, failure, a panic or
//! a signal. If a run is killed, the next run removes its resources. Each resource is recorded before it is created.
//!
//! ```text
//!   $TMPDIR/jepsen-4711-0/footprint
//!     owner 4711 88123            pid and start time of the run: a dead owner's footprint is swept
//!     namespace jepsen-4711-0-m0
//!     process 4720 88140
//!     mount /tmp/jepsen-4711-0/m0
//! ```
//! A pid is recorded with its start time, so an unrelated process that reuses the pid is never killed.

use std::{
    fs::{self, File, OpenOptions},
    io::Write,
    path::{Path, PathBuf},
    process,
    sync::{
        PoisonError, RwLock, RwLockReadGuard,
        atomic::{AtomicU32, Ordering},
    },
    thread,
    time::Duration,
};

use nix::{
    mount::{MntFlags, umount2},
    sys::signal::{Signal, kill},
    unistd::Pid,
};

use super::command::{Result, run};

const PREFIX: &str = "jepsen-";
static WORLDS: AtomicU32 = AtomicU32::new(0);
static CREATION: RwLock<()> = RwLock::new(());

/// A system resource that outlives the process that created it.
#[derive(Clone, Debug)]
pub enum Resource {
    Namespace(String),
    Process(u32),
    Mount(PathBuf),
    Loop(PathBuf),
    Cgroup(PathBuf),
}

/// The directory of a test cluster, with a record of the system resources that the cluster uses. Dropping this value
/// removes all recorded resources.
#[derive(Debug)]
pub struct Footprint {
    directory: PathBuf,
    file: File,
}

impl Footprint {
    /// Removes the resources of dead runs, then creates a new directory for this cluster.
    pub fn begin() -> Result<Self> {
        sweep();
        let _creating = creating();
        let number = WORLDS.fetch_add(1, Ordering::Relaxed);
        let directory = std::env::temp_dir().join(format!("{PREFIX}{}-{number}", process::id()));
        fs::create_dir(&directory)?;
        let file = OpenOptions::new()
            .create(true)
            .append(true)
            .open(directory.join("footprint"))?;
        let owner = process::id();
        writeln!(&file, "owner {owner} {}", start_time(owner).unwrap_or_default())?;
        Ok(Self { directory, file })
    }

    pub fn directory(&self) -> &Path {
        &self.directory
    }

    /// Returns a name that is unique on this machine.
    pub fn name(&self, role: &str) -> String {
        let own = self
            .directory
            .file_name()
            .expect("the directory has a name")
            .to_string_lossy();
        format!("{own}-{role}")
    }

    /// Records a resource for cleanup. Call this before creating the resource. The exception is a process, which must
    /// be recorded right after it starts because its pid is not known earlier.
    pub fn note(&self, resource: &Resource) -> Result<()> {
        match resource {
            Resource::Namespace(name) => writeln!(&self.file, "namespace {name}"),
            Resource::Process(pid) => writeln!(&self.file, "process {pid} {}", start_time(*pid).unwrap_or_default()),
            Resource::Mount(path) => writeln!(&self.file, "mount {}", path.display()),
            Resource::Loop(path) => writeln!(&self.file, "loop {}", path.display()),
            Resource::Cgroup(path) => writeln!(&self.file, "cgroup {}", path.display()),
        }?;
        Ok(())
    }
}

impl Drop for Footprint {
    fn drop(&mut self) {
        remove(&self.directory);
    }
}

/// Removes the resources of runs whose process is dead.
pub fn sweep() {
    sweep_in(&std::env::temp_dir());
}

fn sweep_in(parent: &Path) {
    for directory in worlds(parent) {
        let text = fs::read_to_string(directory.join("footprint")).unwrap_or_default();
        let owner = text.lines().next().and_then(|line| line.strip_prefix("owner "));
        if owner.is_some_and(|owner| !is_same_process(owner)) {
            remove(&directory);
        }
    }
}

/// Holds off [`remove_own`] while the caller creates and records a resource. Never returns once that cleanup has begun,
/// because a resource that is created afterwards would be left behind. Calls must not be nested.
pub fn creating() -> RwLockReadGuard<'static, ()> {
    CREATION.read().unwrap_or_else(PoisonError::into_inner)
}

/// Removes the resources of this process, and blocks the creation of new ones. The signal handler calls this before it
/// exits.
pub fn remove_own() {
    std::mem::forget(CREATION.write());
    let own = format!("{PREFIX}{}-", process::id());
    for directory in worlds(&std::env::temp_dir()) {
        if directory
            .file_name()
            .is_some_and(|name| name.to_string_lossy().starts_with(&own))
        {
            remove(&directory);
        }
    }
}

fn worlds(parent: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(parent).into_iter().flatten().flatten();
    let paths = entries.map(|entry| entry.path());
    paths.filter(|path| path.join("footprint").is_file()).collect()
}

/// Removes resources in dependency order: processes hold mounts and namespaces, and mounts hold loop devices. Resources
/// that are already gone are ignored.
fn remove(directory: &Path) {
    let text = fs::read_to_string(directory.join("footprint")).unwrap_or_default();
    let of = |kind: &str| -> Vec<String> {
        let lines = text.lines().rev();
        lines
            .filter_map(|line| line.strip_prefix(kind)?.strip_prefix(' ').map(str::to_owned))
            .collect()
    };
    for process in of("process") {
        end(&process);
    }
    for mount in of("mount") {
        let _ = umount2(mount.as_str(), MntFlags::MNT_DETACH);
    }
    for device in of("loop") {
        let _ = run(&format!("losetup -d {device}"));
    }
    for namespace in of("namespace") {
        let _ = run(&format!("ip netns delete {namespace}"));
    }
    for cgroup in of("cgroup") {
        let _ = fs::remove_dir(cgroup);
    }
    let _ = fs::remove_dir_all(directory);
}

/// Kills the process that `line` records, and waits for it to exit. Does nothing if the pid now belongs to another
/// process.
fn end(line: &str) {
    let Some(pid) = line.split(' ').next().and_then(|pid| pid.parse::<i32>().ok()) else {
        return;
    };
    if !is_same_process(line) {
        return;
    }
    let _ = kill(Pid::from_raw(pid), Signal::SIGKILL);
    for _ in 0..200 {
        if !is_same_process(line) {
            return;
        }
        thread::sleep(Duration::from_millis(10));
    }
}

/// Returns whether the process given as `pid start-time` is alive. A zombie counts as dead.
fn is_same_process(line: &str) -> bool {
    let Some((pid, started)) = line.split_once(' ') else {
        return false;
    };
    let Ok(pid) = pid.parse() else { return false };
    start_time(pid).is_some_and(|now| now.to_string() == started) && state(pid) != Some('Z')
}

/// Returns field 22 of `/proc/PID/stat`: the start time in clock ticks since boot.
fn start_time(pid: u32) -> Option<u64> {
    after_name(pid)?.split(' ').nth(19)?.parse().ok()
}

/// Returns the process state as `ps` shows it: R, S, D, T, Z, ...
pub fn state(pid: u32) -> Option<char> {
    after_name(pid)?.chars().next()
}

/// Returns the fields of `/proc/PID/stat` after the name, which is in parentheses and may contain any character.
fn after_name(pid: u32) -> Option<String> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    Some(stat.rsplit_once(") ")?.1.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::process::Command;

    #[test]
    fn cleanup_kills_orphaned_processes_but_spares_a_process_that_reuses_a_pid() {
        let mut left = Command::new("sleep").arg("60").spawn().unwrap();
        let mut stranger = Command::new("sleep").arg("60").spawn().unwrap();
        let parent = tempfile::tempdir().unwrap();
        let directory = parent.path().join(format!("{PREFIX}test"));
        fs::create_dir_all(&directory).unwrap();
        let text = format!(
            "owner {} 1\nprocess {} {}\nprocess {} 1\n",
            process::id(),
            left.id(),
            start_time(left.id()).unwrap(),
            stranger.id()
        );
        fs::write(directory.join("footprint"), text).unwrap();
        sweep_in(parent.path());
        assert!(!directory.exists());
        assert!(left.wait().unwrap().code().is_none(), "it was not killed");
        assert_eq!(stranger.try_wait().unwrap(), None, "an unrelated process was killed");
        stranger.kill().unwrap();
        stranger.wait().unwrap();
    }

    #[test]
    fn cleanup_keeps_the_directory_of_a_running_cluster() {
        let world = Footprint::begin().unwrap();
        let directory = world.directory().to_owned();
        sweep();
        assert!(directory.exists());
        drop(world);
        assert!(!directory.exists());
    }
}
