//! Helpers for the generators of the fixtures that a release writes. `scripts/save-fixtures` runs those.

use std::{
    env,
    fmt::Write as _,
    path::{Path, PathBuf},
    process::Command,
};

use proto::follow::MoveStatusResponse;

use crate::{Cluster, Kind, process::stdout};

/// How far the clocks of a fixture's members are behind. The fixture's times are then past even on a machine with a
/// wrong clock, and a test sees aged data from the first day.
pub const AGE_SECONDS: u64 = 2 * 365 * 86_400;

/// The release that writes a fixture.
pub struct Release {
    /// The name of the fixture, usually the release's version.
    pub name: String,
    /// The release's newest directory format.
    pub format: u64,
    pub dipper: PathBuf,
}

impl Release {
    /// Reads the variables that `scripts/save-fixtures` sets.
    pub fn from_environment() -> Self {
        let variable = |name| env::var(name).unwrap_or_else(|_| panic!("{name} is unset: run scripts/save-fixtures"));
        Self {
            name: variable("FIXTURE_NAME"),
            format: variable("FIXTURE_FORMAT").parse().expect("a format version"),
            dipper: variable("FIXTURE_DIPPER").into(),
        }
    }

    /// Prepares members of this release, whose clocks are [`AGE_SECONDS`] behind.
    pub fn prepare(&self, members: usize, flags: &[&str]) -> Cluster {
        let binary = self.dipper.clone();
        let mut cluster = Cluster::prepare(&env::temp_dir(), &Kind::Other { binary }, members, flags);
        (0..members).for_each(|i| cluster.member_mut(i).skew_clock(-AGE_SECONDS.cast_signed()));
        cluster
    }

    /// Runs the release's `dipperctl`, which must succeed.
    pub fn dipperctl(&self, arguments: &[&str]) {
        stdout(Command::new(self.dipper.with_file_name("dipperctl")).args(arguments));
    }

    /// Moves the keys with `prefix` from the cluster at `source` to a temporary one, and removes their old copy.
    /// `root` is `NAME:PASSWORD` if authentication is enabled.
    pub fn move_away(&self, source: &str, root: Option<&str>, prefix: &str) {
        let login = root.map_or(Vec::new(), |root| vec!["--user", root]);
        let destination_login = root.map_or(Vec::new(), |root| vec!["--dest-user", root]);
        let mut destination = self.prepare(1, &[]);
        destination.start_all_and_probe("/readyz");
        for option in ["--max-pause=1m", "--remove-copy"] {
            let command = ["--endpoints", source, "move", "--prefix", prefix, option];
            self.dipperctl(&[&command[..], &login, &destination_login, &[destination.client_url(0)]].concat());
        }
    }
}

/// Returns the path of `name` among the fixtures.
pub fn fixture(name: &str) -> PathBuf {
    let fixtures = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../raft-node/tests/fixtures");
    fixtures.join(name)
}

/// Returns one line for each move from a cluster. Fixtures store the text, so its format must not change.
pub fn describe_moves(status: &MoveStatusResponse) -> String {
    let mut text = String::new();
    for one in status.moves.iter().flat_map(|all| &all.moves) {
        let prefixes: Vec<_> = one.prefixes.iter().map(|key| key.escape_ascii().to_string()).collect();
        writeln!(
            text,
            "move {:x} of {prefixes:?} to {} ({:x}) at {}: confirmed {}, finished {}, removed at {}",
            one.id,
            one.destination,
            one.destination_id,
            one.revision,
            one.is_confirmed,
            one.is_finished,
            one.removed_at
        )
        .unwrap();
    }
    text
}
