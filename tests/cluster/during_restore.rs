//! What the other features do during and after a restore into the running cluster.
#![allow(clippy::float_cmp, reason = "these metrics are whole numbers")]

mod archive;
mod clients;
mod founding;
mod members;
mod record;
mod reports;

use std::process::{Command, Stdio};

use dipper_client::{
    Client,
    restore::{Phase, RestoreClear, RestoreClose, RestoreStatusRequest, RestoreStep, Step},
};
use testkit::{
    copies::State,
    ctl::dipperctl_path,
    process::KillOnDrop,
    rpc::block_on,
    site::{PASSWORD, STEP, Site},
    wait::wait_for,
};

const SOURCE: &str = "'/backups/of monday.db'";
const WAY_BACK: &str = "/backups/before-restore.db";
const NO_LEADER: &str = "etcdserver: no leader";

/// A restore whose steps the test takes itself, so that the cluster stays in each phase.
struct Stalled(Client);

impl Stalled {
    /// Closes the cluster to writes, through member 0.
    fn close(site: &Site) -> Self {
        let restore = Self(site.client(0));
        wait_for("the cluster version", || {
            block_on(restore.0.restore_status(RestoreStatusRequest::default())).is_ok_and(|status| status.is_supported)
        });
        restore.take(Step::Close(RestoreClose {
            timeout_ms: 600_000,
            source: SOURCE.to_owned(),
            ..RestoreClose::default()
        }));
        restore
    }

    /// Deletes all keys.
    fn clear(&self) {
        let status = block_on(self.0.restore_status(RestoreStatusRequest::default())).unwrap();
        let clear = RestoreClear {
            revision: status.header.unwrap().revision + STEP,
            way_back: WAY_BACK.to_owned(),
            ..RestoreClear::default()
        };
        assert_eq!(self.take(Step::Clear(clear)), Phase::Loading);
    }

    fn take(&self, step: Step) -> Phase {
        let step = RestoreStep {
            id: 1,
            step: Some(step),
        };
        block_on(self.0.restore_step(&step)).unwrap().restore.unwrap().phase()
    }
}

/// Returns the state of member `i` that a restore must bring back.
fn restorable(site: &Site, i: usize) -> State {
    State::with_logins(site.cluster.client_url(i), &[("root", PASSWORD)]).without_numbering()
}

/// Writes keys without a lease through member `i`.
fn fill(site: &Site, i: usize, round: &str) {
    let client = site.client(i);
    block_on(async {
        client.put("large", round.repeat(10_000)).await.unwrap();
        client.put("key", round.to_owned()).await.unwrap();
        client.put(format!("only/{round}"), "").await.unwrap();
    });
}

/// Saves a snapshot of member 0, and returns its path.
fn save(site: &Site) -> String {
    let path = site.path("backup.db");
    site.run(0, &format!("snapshot save {path}"));
    path
}

/// Runs `dipperctl restore` through member 0.
fn restore(site: &Site, backup: &str) -> String {
    site.run(0, &format!("restore {backup} --yes --undo-dir {}", site.path("")))
}

/// Starts a restore that stays closed for the holder of a lock, and returns once it is committed.
fn restore_slowly(site: &Site, backup: &str, closed_for_s: i64) -> KillOnDrop {
    let client = site.client(0);
    let lease = block_on(client.lease_grant(3 * closed_for_s)).unwrap().id;
    block_on(client.put(format!("slow/{lease:x}"), "").lease(lease).send()).unwrap();
    let mut command = Command::new(dipperctl_path());
    command.args(["--endpoints", site.cluster.client_url(0), "restore", backup, "--yes"]);
    command.args(["--lock-wait", &format!("{closed_for_s}s"), "--undo-dir", &site.path("")]);
    // A killed command leaves its scratch data behind.
    command.env("TMPDIR", site.cluster.directory());
    let child = KillOnDrop(command.stdout(Stdio::piped()).spawn().unwrap());
    wait_for("the commit", || {
        let status = block_on(client.restore_status(RestoreStatusRequest::default())).unwrap();
        status.restore.is_some_and(|restore| restore.phase() == Phase::Swapping)
    });
    child
}

/// Ends the lock of [`restore_slowly`].
fn release_slow_lock(site: &Site, i: usize) {
    block_on(site.client(i).delete("slow/").prefix().send()).unwrap();
}

/// Returns the path of a new directory of the test.
fn directory(site: &Site, name: &str) -> String {
    let path = site.path(name);
    std::fs::create_dir(&path).unwrap();
    path
}

fn await_metric(site: &Site, i: usize, name: &str, is_reached: impl Fn(f64) -> bool) {
    wait_for(name, || {
        let page = site.cluster.http(i, "/metrics").map(|(_, page)| page);
        page.is_ok_and(|page| testkit::files::metric(&page, name).is_some_and(&is_reached))
    });
}

/// Waits until member 0 has found its current revision in the archive.
fn await_archived(site: &Site) {
    let revision = site.state(0).0;
    await_metric(site, 0, "dipper_archive_restorable_revision", |archived| {
        archived >= revision as f64
    });
}

#[track_caller]
fn assert_contains(text: &str, part: &str) {
    assert!(text.contains(part), "{part:?} is not in:\n{text}");
}
