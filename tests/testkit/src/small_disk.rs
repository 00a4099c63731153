//! A small disk for a member: a tmpfs or btrfs in a private mount namespace. A helper process keeps the namespace alive
//! across member restarts. The disk disappears when that process exits.
//!
//! Slow and failing disks are tested in `jepsen`.

use std::{
    fs::{self, DirBuilder, File},
    io::{BufRead, BufReader},
    os::unix::fs::DirBuilderExt,
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
};

use rustix::fs::{FallocateFlags, fallocate, statvfs};

use crate::member::Member;

/// Maximum lifetime of the disk, so that a hung test does not leak it.
const HELD_SECONDS_MAX: u32 = 900;
/// Number of bytes allocated per step when filling the disk. Free space is rechecked after each step, because the
/// member may be writing at the same time.
const FILL_STEP_BYTES: u64 = 256 << 10;

pub struct SmallDisk {
    holder: Child,
    at: PathBuf,
}

impl SmallDisk {
    /// Creates the directory `at` and mounts a disk of `mebibytes` on it. Requires root.
    pub fn mount(at: &Path, mebibytes: u64) -> SmallDisk {
        Self::hold(
            at,
            &format!(r#"mount -t tmpfs -o size={mebibytes}m,mode=700 small-disk "$0""#),
        )
    }

    /// Like [`Self::mount`], for a disk that holds at most `inodes` files and directories.
    pub fn mount_with_inodes(at: &Path, mebibytes: u64, inodes: u64) -> SmallDisk {
        let options = format!("size={mebibytes}m,nr_inodes={inodes},mode=700");
        Self::hold(at, &format!(r#"mount -t tmpfs -o {options} small-disk "$0""#))
    }

    /// Like [`Self::mount`], with btrfs. The mount hides its own image. Also requires a loop device and btrfs-progs.
    pub fn mount_btrfs(at: &Path, mebibytes: u64) -> SmallDisk {
        let create = format!(r#"truncate -s {mebibytes}M "$0/image" && mkfs.btrfs -q "$0/image" >&2"#);
        Self::hold(
            at,
            &format!(r#"{create} && mount -o loop "$0/image" "$0" && chmod 700 "$0""#),
        )
    }

    /// Runs the shell command `mount`, in which `$0` is the directory `at`.
    fn hold(at: &Path, mount: &str) -> SmallDisk {
        DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(at)
            .expect("the mount point");
        let script = format!("{mount} && echo mounted && exec sleep {HELD_SECONDS_MAX}");
        let mut holder = Command::new("unshare")
            .args(["--mount", "sh", "-c", &script])
            .arg(at)
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .spawn()
            .expect("unshare is installed");
        let mut first_line = String::new();
        let stdout = holder.stdout.take().expect("it is piped");
        BufReader::new(stdout)
            .read_line(&mut first_line)
            .expect("the helper's output");
        assert_eq!(first_line, "mounted\n", "cannot mount a disk: this test requires root");
        let at = at.to_owned();
        SmallDisk { holder, at }
    }

    /// Changes the command line of `member` so that later starts run in the disk's mount namespace.
    pub fn serve(&self, member: &mut Member) {
        let arguments = ["--target", &self.holder.id().to_string(), "--mount", "--"].map(str::to_owned);
        let binary = std::mem::replace(&mut member.binary, PathBuf::from("nsenter"));
        let binary = binary.into_os_string().into_string().expect("a UTF-8 path");
        member.arguments.splice(0..0, arguments.into_iter().chain([binary]));
    }

    /// Returns the disk's path as seen from the test process.
    pub fn path(&self) -> PathBuf {
        let root = PathBuf::from(format!("/proc/{}/root", self.holder.id()));
        root.join(self.at.strip_prefix("/").expect("an absolute path"))
    }

    pub fn free_bytes(&self) -> u64 {
        let stat = statvfs(self.path()).expect("it is mounted");
        stat.f_bavail * stat.f_frsize
    }

    fn ballast(&self) -> PathBuf {
        self.path().join("of-somebody-else")
    }

    /// Extends a ballast file until `left_bytes` remain free. It does not take the space that a member frees meanwhile.
    pub fn fill(&self, left_bytes: u64) {
        let file = File::options().create(true).append(true).open(self.ballast());
        let file = file.expect("creating the ballast file");
        let mut taken = file.metadata().expect("the ballast file exists").len();
        let end = taken + self.free_bytes().saturating_sub(left_bytes);
        loop {
            let step = self
                .free_bytes()
                .saturating_sub(left_bytes)
                .min(FILL_STEP_BYTES)
                .min(end - taken);
            if step == 0 {
                return;
            }
            match fallocate(&file, FallocateFlags::empty(), taken, step) {
                Ok(()) => taken += step,
                // A member has written meanwhile.
                Err(rustix::io::Errno::NOSPC) if self.free_bytes() < step => {}
                Err(error) => panic!("cannot extend the ballast file: {error}"),
            }
        }
    }

    /// Removes the ballast file.
    pub fn empty(&self) {
        fs::remove_file(self.ballast()).expect("it was filled");
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        // `kill` fails only if the process has already exited. `wait` reaps it either way.
        let _ = self.holder.kill();
        let _ = self.holder.wait();
    }
}
