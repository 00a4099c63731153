//! `undo`: puts a key range back to its state at a past time or revision, by writing new revisions.
//!
//! ```text
//!   past keys (cluster or archive) --+
//!                                    +-- diff --> plan (a file) --> confirmation --> apply
//!   current keys --------------------+
//! ```
//! The plan holds every write with its `mod_revision` guard. The values therefore stay on disk, exactly the
//! confirmed writes are sent, and `--resume` needs neither the history nor the archive. While the file exists, a new
//! undo of its keys is refused, because it would revert the writes that clients have made since.

mod apply;
mod cursor;
mod diff;
mod elsewhere;
mod namespace;
mod order;
mod outage;
mod plan;
mod report;
mod resume_command;
mod step;

use std::{collections::HashMap, ffi::OsString, path::PathBuf};

use clap::{ArgGroup, Args};
use dipper_client::Client;

use self::{
    cursor::Bounds,
    diff::Diff,
    elsewhere::{Arguments, Elsewhere},
    namespace::{Inventory, Namespace, rounds},
    outage::with_retries,
    plan::{Draft, Plan, Progress, Scope},
    report::{Action, Report},
    step::Step,
};
use crate::{
    args::{global::Global, key_range::KeyRange},
    failure::{Exit, Failure},
    output::{print_note, timestamp},
    support::{
        archive::Location,
        confirmation::confirm,
        interrupts::Interrupts,
        past::{self, Moment, Past},
    },
};

#[derive(Debug, Args)]
#[allow(clippy::struct_excessive_bools)] // These are independent flags.
#[command(group(ArgGroup::new("moment").required(true).args(["to", "revision", "resume"])))]
pub struct Undo {
    /// Key and optional range end (exclusive)
    args: Vec<OsString>,
    /// Restore all keys with this prefix
    #[arg(long)]
    prefix: bool,
    /// Restore all keys that are greater than or equal to the given key
    #[arg(long)]
    from_key: bool,
    /// Restore this Kubernetes namespace and all its objects. A key range limits that to the objects within it
    #[arg(long, value_name = "NAME", value_parser = namespace::parse_name)]
    namespace: Option<String>,
    /// The API servers' --etcd-prefix, for --namespace [default: /registry]
    #[arg(long, value_name = "PREFIX", requires = "namespace")]
    etcd_prefix: Option<String>,
    /// Time to go back to, such as "10m ago" or "2026-12-20 18:00 Asia/Shanghai" (UTC unless a zone is given)
    #[arg(long, value_name = "TIME", allow_hyphen_values = true)]
    to: Option<String>,
    /// Revision to go back to
    #[arg(long, visible_alias = "rev", value_parser = clap::value_parser!(i64).range(1..))]
    revision: Option<i64>,
    /// Only recreate deleted keys; change and delete none
    #[arg(long)]
    deleted_only: bool,
    /// Restore keys whose lease is gone as permanent keys, instead of skipping them
    #[arg(long)]
    drop_expired_leases: bool,
    /// List every write, but send none
    #[arg(long)]
    dry_run: bool,
    /// Write without asking
    #[arg(short, long)]
    yes: bool,
    #[command(flatten)]
    location: Location,
    /// Directory for the plan and for data restored from the archive [default: a temporary directory]
    #[arg(long, value_name = "DIR")]
    scratch_dir: Option<PathBuf>,
    /// Continue an interrupted undo from its plan file
    #[arg(long, value_name = "FILE",
        conflicts_with_all = ["args", "prefix", "from_key", "namespace", "deleted_only", "drop_expired_leases", "dry_run",
            "from"])]
    resume: Option<PathBuf>,
}

impl Undo {
    pub async fn run(mut self, global: &Global) -> Result<(), Failure> {
        let mut report = Report::new(global.output()?.format, self.dry_run)?;
        let client = global.client()?;
        let plan = match self.resume.take() {
            Some(path) => Some(Plan::open(path)?),
            None => self.plan(&client, global, &mut report).await?,
        };
        match plan {
            Some(plan) => execute(plan, &client, global, &mut report).await,
            None => Ok(()),
        }
    }

