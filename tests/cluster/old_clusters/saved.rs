//! The fixture of one release, `raft-node/tests/fixtures/clusters/VERSION.tar.xz`. It is never written again.
//!
//! ```text
//!   leader/ follower/ lagging/   the data directories, as SIGKILL left them
//!   leader.flags ...             each member's flags, without those for its data directory and client URL
//!   format                       the release's directory format, which tells its features
//!   acknowledged                 the writes of the final load that were acknowledged
//!   tail-kept.answers            the state that the release serves after a restart under the old leader
//!   tail-dropped.answers         the same under the follower
//!   backup.db, backup.answers    a backup file, and the state that it holds
//! ```

use std::{
    collections::HashSet,
    fs,
    path::{Path, PathBuf},
    process::Command,
    time::{Duration, Instant},
};

use dipper_client::{Client, ConnectOptions, Writes};
use tempfile::TempDir;
use testkit::{
    Cluster, Kind,
    files::{copy_tree, files_below},
    member::Member,
    old_data::fixture,
    ports::Port,
    process::stdout,
    rpc::{CALL_WITHIN, runtime},
};

pub const EXTENSION: &str = ".tar.xz";
/// The members, in the order in which a started cluster has them.
pub const ROLES: [&str; 3] = ["leader", "follower", "lagging"];
/// The first directory format of a release with users, membership changes and backups.
const USERS_FORMAT: u64 = 5;
/// The format of the first release with standbys and the history service.
pub const HISTORY_FORMAT: u64 = 6;
pub const ZONES_FORMAT: u64 = 7;
/// The first directory format with long leases that keep their age, and with moved prefixes.
pub const MOVES_FORMAT: u64 = 10;
/// The users and passwords to try. The first is root's, and the last is outdated.
pub const LOGINS: &[(&str, &str)] = &[("root", "root-1"), ("ann", "ann-2"), ("ann", "ann-1")];
/// The flags whose values each run chooses.
const LOCAL_FLAGS: [&str; 3] = ["--data-dir=", "--listen-client-urls=", "--advertise-client-urls="];
/// Maximum size of a packed fixture. It is small because fixtures are checked into the repository.
const PACKED_BYTES_MAX: u64 = 300 << 10;
const READY_WITHIN: Duration = Duration::from_mins(1);

/// The fate of the entries that only the old leader has.
#[derive(Clone, Copy)]
pub enum Tail {
    Kept,
    Dropped,
}

impl Tail {
    pub fn file(self) -> &'static str {
        match self {
            Self::Kept => "tail-kept.answers",
            Self::Dropped => "tail-dropped.answers",
        }
    }
}

/// An unpacked fixture.
pub struct Saved {
    pub format: u64,
    directory: TempDir,
}

impl Saved {
    /// Creates an empty fixture for a release with the directory format `format`.
    pub fn new(format: u64) -> Self {
        let saved = Self {
            format,
            directory: tempfile::tempdir().unwrap(),
        };
        saved.write("format", &format.to_string());
        saved
    }

