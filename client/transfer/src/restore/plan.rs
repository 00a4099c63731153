//! Decides the steps of a staged restore, without I/O. `jepsen/transfers` runs this against real stores.
//!
//! ```text
//!   prepare --> upload --> catch up --> upload --> close --> catch up --> upload --> way back --> commit
//!                          |--- until quick ---|
//!   |-------------- the cluster serves --------|   |------------- it refuses writes ------------|
//! ```
//! Any failure before the commit changes nothing.

use std::{sync::Arc, time::Duration};

use host::snapshots::Import;
use kv::{
    View,
    backup::{Difference, LeasePolicy, MovesChanged, Summary},
    engine::Engine,
};
use proto::{
    STAGED_RESTORES_FROM,
    node::{
        Custody, EnableAuth, Restore, RestoreClose, RestoreCommit, RestorePrepare, RestoreStage, RestoreUsers,
        RestoredBackup,
    },
    restore::RestoreStatusResponse,
};

use crate::copy::rounds::Rounds;

/// The time after the last heartbeat at which a closed cluster reopens. It outlasts a request that waits for a dead leader.
pub const REOPENS_AFTER: Duration = Duration::from_secs(15);
/// The time after the last heartbeat at which the cluster drops the staged chunks.
pub const DROPPED_AFTER: Duration = Duration::from_mins(1);
/// Maximum number of users or roles in one step.
const USERS_PER_STEP: usize = 256;

/// The way in which a cluster is restored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Route {
    /// The difference is staged while the cluster serves.
    Staged,
    /// The cluster has never had a key, or a restore has cleared it. The backup is loaded directly.
    Empty,
    /// The cluster is in use, but its version allows no staging. It is closed, saved, cleared and loaded.
    Upgrading,
}

impl Route {
    /// Returns the route for the cluster with `status`. `loses_users` says that the backup's users replace its own.
    pub fn of(status: &RestoreStatusResponse, loses_users: bool) -> Self {
        if is_cleared(status) || (status.header.unwrap_or_default().revision <= 1 && !loses_users) {
            Self::Empty
        } else if status.cluster_version >= STAGED_RESTORES_FROM {
            Self::Staged
        } else {
            Self::Upgrading
        }
    }
}

/// Returns whether an unfinished restore has deleted the cluster's keys, so that only another command can open it.
pub fn is_cleared(status: &RestoreStatusResponse) -> bool {
    status.restore.as_ref().is_some_and(Restore::is_cleared)
}

/// Returns the reason why the cluster with `status` cannot be restored now, if there is one.
pub fn obstacle(status: &RestoreStatusResponse) -> Option<&'static str> {
    let custody = Custody::of(false, status.follows, status.restore.as_ref());
    let mut moves = status.moves.iter().flat_map(|table| &table.moves);
    if custody.is_standby() && !custody.is_partial() {
        Some(
            "this cluster is a standby of another one. To restore into it, open it first with `dipperctl follow --end`",
        )
    } else if custody.is_partial() && !is_cleared(status) {
        Some("the cluster is finishing another restore. Wait until it is open; `dipperctl doctor` names that restore")
    } else if moves.any(|moved| !moved.phase().has_finished()) {
        Some("a move of prefixes is unfinished. Finish or abandon it first; `dipperctl doctor` has the commands")
    } else {
        None
    }
}

/// Returns whether the cluster with `status` shows that it continues the history of `backup`. Its ID and URLs do not,
/// because they survive a wipe. `keys_then` is its number of keys at the backup's revision, if it still knows that.
pub fn continues<E: Engine>(
    status: &RestoreStatusResponse,
    backup: &View<E>,
    summary: &Summary,
    keys_then: Option<u64>,
) -> bool {
    // That restore has made the same decision.
    let is_restored_since = status.restores.iter().any(|record| record.revision > backup.revision());
    !summary.has_other_history
        && (summary.has_common_key || is_restored_since || keys_then == Some(backup.keys_total()))
}

