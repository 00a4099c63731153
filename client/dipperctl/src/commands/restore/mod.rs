//! `restore`: reads a backup, shows what it would replace, and secures the way back. `transfer::restore` takes the steps.

mod backup;
mod losses;
mod origin;
mod secrets;
mod users;
mod way_back;

use std::{cell::Cell, env, path::PathBuf};

use clap::Args;
use dipper_client::{
    Client,
    restore::{RestoreClose, RestoreStatusResponse},
};
use transfer::{
    checks::{
        Check, Skipped,
        destination::{self, Demand},
    },
    restore::{self, Aftermath, Filling, REOPENS_AFTER, Replacement},
};

use self::{
    backup::{Backup, Purpose, Selection},
    origin::Cluster,
    users::{UserPlan, Users},
    way_back::WayBack,
};
use crate::{
    args::{global::Global, skipped::SkipArgs},
    failure::{Exit, Failure},
    output::{counted, print_line, print_note, shell},
    support::{
        confirmation::confirm,
        interrupts::{Interrupts, survive_hangups},
        revisions,
    },
};

const UNCHANGED: &str = "nothing was changed";
const OTHER_CLUSTER: &str = "the backup is of another cluster: it lists none of this one's members. Check the backup and \
    --endpoints. To replace this cluster's keys with it anyway, add --allow-other-cluster";