    /// Shows the writes and returns them once confirmed. Returns `None` if there is nothing to send.
    async fn plan(self, client: &Client, global: &Global, report: &mut Report) -> Result<Option<Plan>, Failure> {
        let namespace = (self.namespace.as_deref()).map(|name| Namespace::new(name, self.etcd_prefix.as_deref()));
        let (key, range_end) = self.bounds(namespace.as_ref())?;
        let moment = match &self.to {
            Some(time) => Moment::Time(timestamp::parse(time).map_err(Failure::arguments)?),
            None => Moment::Revision(self.revision.expect("clap requires a time or a revision")),
        };
        let mut draft = Draft::create(self.scratch_dir.clone())?;
        let header = past::header(client, &key).await?;
        let mut scope = Scope {
            cluster_id: header.cluster_id,
            start_revision: header.revision,
            key,
            range_end,
            namespace,
            ..Scope::default()
        };
        if !self.dry_run
            && let Some(unfinished) = Plan::find_overlapping(&scope, self.scratch_dir.clone())
        {
            return Err(refusal_to_repeat(&unfinished, global));
        }
        let keys = scope.keys();
        // Only the archive has the past of keys that have moved away and back.
        let key = match self.location.from {
            Some(_) => crate::support::moved::youngest_key(client, &keys).await.0,
            None => scope.key.clone(),
        };
        let past = past::find(client, &key, moment, &self.location, self.scratch_dir.clone(), false).await?;
        let elsewhere = Elsewhere::find(client, keys, &past).await?;
        let parts = elsewhere.parts();
        let mut compared = parts.clone();
        if let Some(namespace) = &scope.namespace {
            scope.repeats = namespace.is_deleted_since(client, &past, &parts).await?;
            compared = namespace.parts(client, &past, &parts).await?;
        }
        self.compare(client, &scope, &past, &compared, &mut draft, report)
            .await?;
        let arguments = Arguments {
            moment,
            revision: past.revision,
            location: &self.location,
            flags: self.flags(),
        };
        elsewhere.print(client, &arguments).await?;
        if parts.is_empty() {
            let text = "nothing was written, because all these keys are left out";
            return Err(Failure::new(Exit::Error, text));
        }
        if report.is_empty() {
            let advice = if scope.range_end.is_empty() {
                "To restore all keys that start with it, add --prefix"
            } else {
                "Check the spelling, or go further back"
            };
            print_note(&format!(
                "No key matches, now or at revision {}. {advice}",
                past.revision
            ));
        }
        // Remove the restored data now, because the prompt can wait indefinitely.
        drop(past);
        if self.dry_run || report.writes() == 0 {
            return Ok(None);
        }
        if !self.yes {
            let question = format!("Write these changes to cluster {:016x}?", scope.cluster_id);
            confirm(&question, "nothing was written", "write")?;
        }
        draft.save(scope).map(Some)
    }

    /// Returns the keys that the arguments select.
    fn bounds(&self, namespace: Option<&Namespace>) -> Result<Bounds, Failure> {
        let usage = "undo command needs a key, a key and a range end, a prefix with --prefix, or --namespace";
        match namespace {
            _ if self.args.len() > 2 => Err(Failure::arguments(usage)),
            Some(namespace) if self.args.is_empty() => Ok(namespace.root_bounds()),
            _ => {
                let range = KeyRange {
                    args: self.args.clone(),
                    prefix: self.prefix,
                    from_key: self.from_key,
                };
                range.into_bounds(usage)
            }
        }
    }

