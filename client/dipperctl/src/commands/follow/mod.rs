//! `follow` and `move`: the flags and the output of the commands that the crate `transfer` runs.

mod archived;
mod outcome;
mod refusals;
mod service;
mod suggestion;

use std::{path::PathBuf, time::Duration};

use clap::{Arg, Args};
use host::snapshots::Import;
use proto::{LEASE_GRACE_MAX, Prefixes};
use transfer::{
    checks::Skipped,
    plan::{Command, Intent},
    run::{Job, run},
};

use self::{archived::Archived, suggestion::Suggestions};
use crate::{
    args::{
        global::{Destination, Global},
        parse::{ListenAddress, duration, listen_address},
        prefixes::PrefixArgs,
        skipped::SkipArgs,
    },
    failure::Failure,
    support::{archive::Location, frontend::Terminal, revisions},
};

/// The arguments of `follow` that a settings file can set, by their IDs.
const VARIABLES: [(&str, &str); 12] = [
    ("destination", "ETCDCTL_DESTINATION"),
    ("dest-cacert", "ETCDCTL_DEST_CACERT"),
    ("dest-cert", "ETCDCTL_DEST_CERT"),
    ("dest-key", "ETCDCTL_DEST_KEY"),
    ("dest-user", "ETCDCTL_DEST_USER"),
    ("dest-password", "ETCDCTL_DEST_PASSWORD"),
    ("from", "ETCDCTL_FROM"),
    ("cluster", "ETCDCTL_CLUSTER"),
    ("identity", "ETCDCTL_IDENTITY"),
    ("prefix", "ETCDCTL_PREFIX"),
    ("scratch_dir", "ETCDCTL_SCRATCH_DIR"),
    ("listen_metrics", "ETCDCTL_LISTEN_METRICS"),
];

#[derive(Debug, Args)]
#[command(mut_arg("bump_revision", |flag| flag.requires("end")), mut_args(with_variable))]
pub struct Follow {
    #[command(flatten)]
    archive: Location,
    /// Stop following and enable writes on the destination in its current state; use this when the source is lost
    #[arg(long, conflicts_with = "refill")]
    end: bool,
    /// With --end: open the standby although its source may be running
    #[arg(long, requires = "end")]
    force: bool,
    /// Serve /metrics and /health on this address, such as :2383
    #[arg(long, value_name = "ADDRESS", value_parser = listen_address)]
    listen_metrics: Option<ListenAddress>,
    #[command(flatten)]
    shared: SharedArgs,
}

#[derive(Debug, Args)]
#[expect(clippy::struct_excessive_bools, reason = "these are flags")]
#[command(mut_arg("bump_revision", |flag| flag.requires("abandon")))]
#[command(mut_arg("refill", |flag| flag.conflicts_with_all(["resume", "abandon", "remove_copy"])))]
pub struct Move {
    /// Maximum write pause; if the switchover takes longer, abort it and re-enable writes on the source
    #[arg(long, default_value = "4s", value_parser = duration)]
    max_pause: Duration,
    /// From etcd, which renews leases until it is stopped: how long a lease outlasts its TTL unless it is renewed on the
    /// destination; at most 1h
    #[arg(long, value_name = "TIME", default_value = "1m", value_parser = lease_grace)]
    lease_grace: Duration,
    /// Check both clusters and describe the move, but change nothing
    #[arg(long, conflicts_with_all = ["resume", "abandon", "remove_copy"])]
    dry_run: bool,
    /// Do not ask before the move
    #[arg(long)]
    yes: bool,
    /// Finish a move that ended with the source closed: repeat the last checks and enable writes on the destination
    #[arg(long, conflicts_with = "max_pause")]
    resume: bool,
    /// With --prefix: move a prefix, or remove its old copy, even if it has no key
    #[arg(long, requires = "prefix")]
    allow_empty: bool,
    /// Give up an interrupted move, and let the source serve the keys again
    #[arg(long, group = "forceable", conflicts_with_all = ["max_pause", "resume"])]
    abandon: bool,
    /// With --abandon: the destination is given up, together with any write that it accepted. With --remove-copy: the
    /// destination was restored from a backup that was taken after the move
    #[arg(long, requires = "forceable")]
    force: bool,
    /// With --prefix: delete the source's old copy of keys that have moved
    #[arg(long, group = "forceable", requires = "prefix", conflicts_with_all = ["max_pause", "resume", "abandon"])]
    remove_copy: bool,
    #[command(flatten)]
    shared: SharedArgs,
}

