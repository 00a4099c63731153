//! The background jobs: scheduled backups, the archive, compaction, lease expiry and automatic membership.

use std::{
    collections::BTreeSet,
    fs,
    path::{Path, PathBuf},
    thread::sleep,
    time::{Duration, Instant},
};

use super::{
    cell::HUNG_AFTER,
    expectations::{Class, State},
    scene::{BACKUP_INTERVAL, Scene, VOTERS},
    seed::{self, NEW_VALUE, RETAINED_REVISIONS, SHORT_LEASE},
};

const REVISION: &str = "etcd_debugging_mvcc_current_revision";
/// Time that a backup may take.
const MARGIN: Duration = Duration::from_secs(2);
/// Time for a member to rejoin and to be promoted, or to catch up.
const HEALS_WITHIN: Duration = Duration::from_mins(1);

/// The observations at the start of a state.
pub struct Jobs {
    began: Instant,
    /// The backups that had been written or begun.
    backups: BTreeSet<PathBuf>,
    leases: Option<f64>,
}

impl Jobs {
    pub fn observe(scene: &Scene) -> Self {
        Self {
            began: Instant::now(),
            backups: backup_files(scene).map(|path| finished_name(&path)).collect(),
            leases: scene.metric(scene.subject, "dipper_leases"),
        }
    }

    /// Checks what the jobs have done during the state.
    pub fn faults(&self, scene: &Scene) -> Vec<String> {
        // A job that must not act gets the time to do so.
        sleep((BACKUP_INTERVAL + MARGIN).saturating_sub(self.began.elapsed()));
        describe([
            ("scheduled backups", self.scheduled_backups(scene)),
            ("the archive", archive(scene)),
            ("compaction", compaction(scene)),
            ("lease expiry", self.lease_expiry(scene)),
            ("automatic membership", members_are_kept(scene)),
        ])
    }

    /// A member writes current backups, or else none and says so.
    fn scheduled_backups(&self, scene: &Scene) -> Result<(), String> {
        let is_stale = |backup: &Vec<u8>| !backup.windows(NEW_VALUE.len()).any(|part| part == NEW_VALUE.as_bytes());
        let new = || {
            let finished = backup_files(scene).filter(|path| path.extension() == Some("db".as_ref()));
            let new = finished.filter(|path| !self.backups.contains(path));
            new.map(|path| fs::read(path).unwrap()).collect::<Vec<_>>()
        };
        if new().iter().any(is_stale) {
            return Err("a new backup lacks an acknowledged write".to_owned());
        }
        if scene.state.serves(Class::Backup) {
            return eventually("no backup is written", HUNG_AFTER, || !new().is_empty());
        }
        // They wait for a restore, which has its own alert.
        let is_reported = || {
            let gauges = ["dipper_backup_failing", "dipper_restore_cleared"];
            gauges.iter().any(|name| scene.metric(scene.subject, name) > Some(0.0))
        };
        eventually("no metric reports that they fail", HUNG_AFTER, is_reported)
    }

    /// A lease ends if and only if its cluster can delete keys. A standby ends it when its source does.
    fn lease_expiry(&self, scene: &Scene) -> Result<(), String> {
        if !is_frozen(scene.state) {
            return eventually("the lease does not expire", HUNG_AFTER, || has_expired(scene));
        }
        match scene.metric(scene.subject, "dipper_leases") {
            leases if leases == self.leases => Ok(()),
            leases => Err(format!("{:?} leases have become {leases:?}", self.leases)),
        }
    }
}

/// Checks that the jobs resume after the state, and that automatic membership repairs what the cells have changed.
pub fn faults_afterwards(scene: &Scene) -> Vec<String> {
    let is_whole = || {
        let members = scene.peer().member_list().map_or_default(|list| list.members);
        let voters = members.iter().filter(|one| !one.is_learner && !one.name.is_empty());
        !scene.is_automatic() || voters.count() == VOTERS
    };
    let expiry = eventually("the lease outlives the state", HUNG_AFTER, || has_expired(scene));
    let membership = eventually("the removed voter does not return", HEALS_WITHIN, is_whole);
    describe([("lease expiry", expiry), ("automatic membership", membership)])
}