/// The operator's request, with what the checks have found.
#[derive(Clone, Debug, Default)]
pub struct Request {
    /// The arguments that select the backup.
    pub source: String,
    pub backup: RestoredBackup,
    pub leases: LeasePolicy,
    /// The longest time for which the cluster stays closed so that the holders of ended leases find out.
    pub lock_wait: Duration,
    /// The highest revision that the backup, an archive or the operator has shown.
    pub seen_revision: i64,
    /// Whether the backup may be from another history than the cluster's.
    pub is_other_history: bool,
    pub takes_users: bool,
    pub users: RestoreUsers,
    pub enables_auth: bool,
}

impl Request {
    /// Returns whether clients may have seen revisions that a cluster at `revision` has not.
    pub fn may_lack_writes(&self, revision: i64) -> bool {
        (self.is_other_history || self.seen_revision > revision) && !kv::mutants::is("restore-trusts-its-revision")
    }

    /// Returns the revision far above all that were shown, for a cluster at `revision`.
    pub fn raised(&self, revision: i64) -> i64 {
        Import::above(self.seen_revision).bumped(revision)
    }

    /// Returns the time after which every holder of a lease with one of `ttls` has tried to renew it. etcd's clients renew
    /// after a third of the TTL.
    pub fn holders_notice_after(ttls: &[i64]) -> Duration {
        let longest = ttls.iter().max();
        longest.map_or_default(|ttl| Duration::from_secs(ttl.unsigned_abs()) / 3 + Duration::from_secs(1))
    }

    /// Returns the minimum time for which the cluster stays closed once leases with `ttls` have ended.
    pub fn closed_for(&self, ttls: &[i64]) -> Duration {
        Self::holders_notice_after(ttls).min(self.lock_wait)
    }

    /// Returns the changes to users in parts that each fit into a step, and never name a role before it exists.
    pub fn user_steps(&self) -> Vec<RestoreUsers> {
        let all = &self.users;
        let step = RestoreUsers::default;
        let mut steps = Vec::new();
        for roles in all.roles.chunks(USERS_PER_STEP).map(<[_]>::to_vec) {
            steps.push(RestoreUsers { roles, ..step() });
        }
        for users in all.users.chunks(USERS_PER_STEP).map(<[_]>::to_vec) {
            steps.push(RestoreUsers { users, ..step() });
        }
        for removed_users in all.removed_users.chunks(USERS_PER_STEP).map(<[_]>::to_vec) {
            steps.push(RestoreUsers {
                removed_users,
                ..step()
            });
        }
        for removed_roles in all.removed_roles.chunks(USERS_PER_STEP).map(<[_]>::to_vec) {
            steps.push(RestoreUsers {
                removed_roles,
                ..step()
            });
        }
        steps
    }

    /// Returns the step that closes the cluster with `status`.
    pub fn close(&self, status: &RestoreStatusResponse) -> RestoreClose {
        RestoreClose {
            source: self.source.clone(),
            takes_users: self.takes_users,
            ..close_after(status)
        }
    }
}

/// Returns a step that closes the cluster, in place of the restore in `status`.
pub fn close_after(status: &RestoreStatusResponse) -> RestoreClose {
    RestoreClose {
        previous_id: status.restore.as_ref().map_or(0, |previous| previous.id),
        timeout_ms: REOPENS_AFTER.as_millis() as u64,
        ..RestoreClose::default()
    }
}

/// What the command does next.
#[derive(Clone, Debug)]
pub enum Action {
    /// Send this step.
    Prepare(RestorePrepare),
    /// Send all of [`Planner::next_chunk`].
    Upload,
    /// Add the cluster's latest changes to the way back and to the mirror.
    CatchUp,
    /// Send this step, and repeat it as a heartbeat.
    Close(RestoreClose),
    /// Complete the way back, add its arguments to this step, and send it. That is the last action.
    Commit(RestoreCommit),
}

/// The reason why a restore cannot go on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outdated {
    /// Prefixes have moved since the plan was made.
    Moves,
    /// The users that the backup's replace have changed since then.
    Users,
}

/// The action that was returned last.
#[derive(Clone, Copy)]
enum Stage {
    New,
    Prepare,
    CatchUp,
    Upload,
    Close,
    LastCatchUp,
    LastUpload,
    FinalChunks,
}