    /// Unpacks the fixture `name`, except the files and directories that `omitted` names.
    pub fn unpack(name: &str, omitted: &[&str]) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let mut tar = Command::new("tar");
        tar.args(["--extract", "--no-same-owner", "--file"]).arg(packed(name));
        tar.args(omitted.iter().map(|name| format!("--exclude={name}")));
        stdout(tar.current_dir(&directory));
        let format = fs::read_to_string(directory.path().join("format")).unwrap();
        Self {
            format: format.parse().unwrap(),
            directory,
        }
    }

    pub fn pack(&self, name: &str) {
        let mut tar = Command::new("tar");
        // Only the largest dictionary reaches from one member's copy of a value to the next, across the padded WALs.
        tar.args([
            "--create",
            "--use-compress-program=xz -9",
            "--sort=name",
            "--numeric-owner",
            ".",
        ]);
        let output = tar.current_dir(&self.directory).output().unwrap();
        assert!(output.status.success(), "{}", output.stderr.escape_ascii());
        let bytes = output.stdout.len() as u64;
        assert!(bytes < PACKED_BYTES_MAX, "{bytes} bytes");
        fs::create_dir_all(fixture("clusters")).unwrap();
        fs::write(packed(name), output.stdout).unwrap();
    }

    /// Adds the directory and the flags of a member that has been killed.
    pub fn add_member(&self, role: &str, member: &Member) {
        let copy = self.path(role);
        copy_tree(&member.data_dir, &copy);
        for file in files_below(&copy) {
            // Neither holds data. RocksDB's info logs describe the machine, and the reserve is 256 MiB of zeros.
            let name = file.file_name().unwrap().to_string_lossy();
            if name.starts_with("LOG") || name == "RESERVE" {
                fs::remove_file(copy.join(file)).unwrap();
            }
        }
        let mut flags = member.arguments.clone();
        flags.retain(|flag| !is_local(flag));
        self.write(&format!("{role}.flags"), &flags.join("\n"));
    }

    /// Reserves the stored peer ports, so that the kernel hands out none of them for another purpose.
    pub fn reserve_peer_ports(&self) -> [Port; 3] {
        ROLES.map(|role| Port::try_reserve(self.peer_port(role)).expect("a free port in a new network namespace"))
    }

    fn peer_port(&self, role: &str) -> u16 {
        let flags = self.read(&format!("{role}.flags"));
        let port = flags
            .lines()
            .find_map(|flag| flag.strip_prefix("--listen-peer-urls=http://127.0.0.1:"));
        port.expect("a peer URL").parse().unwrap()
    }

    /// Prepares members of `kind` on the directories, which `place` copies or moves. Their peer ports must be reserved.
    pub fn prepare(&self, kind: &Kind, place: impl Fn(&Path, &Path)) -> Cluster {
        let mut cluster = Cluster::prepare(&std::env::temp_dir(), kind, 3, &[]);
        for (i, role) in ROLES.into_iter().enumerate() {
            let member = cluster.member_mut(i);
            member.arguments.retain(|flag| is_local(flag));
            let flags = self.read(&format!("{role}.flags"));
            member.arguments.extend(flags.lines().map(str::to_owned));
            member.peer_url = format!("http://127.0.0.1:{}", self.peer_port(role));
            place(&self.path(role), &member.data_dir);
        }
        cluster
    }

    /// Starts this build on the directories, which leave the fixture.
    pub fn start(&self, tail: Tail) -> Cluster {
        let mut cluster = self.prepare(&Kind::Dipper, |from, to| fs::rename(from, to).unwrap());
        self.start_prepared(&mut cluster, tail);
        cluster
    }

    /// Starts the members in the order that gives the tail its fate. The lagging member cannot win an election, so its
    /// first peer does.
    pub fn start_prepared(&self, cluster: &mut Cluster, tail: Tail) {
        let stages: [&[usize]; 2] = match tail {
            Tail::Kept => [&[0, 2], &[1]],
            Tail::Dropped => [&[1, 2], &[0]],
        };
        for stage in stages {
            for &i in stage {
                cluster.restart(i);
            }
            for &i in stage {
                // Readiness includes a linearizable read, so the new leader has committed its whole log by then.
                let is_ready = |cluster: &Cluster| matches!(cluster.http(i, "/readyz"), Ok((200, _)));
                let ready = cluster.await_condition(i, Instant::now() + READY_WITHIN, is_ready);
                ready.unwrap_or_else(|why| panic!("format {}, the {} member: {why}", self.format, ROLES[i]));
            }
        }
    }

    /// Returns the state that the release served, which has every acknowledged write.
    pub fn expected(&self, tail: Tail) -> String {
        let expected = self.read(tail.file());
        self.assert_has_acknowledged_writes(&expected);
        expected
    }

    /// Asserts that `state` has an event for each acknowledged write, with its revision, key and value.
    pub fn assert_has_acknowledged_writes(&self, state: &str) {
        let events = state.lines().filter_map(|line| Some(line.split_once(" create ")?.0));
        let events: HashSet<&str> = events.collect();
        for write in self.read("acknowledged").lines() {
            assert!(events.contains(write), "an acknowledged write is lost: {write}");
        }
    }

    pub fn has_users(&self) -> bool {
        self.format >= USERS_FORMAT
    }

    /// Returns a client that uses only member `i`, as root if the release has users.
    pub fn client(&self, cluster: &Cluster, i: usize) -> Client {
        client(cluster, i, self.has_users().then_some(LOGINS[0]))
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    pub fn read(&self, name: &str) -> String {
        fs::read_to_string(self.path(name)).unwrap()
    }

    pub fn write(&self, name: &str, text: &str) {
        fs::write(self.path(name), text).unwrap();
    }
}

/// Returns a client that uses only member `i`.
pub fn client(cluster: &Cluster, i: usize, login: Option<(&str, &str)>) -> Client {
    let _inside = runtime().enter();
    let options = ConnectOptions {
        call_deadline: CALL_WITHIN,
        writes: Writes::ToEndpoints,
        ..ConnectOptions::default()
    };
    let builder = Client::builder().endpoints([cluster.client_url(i)]).options(options);
    let builder = match login {
        Some((name, password)) => builder.user(name, password),
        None => builder,
    };
    builder.lazy().unwrap()
}

pub fn packed(name: &str) -> PathBuf {
    fixture(&format!("clusters/{name}{EXTENSION}"))
}

fn is_local(flag: &str) -> bool {
    LOCAL_FLAGS.iter().any(|name| flag.starts_with(name))
}