#[derive(Debug, Args)]
#[expect(clippy::struct_excessive_bools, reason = "each is a separate flag")]
pub struct Restore {
    #[command(flatten)]
    selection: Selection,
    /// Whose users and roles the cluster has afterwards [default: the backup's if the cluster is new, else its own]
    #[arg(long, value_enum)]
    users: Option<Users>,
    /// Restore even if that leaves authentication disabled for data that had it enabled
    #[arg(long)]
    allow_auth_disabled: bool,
    /// Replace the keys even with a backup of another cluster
    #[arg(long)]
    allow_other_cluster: bool,
    /// Also continue above this revision, if clients may have seen one that neither the cluster nor the backup shows
    #[arg(long, value_name = "REVISION", value_parser = revisions::parser())]
    bump_above: Option<i64>,
    /// Directory for the snapshot of the replaced state [default: none if --from has that state, else the current one]
    #[arg(long, value_name = "DIR")]
    undo_dir: Option<PathBuf>,
    #[command(flatten)]
    skipped: SkipArgs,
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
    /// The flags for this workstation's directories, which every printed command keeps.
    directories: String,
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
        if self.selection.is_standard_input() && !self.yes && !self.dry_run {
            return Err(Failure::arguments(
                "the snapshot is on standard input, so this command cannot ask. Use --dry-run first, and then --yes",
            ));
        }
        destination::one_cluster(global).await?;
        let status = restore::status(client).await?;
        restore::check_replaceable(client, &status).await?;
        let is_new = users::is_new(client, &status).await?;
        if self.selection.empty && !(restore::is_cleared(&status) && is_new) {
            let text = "--empty opens only a new cluster that awaits a restore, and this is not one";
            return Err(Failure::new(Exit::Error, text));
        }
        let skipped = Skipped::from(self.skipped.clone());
        let archivers = way_back::archivers(global, &skipped).await?;
        let directory = self.undo_dir.clone();
        let way_back = WayBack::prepare(client, archivers, &status, directory, &self.selection, self.users).await?;
        let is_auth_enabled = client.auth_status().await?.enabled;
        let needs_auth = !is_auth_enabled && !self.allow_auth_disabled;
        let purpose = Purpose {
            cluster: Cluster {
                id: status.header.unwrap_or_default().cluster_id,
                members: client.member_list().await?.members,
            },
            needs_auth,
            needs_latest_users: self.users.is_none() && is_new,
        };
        let mut backup = self.selection.read(purpose).await?;
        // The printed command must repeat the operator's decisions too.
        backup.arguments += self.users.map_or("", Users::argument);
        if self.allow_auth_disabled {
            backup.arguments += " --allow-auth-disabled";
        }
        if self.allow_other_cluster {
            backup.arguments += " --allow-other-cluster";
        }
        for check in &skipped.0 {
            backup.arguments += " --skip-check ";
            backup.arguments += check.name();
        }
        let view = backup.state.view();
        // Reading the backup may have taken minutes.
        let status = restore::status(client).await?;
        let demand = Demand::replacing(&status, view.live_bytes(), view.leases_total() as u64);
        destination::has_capacity(global, demand, &skipped).await?;
        let saved_users = backup.latest_users.as_ref().unwrap_or(view.auth());
        let users = UserPlan::new(client, &status, saved_users, self.users).await?;
        if needs_auth && view.auth().is_enabled() && !users.enables_auth {
            return Err(Failure::new(
                Exit::Error,
                "the backup has authentication enabled, but the cluster does not, so any client could read the \
                 restored data. Add --users backup to take the backup's users and enable it, or --allow-auth-disabled",
            ));
        }
        let archived = match destination::archived_revision(global).await {
            Err(_) if self.bump_above.is_some() || skipped.0.contains(&Check::Archive) => 0,
            archived => archived?,
        };
        if self.selection.empty {
            print_note(&describe_empty(archived, is_auth_enabled));
        } else {
            losses::print(client, &status, &backup).await?;
        }
        // An unfinished restore has saved the keys already.
        if status.keys > 0 && !restore::is_cleared(&status) {
            if !backup.origin.is_own && !self.allow_other_cluster {
                return Err(Failure::new(Exit::Error, OTHER_CLUSTER));
            }
            losses::check_moves(&status, &backup, &skipped)?;
        }
        print_note(&users.describe());
        print_note(&way_back.describe());
        // A cluster that was founded closed has recorded the highest revision of its archive there.
        let replaced = status.restore.as_ref().and_then(|restore| restore.closed_at);
        let named = self.bump_above.max(replaced.map(|place| place.revision));
        let mut directories = String::new();
        for (flag, path) in [
            ("--undo-dir", &self.undo_dir),
            ("--scratch-dir", &self.selection.scratch_dir),
        ] {
            if let Some(path) = path {
                directories = format!("{directories} {flag} {}", backup::quoted_path(path)?);
            }
        }
        Ok(Plan {
            directories,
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
        let command = |arguments: &str| format!("{} restore {arguments}{}", words.join(" "), self.directories);
        let close = RestoreClose {
            source: self.backup.arguments.clone(),
            takes_users: self.users.takes_backups,
            ..RestoreClose::default()
        };
        let mut filling = Filling::new(client, &self.status, close);
        let mut interrupts = Interrupts::new()?.with_hangups()?;
        survive_hangups()?;
        // From then on, only this command can open the cluster, so it outlasts its terminal.
        let is_clearing = Cell::new(false);
        let result = tokio::select! {
            result = self.replace(&mut filling, client, global, &command, &is_clearing) => result,
            () = interrupts.next_unless_hangup(|| is_clearing.get()) => Err(Failure::new(Exit::Interrupted, "interrupted")),
        };
        let Err(failure) = result else { return Ok(()) };
        let state = describe(restore::stop(&filling).await, &command(&self.backup.arguments));
        Err(Failure::new(failure.exit, format!("{}. {state}", failure.message)))
    }

    async fn replace(
        &self,
        filling: &mut Filling,
        client: &Client,
        global: &Global,
        command: &dyn Fn(&str) -> String,
        is_clearing: &Cell<bool>,
    ) -> Result<(), Failure> {
        let replacement = Replacement {
            backup: self.backup.state.view(),
            seen_revision: self.seen_revision,
            users: &self.users.changes,
            enables_auth: self.users.enables_auth,
        };
        let secure = async |filling: &Filling| Ok(self.way_back.secure(filling, client, global).await?);
        // Printed first, because the process may be killed without a chance to print it.
        let announce = |way_back: &str| {
            is_clearing.set(true);
            print_note(&format!(
                "Replacing the keys. If this is interrupted, the cluster stays closed until you run:\n  {}",
                command(&self.backup.arguments)
            ));
            if !way_back.is_empty() {
                print_note(&format!("To go back, run:\n  {}", command(way_back)));
            }
        };
        let restored = Box::pin(restore::replace(filling, replacement, secure, announce)).await?;
        revisions::warn_if_long(restored.revision);
        print_line(&format!(
            "restored {} at revision {}, and ended {}; writes paused for {}, and reads for {}",
            counted(restored.keys, "key"),
            restored.revision,
            counted(restored.ended_leases, "lease"),
            display::seconds(restored.write_pause.as_secs_f64()),
            display::seconds(restored.read_pause.as_secs_f64())
        ))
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

/// Returns a sentence on the cluster's state after a failure. `repeat` is this command.
fn describe(aftermath: Aftermath, repeat: &str) -> String {
    match aftermath {
        Aftermath::Reopened => format!("The cluster is open, and {UNCHANGED}"),
        Aftermath::Unchanged => "Nothing was changed".to_owned(),
        Aftermath::Cleared => {
            format!("The cluster stays closed until a restore finishes. To repeat this one, run:\n  {repeat}")
        }
        Aftermath::Finished => "The restore has finished nevertheless, and the cluster is open".to_owned(),
        Aftermath::Superseded(source) => format!("The latest restore is that of {source}; see `dipperctl doctor`"),
        Aftermath::Unknown => format!(
            "The cluster's state is unknown. If no key was deleted yet, it reopens after {} s. Otherwise `dipperctl \
             doctor` reports that it is closed, and this finishes the restore:\n  {repeat}",
            REOPENS_AFTER.as_secs()
        ),
    }
}