/// The state of one staged restore.
pub struct Planner<E: Engine> {
    request: Request,
    prepare: RestorePrepare,
    close: RestoreClose,
    difference: Difference<E>,
    stage: Stage,
    rounds: Rounds,
    /// The time at which the current round began, or `None` during the first.
    round_began: Option<Duration>,
    /// The mirror's revision and auth revision when the plan was made.
    first_revision: i64,
    auth_revision: u64,
    ended_ttls: Vec<i64>,
}

impl<E: Engine> Planner<E> {
    /// Plans to restore `backup` into the cluster that has `status`, and is copied in `mirror`. `seed` is a random number.
    pub fn new(
        request: Request,
        status: &RestoreStatusResponse,
        backup: Arc<View<E>>,
        mirror: Arc<View<E>>,
        seed: u64,
    ) -> Self {
        Self {
            prepare: RestorePrepare {
                previous_id: status.staging.as_ref().map_or(0, |staging| staging.id),
                timeout_ms: DROPPED_AFTER.as_millis() as u64,
                refill_revision: 0,
            },
            close: RestoreClose {
                is_staged: true,
                ..request.close(status)
            },
            first_revision: mirror.revision(),
            auth_revision: mirror.auth().revision(),
            difference: Difference::new(backup, mirror, request.leases, seed),
            request,
            stage: Stage::New,
            rounds: Rounds::until_steady(),
            round_began: None,
            ended_ttls: Vec::new(),
        }
    }

    /// Returns the action after the previous one has succeeded. `now` is a monotonic time.
    pub fn next(&mut self, mirror: &Arc<View<E>>, now: Duration) -> Result<Action, Outdated> {
        let (stage, action) = match self.stage {
            Stage::New => (Stage::Prepare, Action::Prepare(self.prepare)),
            Stage::Prepare => (Stage::Upload, Action::Upload),
            Stage::Upload => match self.round_began.replace(now) {
                Some(began) if self.rounds.is_last(now.saturating_sub(began)) => {
                    (Stage::Close, Action::Close(self.close.clone()))
                }
                _ => (Stage::CatchUp, Action::CatchUp),
            },
            Stage::CatchUp => {
                self.advance(mirror)?;
                (Stage::Upload, Action::Upload)
            }
            Stage::Close => (Stage::LastCatchUp, Action::CatchUp),
            Stage::LastCatchUp => {
                self.advance(mirror)?;
                (Stage::LastUpload, Action::Upload)
            }
            Stage::LastUpload => {
                self.ended_ttls = self.difference.add_final_chunks(self.request.user_steps());
                (Stage::FinalChunks, Action::Upload)
            }
            Stage::FinalChunks => (Stage::FinalChunks, Action::Commit(self.commit(mirror.revision()))),
        };
        self.stage = stage;
        Ok(action)
    }

    /// Returns the next chunk of an [`Action::Upload`]. May read the disk for a long time.
    pub fn next_chunk(&mut self) -> Option<RestoreStage> {
        self.difference.next_chunk()
    }

    /// Returns the revision at which the cluster reopens after `commit`, unless it is recovered meanwhile.
    pub fn final_revision(&self, commit: &RestoreCommit) -> i64 {
        commit.revision + self.difference.revisions()
    }

    /// Returns the number of leases that the commit ends.
    pub fn ended_leases(&self) -> u64 {
        self.ended_ttls.len() as u64
    }

    fn advance(&mut self, mirror: &Arc<View<E>>) -> Result<(), Outdated> {
        if self.request.takes_users && mirror.auth().revision() != self.auth_revision {
            return Err(Outdated::Users);
        }
        let advanced = self.difference.advance(Arc::clone(mirror));
        advanced.map_err(|MovesChanged| Outdated::Moves)
    }

    fn commit(&self, closed_revision: i64) -> RestoreCommit {
        let revision = if self.request.may_lack_writes(self.first_revision) {
            self.request.raised(closed_revision)
        } else {
            closed_revision
        };
        RestoreCommit {
            closed_ms: self.request.closed_for(&self.ended_ttls).as_millis() as u64,
            enable_auth: self.request.enables_auth.then(EnableAuth::default),
            backup: Some(self.request.backup),
            ..self.difference.commit(revision)
        }
    }
}