/// Returns whether no key or lease of the cluster may change.
fn is_frozen(state: State) -> bool {
    matches!(
        state,
        State::NoQuorum | State::Corrupt | State::ClosedByMove | State::Restoring
    )
}

/// The archive is intact, and holds the cluster's revision. A standby writes none, and claims none.
fn archive(scene: &Scene) -> Result<(), String> {
    if scene.state == State::Following {
        let is_claimed = scene.metric(0, "dipper_archive_restorable_revision") > Some(0.0);
        return if is_claimed {
            Err("it claims a revision".to_owned())
        } else {
            Ok(())
        };
    }
    if !matches!(scene.state, State::NoQuorum | State::Restoring) {
        let revision = scene.metric(0, REVISION);
        let is_archived = || scene.metric(0, "dipper_archive_restorable_revision") >= revision;
        eventually("it falls behind", HUNG_AFTER, is_archived)?;
    }
    let (archive, revision) = (scene.path("archive"), scene.new_revision);
    seed::run(scene.subject_url(), &format!("snapshot verify --from {archive}"));
    let line = format!(
        "snapshot restore --from {archive} --revision {revision} --data-dir {}",
        scene.path("restored")
    );
    seed::run(scene.subject_url(), &line);
    Ok(())
}

/// The history has the configured length. A frozen cluster may keep more. A restore and a fill bring none.
fn compaction(scene: &Scene) -> Result<(), String> {
    let kept = |i| Some(scene.metric(i, REVISION)? - scene.metric(i, "etcd_debugging_mvcc_compact_revision")?);
    let wanted = Some(RETAINED_REVISIONS as f64);
    match scene.state {
        State::Restoring | State::Following if kept(0) <= wanted => Ok(()),
        state if is_frozen(state) && kept(scene.subject) >= wanted => Ok(()),
        _ => eventually("the history has another length", HUNG_AFTER, || kept(0) == wanted),
    }
}

/// No state makes the cluster replace or remove a voter.
fn members_are_kept(scene: &Scene) -> Result<(), String> {
    let members = scene.cluster.rpc(scene.witness()).local_member_list().unwrap().members;
    let voters = members.iter().filter(|one| !one.is_learner);
    if voters.map(|one| one.id).collect::<BTreeSet<_>>() == scene.voter_ids.iter().copied().collect() {
        return Ok(());
    }
    Err(format!("the voters have changed: {members:?}"))
}

fn has_expired(scene: &Scene) -> bool {
    let leases = scene.peer().lease_leases();
    leases.is_ok_and(|list| list.leases.iter().all(|lease| lease.id != SHORT_LEASE))
}

fn backup_files(scene: &Scene) -> impl Iterator<Item = PathBuf> {
    let entries = fs::read_dir(scene.path("backups")).into_iter().flatten();
    entries.map(|entry| entry.unwrap().path())
}

fn finished_name(path: &Path) -> PathBuf {
    path.to_str().unwrap().trim_end_matches(".part").into()
}

/// Waits for `is_done`. Unlike `Wait`, it returns the `fault`, so that the other cells are still judged.
fn eventually(fault: &str, timeout: Duration, is_done: impl Fn() -> bool) -> Result<(), String> {
    let began = Instant::now();
    while !is_done() {
        if began.elapsed() > timeout {
            return Err(fault.to_owned());
        }
        sleep(Duration::from_millis(200));
    }
    Ok(())
}

fn describe<const N: usize>(results: [(&str, Result<(), String>); N]) -> Vec<String> {
    let faults = results
        .into_iter()
        .filter_map(|(job, result)| Some((job, result.err()?)));
    faults.map(|(job, fault)| format!("FAULT of {job}: {fault}")).collect()
}
