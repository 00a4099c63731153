//! Reads the backup and the cluster, checks that the one can replace the other, and prints the consequences.

use std::sync::Arc;

use dipper_client::{
    Client,
    restore::{RestoreStatusResponse, RestoredBackup},
};
use kv::backup::{LeasePolicy, Summary};
use tokio::task::spawn_blocking;
use transfer::{
    checks::{
        Check, Skipped,
        destination::{self, Demand},
    },
    restore::{
        self, Changes, WayBackTarget,
        plan::{Request, Route, continues},
    },
};

use super::{
    archivers::archivers,
    args::Restore,
    backup::{Backup, Purpose},
    consequences,
    origin::Cluster,
    present::Present,
    secrets::SecretKeys,
    users::{self, UserPlan, Users},
    way_back,
};
use crate::{
    args::global::Global,
    failure::{Exit, Failure},
    output::{print_note, progress::keys_bar},
};

const OTHER_CLUSTER: &str = "the backup is of another cluster: it lists none of this one's members. Check the backup and \
    --endpoints. To replace this cluster's keys with it anyway, add --allow-other-cluster";
const DISABLES_AUTH: &str = "the backup has authentication enabled, but the cluster does not, so any client could read the \
    restored data. Add --users backup to take the backup's users and enable it, or --allow-auth-disabled";

/// A restore that has passed its checks.
pub struct Plan {
    pub status: RestoreStatusResponse,
    pub backup: Backup,
    pub request: Request,
    pub summary: Summary,
    pub course: Course,
    /// The flags for this workstation's directories.
    pub directories: String,
}

/// A [`Route`], with what it needs.
pub enum Course {
    Staged {
        way_back: WayBackTarget,
        present: Box<Present>,
        changes: Changes,
    },
    Empty,
    Upgrading {
        way_back: WayBackTarget,
        /// Clients of the members that report an archive which keeps up.
        archivers: Vec<Client>,
    },
}

/// The findings before the cluster's keys are read.
struct Checked {
    status: RestoreStatusResponse,
    route: Route,
    way_back: Option<WayBackTarget>,
    backup: Backup,
    users: UserPlan,
    /// The highest revision in the cluster's archive.
    archived: i64,
}

impl Plan {
    pub async fn new(args: &Restore, client: &Client, global: &Global) -> Result<Self, Failure> {
        let skipped = Skipped::from(args.skipped.clone());
        let checked = Box::pin(Checked::new(args, client, global, &skipped)).await?;
        let changes = match checked.route {
            Route::Staged => Some(Changes::begin(client).await?),
            Route::Empty | Route::Upgrading => None,
        };
        let review = async {
            let present = match checked.route {
                Route::Empty => None,
                Route::Staged | Route::Upgrading => Some(Present::read(client, checked.status.live_bytes).await?),
            };
            let (summary, warnings) = compare(&checked.backup, present.as_ref(), args.lease_policy()).await;
            destination::has_capacity(global, checked.demand(&summary), &skipped).await?;
            Ok::<_, Failure>((present, summary, warnings))
        };
        let (present, summary, warnings) = during(changes.as_ref(), Box::pin(review)).await?;
        let is_continued = checked.is_continued(client, &summary).await;
        let request = checked.request(args, is_continued);
        checked.print(args, &summary, &request, &warnings)?;
        let course = match (checked.way_back, present, changes) {
            (Some(way_back), Some(present), Some(changes)) => Course::Staged {
                way_back,
                present: Box::new(present),
                changes,
            },
            (Some(way_back), ..) => Course::Upgrading {
                way_back,
                archivers: archivers(global, &skipped).await?,
            },
            (None, ..) => Course::Empty,
        };
        Ok(Self {
            status: checked.status,
            backup: checked.backup,
            request,
            summary,
            course,
            directories: args.directory_arguments()?,
        })
    }

    /// Runs `work`, and keeps up with the cluster meanwhile.
    pub async fn during<T>(&self, work: impl Future<Output = Result<T, Failure>>) -> Result<T, Failure> {
        match &self.course {
            Course::Staged { changes, .. } => changes.during(work).await,
            Course::Empty | Course::Upgrading { .. } => work.await,
        }
    }
}