    /// Adds the steps for the keys in `parts` to `draft`, and prints them.
    async fn compare(
        &self,
        client: &Client,
        scope: &Scope,
        past: &Past,
        parts: &[Bounds],
        draft: &mut Draft,
        report: &mut Report,
    ) -> Result<(), Failure> {
        let mut diff = Diff {
            client,
            scope,
            past,
            is_own_archive: past.restored.is_some() && self.location.cluster.is_none(),
            deleted_only: self.deleted_only,
            drop_expired_leases: self.drop_expired_leases,
            namespace: scope.namespace.as_ref(),
            leases: HashMap::new(),
        };
        let mut inventory = scope.namespace.as_ref().map(Inventory::new);
        let mut visit = |action: Option<Action>, step: Step| {
            report.compared();
            let Some(action) = action else {
                if scope.repeats && step.value.is_some() {
                    draft.push(&Step { is_spare: true, ..step })?;
                }
                return Ok(());
            };
            if !matches!(action, Action::Skip(_)) {
                draft.push(&step)?;
                if let Some(inventory) = &mut inventory {
                    inventory.add(action, &step);
                }
            }
            report.step(action, &step)
        };
        for bounds in parts {
            diff.run(bounds, &mut visit).await?;
        }
        report.listed()?;
        if let Some(inventory) = inventory {
            inventory.print(client, report).await?;
        }
        report.planned(past.revision)
    }

    /// Returns the flags that the same undo needs in another cluster.
    fn flags(&self) -> Vec<String> {
        let flags = [
            self.namespace.as_ref().map(|name| format!("--namespace={name}")),
            self.etcd_prefix.as_ref().map(|root| format!("--etcd-prefix={root}")),
            self.deleted_only.then(|| "--deleted-only".to_owned()),
            self.drop_expired_leases.then(|| "--drop-expired-leases".to_owned()),
        ];
        flags.into_iter().flatten().collect()
    }
}

fn refusal_to_repeat(unfinished: &Plan, global: &Global) -> Failure {
    let text = format!(
        "nothing was written: an undo of these keys began at revision {} and has not finished. A new one would also \
         revert the writes since then; to allow that, delete {}. Unless the first one is still running, continue it \
         with:\n  {}",
        unfinished.scope.start_revision,
        unfinished.path.display(),
        resume_command::build(&global.endpoints, std::env::args_os(), &unfinished.path)
    );
    Failure::new(Exit::Error, text)
}

/// Sends the rest of a plan, and deletes its file when every key has been handled.
async fn execute(mut plan: Plan, client: &Client, global: &Global, report: &mut Report) -> Result<(), Failure> {
    let resume = resume_command::build(&global.endpoints, std::env::args_os(), &plan.path);
    let repeats = plan.scope.repeats;
    let stopped = |Failure { exit, message, .. }, progress: Progress| {
        let (done, steps) = (progress.restored + progress.refused, progress.steps);
        let count = if repeats {
            String::new()
        } else {
            format!(" after {done} of {steps} keys")
        };
        let text = format!("{message}. The undo stopped{count}. Continue with:\n  {resume}");
        Failure::new(exit, text)
    };
    let mut interrupts = Interrupts::new()?;
    let interrupted = || Failure::new(Exit::Interrupted, "interrupted");
    // Printed first, because the process may be killed without a chance to print it.
    print_note(&format!("If this is interrupted, continue with:\n  {resume}"));
    let header = tokio::select! {
        header = with_retries(client, async |client| past::header(client, &plan.scope.key).await) => {
            header.map_err(Failure::from)
        }
        () = interrupts.next() => Err(interrupted()),
    };
    let header = header.map_err(|failure| stopped(failure, plan.progress))?;
    if !plan.scope.suits(header.cluster_id, header.revision) {
        return Err(Failure::arguments(format!(
            "{} was made for cluster {:016x} at revision {}, but this is cluster {:016x} at revision {}. Check \
             --endpoints",
            plan.path.display(),
            plan.scope.cluster_id,
            plan.scope.start_revision,
            header.cluster_id,
            header.revision
        )));
    }
    let write = async {
        match plan.scope.namespace.clone().filter(|_| repeats) {
            Some(namespace) => rounds::run(&mut plan, &namespace, client, global, report).await,
            None => apply::run(&mut plan, client, global, report)
                .await
                .map(|()| plan.progress),
        }
    };
    let result = tokio::select! {
        result = write => result,
        () = interrupts.next() => Err(interrupted()),
    };
    let progress = result.map_err(|failure| stopped(failure, plan.progress))?;
    plan.remove()?;
    report.finished(progress)
}
