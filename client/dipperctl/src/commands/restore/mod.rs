//! `restore`: replaces the keys and leases of a running cluster with those of a backup.
//!
//! ```text
//!   read the backup --> check, plan --> confirmation --> close --> way back --> clear --> load --> open
//!   |------------- changes nothing ------------------|   |-- can be abandoned --|  |-- must be finished --|
//! ```

mod backup;
pub mod checks;
mod losses;
mod users;
mod way_back;

use std::{env, path::PathBuf, time::Instant};

use clap::Args;
use dipper_client::{
    Client,
    restore::{Phase, RestoreClose, RestoreStatusRequest, RestoreStatusResponse},
};
use host::snapshots::Import;
use kv::backup::Loads;
use proto::node::EnableAuth;
use tokio::task::spawn_blocking;

use self::{
    backup::{Backup, Selection},
    users::{UserPlan, Users},
    way_back::WayBack,
};
use crate::{
    args::global::Global,
    failure::{Exit, Failure},
    output::{counted, print_line, print_note, shell},
    support::{
        confirmation::confirm,
        filling::{self, Filling, REOPENS_AFTER},
        interrupts::Interrupts,
        retry::retry,
        revisions,
    },
};

const UNCHANGED: &str = "nothing was changed";

#[derive(Debug, Args)]
pub struct Restore {
    #[command(flatten)]
    selection: Selection,
    /// Whose users and roles the cluster has afterwards [default: the backup's if the cluster is new, else its own]
    #[arg(long, value_enum)]
    users: Option<Users>,
    /// Restore even if that leaves authentication disabled for data that had it enabled
    #[arg(long)]
    allow_auth_disabled: bool,
    /// Also continue above this revision, if clients may have seen one that neither the cluster nor the backup shows
    #[arg(long, value_name = "REVISION", value_parser = revisions::parser())]
    bump_above: Option<i64>,
    /// Directory for the snapshot of the replaced state [default: none if --from has that state, else the current one]
    #[arg(long, value_name = "DIR")]
    undo_dir: Option<PathBuf>,
    /// Check the backup and the cluster, and show what would be lost, but change nothing
    #[arg(long)]
    dry_run: bool,
    /// Restore without asking
    #[arg(short, long)]
    yes: bool,
}

/// A restore that has passed its checks.
struct Plan {
    status: RestoreStatusResponse,
    backup: Backup,
    users: UserPlan,
    way_back: WayBack,
    /// The highest revision that clients may have seen elsewhere than in this cluster.
    seen_revision: i64,
}

impl Restore {
    pub async fn run(self, global: &Global) -> Result<(), Failure> {
        let client = global.client()?;
        let plan = self.plan(&client, global).await?;
        if self.dry_run {
            return Ok(());
        }
        if !self.yes {
            let cluster_id = plan.status.header.unwrap_or_default().cluster_id;
            confirm(
                &format!("Replace all keys of cluster {cluster_id:016x}?"),
                UNCHANGED,
                "restore",
            )?;
        }
        Box::pin(plan.execute(&client, global)).await
    }

    /// Reads the backup, checks that the cluster can take it, and prints the consequences.
    async fn plan(&self, client: &Client, global: &Global) -> Result<Plan, Failure> {
        self.selection.check()?;
        checks::one_cluster(global).await?;
        let status = filling::status(client).await?;
        checks::is_replaceable(client, &status).await?;
        let location = &self.selection.location;
        let way_back = WayBack::prepare(global, &status, self.undo_dir.clone(), location, self.users).await?;
        let is_auth_enabled = client.auth_status().await?.enabled;
        let needs_auth = !is_auth_enabled && !self.allow_auth_disabled;
        let cluster_id = status.header.unwrap_or_default().cluster_id;
        let mut backup = self.selection.read(cluster_id, needs_auth).await?;
        // The printed command must repeat the operator's decisions too.
        backup.arguments += self.users.map_or("", Users::argument);
        if self.allow_auth_disabled {
            backup.arguments += " --allow-auth-disabled";
        }
        let view = backup.state.view();
        // Reading the backup may have taken minutes.
        let status = filling::status(client).await?;
        checks::has_space(global, &status, view.live_bytes()).await?;
        let users = UserPlan::new(client, &status, view.auth(), self.users).await?;
        if needs_auth && view.auth().is_enabled() && !users.enables_auth {
            return Err(Failure::new(
                Exit::Error,
                "the backup has authentication enabled, but the cluster does not, so any client could read the \
                 restored data. Add --users backup to take the backup's users and enable it, or --allow-auth-disabled",
            ));
        }
        let archived = checks::archived_revision(global).await;
        losses::print(client, &status, &backup).await?;
        print_note(&users.describe());
        print_note(&way_back.describe());
        // A cluster that was founded closed has recorded the highest revision of its archive there.
        let replaced = status.restore.as_ref().and_then(|restore| restore.closed_at);
        let named = self.bump_above.max(replaced.map(|place| place.revision));
        Ok(Plan {
            seen_revision: backup.highest_revision.max(archived).max(named.unwrap_or(0)),
            status,
            backup,
            users,
            way_back,
        })
    }
}

