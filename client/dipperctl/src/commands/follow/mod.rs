//! `follow` and `move`: the flags and the output of the commands that the crate `transfer` runs.

mod outcome;
mod refusals;
mod suggestion;

use std::{
    path::{PathBuf, absolute},
    time::Duration,
};

use archive::Until;
use clap::Args;
use host::snapshots::Import;
use proto::{LEASE_GRACE_MAX, Prefixes};
use transfer::{
    archived,
    checks::Skipped,
    plan::{Command, Intent},
    run::{Job, run},
};

use self::suggestion::Suggestions;
use crate::{
    args::{
        global::{Destination, Global},
        parse::duration,
        prefixes::PrefixArgs,
        skipped::SkipArgs,
    },
    failure::Failure,
    output::timestamp,
    support::{archive::Location, frontend::Terminal, past::with_archive, revisions},
};

#[derive(Debug, Args)]
#[command(mut_arg("bump_revision", |flag| flag.requires("end")))]
pub struct Follow {
    #[command(flatten)]
    archive: Location,
    /// Stop following and enable writes on the destination in its current state; use this when the source is lost
    #[arg(long, conflicts_with_all = ["from", "prefix", "refill"])]
    end: bool,
    /// With --end: open the standby although its source may be running
    #[arg(long, requires = "end")]
    force: bool,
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
    /// Replace the keys of a standby that can no longer follow, for example after the source's compaction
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
        if self.archive.from.is_some() {
            return follow_archive(&self.archive, &command, &destination, &skipped).await;
        }
        command.is_forced = self.force;
        if self.end && !global.has_named_endpoints() {
            command.source_endpoints.clear();
        }
        execute(command, global, &destination, skipped, &Terminal::asking()).await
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

/// Fills the destination from the archive at `location` if necessary, and follows that until an error occurs.
async fn follow_archive(
    location: &Location,
    command: &Command,
    destination: &Global,
    skipped: &Skipped,
) -> Result<(), Failure> {
    let prefixes: &Prefixes = &command.prefixes;
    let from = location.from.clone().unwrap_or_default();
    // `follow --end` reads the archive again, perhaps in another directory.
    let recorded = if from.contains(":/") {
        from
    } else {
        absolute(from)?.to_string_lossy().into_owned()
    };
    let revision = async || {
        let newest = with_archive(location, None, |reader| {
            reader.warn_if_succeeded()?;
            reader.resolve(Until::End)
        });
        Ok(newest.await?.revision)
    };
    let read = async || {
        let state = with_archive(location, None, |reader| {
            reader.state_at(&reader.resolve(Until::End)?, Some(&tempfile::env::temp_dir()))
        });
        Ok(state.await?.into())
    };
    let follow = async {
        let options = (prefixes, command.refills, skipped);
        archived::fill(destination, options, recorded, revision, read).await?;
        archived::follow(location.timeline().await?, destination, prefixes, timestamp::format).await
    };
    let Err(failure) = Box::pin(follow).await;
    Err(outcome::explain(
        failure.into(),
        &Suggestions::new(command, destination),
    ))
}

fn lease_grace(text: &str) -> Result<Duration, String> {
    let grace = duration(text)?;
    if grace > LEASE_GRACE_MAX {
        return Err("the maximum is 1h".to_owned());
    }
    Ok(grace)
}