impl Checked {
    async fn new(args: &Restore, client: &Client, global: &Global, skipped: &Skipped) -> Result<Self, Failure> {
        destination::one_cluster(global).await?;
        let status = restore::status(client).await?;
        restore::check_replaceable(client, &status).await?;
        let is_new = users::is_new(client, &status).await?;
        if args.selection.empty && !(restore::is_cleared(&status) && is_new) {
            let text = "--empty opens only a new cluster that awaits a restore, and this is not one";
            return Err(Failure::new(Exit::Error, text));
        }
        let cluster = Cluster {
            id: status.header.unwrap_or_default().cluster_id,
            members: client.member_list().await?.members,
        };
        let replaces_users = args.users == Some(Users::Backup);
        let choose_way_back = |status: &RestoreStatusResponse| {
            let route = Route::of(status, replaces_users && !is_new);
            let users = if replaces_users { Users::Backup.argument() } else { "" };
            let arguments = users.to_owned() + &args.lease_arguments();
            let directory = args.undo_dir.clone().unwrap_or_default();
            let choose = || way_back::choose(&directory, (&cluster, status), &args.selection.location, &arguments);
            Ok::<_, Failure>((route, (route != Route::Empty).then(choose).transpose()?))
        };
        // Reading the backup may take minutes, so this is tried both before and after.
        choose_way_back(&status)?;
        let is_auth_enabled = client.auth_status().await?.enabled;
        let needs_auth = !is_auth_enabled && !args.allow_auth_disabled;
        let purpose = Purpose {
            cluster: cluster.clone(),
            needs_auth,
            needs_latest_users: args.users.is_none() && is_new,
        };
        let backup = args.selection.read(purpose).await?;
        let archived = match destination::archived_revision(global).await {
            Err(_) if args.bump_above.is_some() || skipped.0.contains(&Check::Archive) => 0,
            archived => archived?,
        };
        let status = restore::status(client).await?;
        restore::check_replaceable(client, &status).await?;
        let (route, way_back) = choose_way_back(&status)?;
        let view = backup.state.view();
        let saved_users = backup.latest_users.as_ref().unwrap_or(view.auth());
        let users = UserPlan::new(client, &status, saved_users, args.users).await?;
        if needs_auth && view.auth().is_enabled() && !users.enables_auth {
            return Err(Failure::new(Exit::Error, DISABLES_AUTH));
        }
        if args.selection.empty {
            print_note(&describe_empty(archived, is_auth_enabled));
        }
        Ok(Self {
            status,
            route,
            way_back,
            backup,
            users,
            archived,
        })
    }

    fn demand(&self, summary: &Summary) -> Demand {
        let view = self.backup.state.view();
        match self.route {
            Route::Staged => Demand {
                live_bytes: summary.live_bytes,
                disk_bytes: summary.disk_bytes,
                leases: summary.leases,
                is_shrinking: summary.live_bytes < self.status.live_bytes,
                may_exceed_quota: self.backup.origin.is_own,
            },
            Route::Empty => Demand::replacing(&self.status, view.live_bytes(), view.leases_total() as u64),
            // The log and the compactions of the storage each take the keys once more. Failing would close the cluster.
            Route::Upgrading => Demand {
                disk_bytes: (3 * summary.live_bytes).saturating_sub(self.status.live_bytes),
                ..Demand::replacing(&self.status, summary.live_bytes, summary.leases)
            },
        }
    }

    /// Returns whether the cluster continues the backup's history.
    async fn is_continued(&self, client: &Client, summary: &Summary) -> bool {
        let backup = self.backup.state.view();
        let mut keys_then = None;
        if self.route == Route::Staged && !summary.has_common_key {
            let counted = client.get("").prefix().count_only().revision(backup.revision()).await;
            keys_then = counted.ok().map(|range| range.count.unsigned_abs());
        }
        self.backup.origin.is_own && continues(&self.status, &backup, summary, keys_then)
    }