impl Plan {
    async fn execute(self, client: &Client, global: &Global) -> Result<(), Failure> {
        let words = shell::connection_words(&global.endpoints, env::args_os());
        let words: Vec<String> = words.iter().map(|word| shell::quote(word)).collect();
        let command = |arguments: &str| format!("{} restore {arguments}", words.join(" "));
        let close = RestoreClose {
            source: self.backup.arguments.clone(),
            takes_users: self.users.takes_backups,
            ..RestoreClose::default()
        };
        let mut filling = Filling::new(client, &self.status, close);
        let mut interrupts = Interrupts::new()?.with_hangups()?;
        let result = tokio::select! {
            result = self.replace(&mut filling, client, global, &command) => result,
            () = interrupts.next() => Err(Failure::new(Exit::Interrupted, "interrupted")),
        };
        let Err(failure) = result else { return Ok(()) };
        let state = state_after_failure(&filling, client, &command(&self.backup.arguments)).await;
        Err(Failure::new(failure.exit, format!("{}. {state}", failure.message)))
    }

    async fn replace(
        &self,
        filling: &mut Filling,
        client: &Client,
        global: &Global,
        command: &dyn Fn(&str) -> String,
    ) -> Result<(), Failure> {
        let closed_at = Instant::now();
        filling.close().await?;
        let revision = filling.closed.header.unwrap_or_default().revision;
        print_note(&format!("Closed the cluster to writes at revision {revision}"));
        let secure = Box::pin(self.way_back.secure(filling, client, global));
        let prepare = async { tokio::try_join!(secure, Box::pin(self.loads(client))) };
        let (way_back, loads) = filling.keep_closed(prepare).await?;
        // Printed first, because the process may be killed without a chance to print it.
        print_note(&format!(
            "Replacing the keys. If this is interrupted, the cluster stays closed until you run:\n  {}",
            command(&self.backup.arguments)
        ));
        if !way_back.is_empty() {
            print_note(&format!("To go back, run:\n  {}", command(&way_back)));
        }
        let cleared_at = Instant::now();
        let revision = Import::above(self.seen_revision).bumped(revision);
        filling.clear(revision, &way_back).await?;
        let ended_leases = counted(loads.ended_leases() as u64, "lease");
        let mut open = filling.load(loads, self.backup.state.view().keys_total()).await?;
        filling.set_users(&self.users.changes).await?;
        open.enable_auth = self.users.enables_auth.then(EnableAuth::default);
        let keys = counted(open.keys as u64, "key");
        filling.open(open).await?;
        revisions::warn_if_long(revision);
        let [writes, reads] = [closed_at, cleared_at].map(|since| display::seconds(since.elapsed().as_secs_f64()));
        print_line(&format!(
            "restored {keys} at revision {revision}, and ended {ended_leases}; writes paused for {writes}, \
             and reads for {reads}"
        ))
    }

    /// Compares the closed cluster's leases with the backup's.
    async fn loads(&self, client: &Client) -> Result<Loads<kv::RocksEngine>, Failure> {
        let running = filling::lease_digests(client).await?;
        // A move may have finished since the plan was made.
        let status = retry(client, async |client| {
            client.restore_status(RestoreStatusRequest::default()).await
        });
        let moves = status.await?.moves.unwrap_or_default();
        let backup = self.backup.state.view();
        let loads = spawn_blocking(move || Loads::new(backup, &running, &moves, filling::random()));
        Ok(loads.await.expect("reading the scratch store does not panic"))
    }
}

/// Reopens the cluster if that is still possible, and returns a sentence on its state. `repeat` is this command.
async fn state_after_failure(filling: &Filling, client: &Client, repeat: &str) -> String {
    if filling.abandon().await.is_ok() {
        return format!("The cluster is open, and {UNCHANGED}");
    }
    let Ok(status) = filling::status(client).await else {
        return format!(
            "The cluster's state is unknown. If no key was deleted yet, it reopens after {} s. Otherwise `dipperctl \
             doctor` reports that it is closed, and this finishes the restore:\n  {repeat}",
            REOPENS_AFTER.as_secs()
        );
    };
    let restore = status.restore.unwrap_or_default();
    let is_own = restore.id == filling.id();
    match restore.phase() {
        Phase::Clearing | Phase::Loading if is_own || restore.id == filling.previous_id() => {
            format!("The cluster stays closed until a restore finishes. To repeat this one, run:\n  {repeat}")
        }
        Phase::Finished if is_own => "The restore has finished nevertheless, and the cluster is open".to_owned(),
        _ if restore.id == filling.previous_id() => "Nothing was changed".to_owned(),
        _ => format!(
            "The latest restore is that of {}; see `dipperctl doctor`",
            restore.source
        ),
    }
}