/// The flags of both commands.
#[derive(Debug, Args)]
struct SharedArgs {
    /// Replace the keys of a standby that can no longer follow, even if it has writes that the source has lost
    #[arg(long)]
    refill: bool,
    /// Directory for temporary copies of the source's data [default: the system's temporary directory]
    #[arg(long, value_name = "DIR")]
    scratch_dir: Option<PathBuf>,
    /// When writes may be lost: how much to raise the revision, so that clients list again. 0 keeps the revision
    #[arg(long, value_name = "AMOUNT", default_value_t = Import::STEP, value_parser = revisions::parser())]
    bump_revision: i64,
    #[command(flatten)]
    keys: PrefixArgs,
    #[command(flatten)]
    skipped: SkipArgs,
    /// Endpoints of an empty Dipper cluster, of a standby, or of an etcd restored from a snapshot of the source
    destination: String,
    #[command(flatten)]
    credentials: Destination,
}

impl Follow {
    /// Follows the source until an error occurs or, with `--end`, enables writes on the destination and returns.
    pub async fn run(self, global: &Global) -> Result<(), Failure> {
        let intent = if self.end { Intent::End } else { Intent::Follow };
        let (mut command, destination, skipped) = self.shared.prepare(intent, global)?;
        // With --end, the flags that select what to follow are ignored, because a settings file may give them.
        if self.end {
            command.is_forced = self.force;
            command.prefixes = Prefixes::default();
            if !global.has_named_endpoints() {
                command.source_endpoints.clear();
            }
            return execute(command, global, &destination, skipped, &Terminal::asking()).await;
        }
        let follow = async |is_first: bool| {
            let command = Command {
                refills: command.refills && is_first,
                ..command.clone()
            };
            let Some(from) = &self.archive.from else {
                return execute(command, global, &destination, skipped.clone(), &Terminal::asking()).await;
            };
            let options = (&command.prefixes, command.refills, &skipped);
            let Err(failure) =
                transfer::archived::follow(&Archived::new(&self.archive, from)?, &destination, options).await;
            Err(outcome::explain(
                failure.into(),
                &Suggestions::new(&command, &destination),
            ))
        };
        service::run(self.listen_metrics.clone(), [global, &destination], follow).await
    }
}

impl Move {
    pub async fn run(self, global: &Global) -> Result<(), Failure> {
        let intent = if self.resume {
            Intent::Resume
        } else if self.abandon {
            Intent::Abandon
        } else if self.remove_copy {
            Intent::RemoveCopy
        } else {
            Intent::Move
        };
        let (command, destination, skipped) = self.shared.prepare(intent, global)?;
        let command = Command {
            pause_max: self.max_pause,
            lease_grace: self.lease_grace,
            is_forced: self.force,
            allows_empty: self.allow_empty,
            is_dry_run: self.dry_run,
            ..command
        };
        let terminal = if self.yes {
            Terminal::agreeing()
        } else {
            Terminal::asking()
        };
        execute(command, global, &destination, skipped, &terminal).await
    }
}

impl SharedArgs {
    /// Returns the command with these flags, the destination, and the skipped checks. Chooses the scratch directory.
    fn prepare(self, intent: Intent, source: &Global) -> Result<(Command, Global, Skipped), Failure> {
        let destination = source.for_destination(&self.destination, self.credentials)?;
        if let Some(directory) = &self.scratch_dir {
            tempfile::env::override_temp_dir(directory).expect("a command chooses its directory once");
        }
        let endpoints = |global: &Global| Ok::<_, Failure>(global.client()?.endpoints().map(str::to_owned).collect());
        let command = Command {
            intent,
            prefixes: self.keys.prefixes(),
            source_endpoints: endpoints(source)?,
            destination_endpoints: endpoints(&destination)?,
            pause_max: Duration::ZERO,
            lease_grace: Duration::ZERO,
            revision_bump: self.bump_revision,
            is_forced: false,
            allows_empty: false,
            refills: self.refill,
            is_dry_run: false,
            nonce: transfer::random(),
        };
        Ok((command, destination, self.skipped.into()))
    }
}

async fn execute(
    command: Command,
    source: &Global,
    destination: &Global,
    skipped: Skipped,
    operator: &Terminal,
) -> Result<(), Failure> {
    let job = Job {
        command,
        source,
        destination,
        operator,
        skipped,
    };
    let suggestions = Suggestions::new(&job.command, destination);
    match Box::pin(run(&job)).await {
        Ok(report) => outcome::print(&report, &suggestions),
        Err(stopped) => Err(outcome::explain(stopped, &suggestions)),
    }
}

fn with_variable(argument: Arg) -> Arg {
    match VARIABLES.iter().find(|(id, _)| argument.get_id() == id) {
        Some((_, name)) => argument.env(name).hide_env_values(true),
        None => argument,
    }
}

fn lease_grace(text: &str) -> Result<Duration, String> {
    let grace = duration(text)?;
    if grace > LEASE_GRACE_MAX {
        return Err("the maximum is 1h".to_owned());
    }
    Ok(grace)
}
