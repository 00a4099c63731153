//! Helpers that copy and corrupt a stopped member's files, and then restart the member.
//!
//! The helpers only report what happened. Each test decides which outcome is correct.

use std::{
    collections::BTreeMap,
    fs::{self, DirBuilder},
    os::unix::fs::{DirBuilderExt, FileExt},
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use crate::{member::Member, rpc::Rpc};

/// Maximum time for a starting member to either serve requests or exit.
const DECIDES_WITHIN: Duration = Duration::from_mins(1);

/// Copies a directory recursively. The copy has mode 0700, which a member requires.
pub fn copy_tree(from: &Path, to: &Path) {
    DirBuilder::new().mode(0o700).create(to).expect("the copy's directory");
    for entry in fs::read_dir(from).expect("a directory to copy") {
        let entry = entry.expect("an entry of it");
        let place = to.join(entry.file_name());
        if entry.file_type().expect("its type").is_dir() {
            copy_tree(&entry.path(), &place);
        } else {
            fs::copy(entry.path(), place).expect("a copy of a file");
        }
    }
}

/// Replaces the directory `to` with a copy of `from`.
pub fn replace_tree(from: &Path, to: &Path) {
    if to.exists() {
        fs::remove_dir_all(to).expect("removing a test's own directory");
    }
    copy_tree(from, to);
}

/// Deletes everything in `directory`, in which a running member may still create files.
pub fn empty(directory: &Path) {
    crate::wait::Wait::up_to(std::time::Duration::from_mins(1)).until("an empty directory", || {
        for path in entry_names(directory).iter().map(|name| directory.join(name)) {
            drop(fs::remove_dir_all(&path).or_else(|_| fs::remove_file(&path)));
        }
        entry_names(directory).is_empty()
    });
}

/// Returns the relative paths of all files below `root`, sorted.
pub fn files_below(root: &Path) -> Vec<PathBuf> {
    let mut found = Vec::new();
    let mut open = vec![root.to_owned()];
    while let Some(directory) = open.pop() {
        for entry in fs::read_dir(&directory).expect("a directory of a member") {
            let path = entry.expect("an entry of it").path();
            if path.is_dir() {
                open.push(path);
            } else {
                found.push(path.strip_prefix(root).expect("it is below it").to_owned());
            }
        }
    }
    found.sort();
    found
}

/// Returns the contents of all files below `root`, by relative path.
pub fn contents(root: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let read = |path: PathBuf| (path.clone(), fs::read(root.join(path)).unwrap());
    files_below(root).into_iter().map(read).collect()
}

/// Returns the names of the files and directories in `directory`, sorted.
pub fn entry_names(directory: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(directory).unwrap();
    let mut names: Vec<PathBuf> = entries.map(|entry| entry.unwrap().file_name().into()).collect();
    names.sort();
    names
}

/// A way to corrupt a file.
#[derive(Clone, Copy, Debug)]
pub enum Fault {
    /// Flips one bit of the byte at this offset.
    Flip(u64),
    /// Truncates the file to this length.
    Truncate(u64),
}

/// Applies `fault` to `file`.
pub fn damage(file: &Path, fault: Fault) {
    match fault {
        Fault::Flip(at) => flip_bit(file, at),
        Fault::Truncate(length) => {
            let file = fs::OpenOptions::new().write(true).open(file).expect("a file to cut");
            file.set_len(length).expect("a cut");
        }
    }
}

/// Flips the lowest bit of the byte at offset `at`. A second call restores it.
pub fn flip_bit(file: &Path, at: u64) {
    let file = fs::OpenOptions::new()
        .read(true)
        .write(true)
        .open(file)
        .expect("a file to damage");
    let mut byte = [0];
    file.read_exact_at(&mut byte, at).expect("a byte to damage");
    byte[0] ^= 1;
    file.write_all_at(&byte, at).expect("a damaged byte");
}

/// Outcome of starting a member.
#[derive(Debug)]
pub enum Started {
    /// The process exited before it served requests. Holds the log output of this start.
    Refused(String),
    /// The member serves requests.
    Serves,
}

/// Starts a member and waits until it serves or exits.
pub fn start(member: &mut Member) -> Started {
    let from = member.log_text().len();
    member.spawn();
    let rpc = Rpc::connect(&member.client_url);
    let deadline = Instant::now() + DECIDES_WITHIN;
    loop {
        if member.exited().is_some() {
            return Started::Refused(log_from(member, from));
        }
        if rpc.serves() {
            return Started::Serves;
        }
        assert!(
            Instant::now() < deadline,
            "the member neither serves nor exits:\n{}",
            member.log_tail()
        );
        // Poll, because there is no startup event to wait for.
        std::thread::sleep(Duration::from_millis(20));
    }
}

/// Returns the part of the member's log that starts at byte offset `from`.
pub fn log_from(member: &Member, from: usize) -> String {
    member.log_text().get(from..).unwrap_or_default().to_owned()
}

/// Returns the first sample of the metric `name` in Prometheus text output.
pub fn metric(page: &str, name: &str) -> Option<f64> {
    let line = page.lines().find(|line| {
        line.strip_prefix(name)
            .is_some_and(|rest| rest.starts_with(' ') || rest.starts_with('{'))
    })?;
    line.rsplit(' ').next()?.parse().ok()
}

/// Raises this process's soft limit on open files to the hard limit. Panics if the hard limit is below `needed`. The
/// limit is never lowered again, so tests on other threads are not disturbed.
pub fn require_open_files(needed: u64) {
    let maximum = getrlimit(Resource::Nofile).maximum;
    assert!(
        maximum.is_none_or(|maximum| maximum >= needed),
        "this test needs {needed} open files: raise the hard limit (`ulimit -Hn`)"
    );
    let current = maximum;
    setrlimit(Resource::Nofile, Rlimit { current, maximum }).expect("the soft limit can be raised to the hard limit");
}

/// Returns the resident memory of a process, in bytes.
pub fn resident_bytes(pid: u32) -> u64 {
    status_bytes(pid, "VmRSS:")
}

/// Returns the peak resident memory of a process, in bytes. Unlike sampling, this cannot miss a spike.
pub fn resident_bytes_peak(pid: u32) -> u64 {
    status_bytes(pid, "VmHWM:")
}

fn status_bytes(pid: u32, name: &str) -> u64 {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).expect("a running process");
    let line = status.lines().find(|line| line.starts_with(name));
    let kib = line.and_then(|line| line.split_whitespace().nth(1)?.parse::<u64>().ok());
    kib.expect("a size in kB") << 10
}