    fn request(&self, args: &Restore, is_continued: bool) -> Request {
        let backup = &self.backup;
        // A cluster that was founded closed has recorded the highest revision of its archive there.
        let replaced = self.status.restore.as_ref().and_then(|restore| restore.closed_at);
        let named = args.bump_above.max(replaced.map(|place| place.revision));
        Request {
            source: backup.arguments.clone() + &args.decision_arguments(),
            backup: RestoredBackup {
                revision: backup.state.view().revision(),
                time_ms: backup.time_ms,
            },
            leases: args.lease_policy(),
            lock_wait: args.lock_wait(),
            seen_revision: backup.highest_revision.max(self.archived).max(named.unwrap_or(0)),
            is_other_history: !is_continued,
            takes_users: self.users.takes_backups,
            users: self.users.changes.clone(),
            enables_auth: self.users.enables_auth,
        }
    }

    /// Prints the plan. Fails in the middle of it if the backup is another cluster's.
    fn print(&self, args: &Restore, summary: &Summary, request: &Request, warnings: &[String]) -> Result<(), Failure> {
        let Self { status, route, .. } = self;
        if !args.selection.empty {
            consequences::print_states(status, &self.backup);
            consequences::print_changes(*route, summary, request);
        }
        for warning in warnings {
            print_note(warning);
        }
        let own_moves = status.moves.clone().unwrap_or_default();
        consequences::print_moves(*route, &own_moves, self.backup.state.view().moved().table());
        if *route != Route::Empty && status.keys > 0 && !self.backup.origin.is_own && !args.allow_other_cluster {
            return Err(Failure::new(Exit::Error, OTHER_CLUSTER));
        }
        print_note(&self.users.describe());
        consequences::print_effects(*route, status, summary, request);
        let earlier = status.restore.as_ref().filter(|restore| restore.is_cleared());
        print_note(&match (&self.way_back, earlier) {
            (Some(way_back), _) => way_back::describe(way_back),
            (None, Some(earlier)) if !earlier.way_back.is_empty() => format!(
                "`dipperctl restore {}` goes back to the earlier state",
                display::escape(&earlier.way_back)
            ),
            (None, _) => "The cluster is empty, so no state needs to be saved".to_owned(),
        });
        Ok(())
    }
}

/// Compares the two states. Also returns the warnings about Kubernetes' Secrets.
async fn compare(backup: &Backup, present: Option<&Present>, policy: LeasePolicy) -> (Summary, Vec<String>) {
    let backup = backup.state.view();
    let cluster = present.map(|present| present.state.view());
    let compared = spawn_blocking(move || {
        let keys = cluster.iter().chain([&backup]).map(|state| state.keys_total()).max();
        let bar = keys_bar(keys.unwrap_or(0), "comparing");
        let summary = Summary::of(&backup, cluster.as_ref(), policy, || bar.inc(1));
        bar.finish_and_clear();
        let secrets = |cluster: Arc<_>| SecretKeys::of(&backup).warnings(&SecretKeys::of(&cluster));
        (summary, cluster.map_or_default(secrets))
    });
    compared.await.expect("reading a scratch store does not panic")
}

async fn during<T>(changes: Option<&Changes>, work: impl Future<Output = Result<T, Failure>>) -> Result<T, Failure> {
    match changes {
        Some(changes) => changes.during(work).await,
        None => work.await,
    }
}

/// Returns the consequences of `--empty` for a cluster whose archive reaches the revision `archived`.
fn describe_empty(archived: i64, is_auth_enabled: bool) -> String {
    let mut text =
        "Warning: clients will see an empty store, which Kubernetes takes for the deletion of everything".to_owned();
    if archived > 1 {
        text = format!(
            "{text}. The archive has data up to revision {archived}. To restore that later, take its timeline from \
             `dipperctl snapshot list` for --cluster"
        );
    }
    if !is_auth_enabled {
        text += ". Authentication is disabled";
    }
    text
}
