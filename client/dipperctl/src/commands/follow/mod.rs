//! `follow` and `move`: replicate a source cluster to a destination, then switch clients over to it.
//!
//! ```text
//!   source --watch--> link --Follow RPC, or one transaction per revision--> destination
//!                      ^                                                         |
//!                      +------------------ compare events -------watch-----------+
//! ```
//! An empty destination is first filled from a snapshot: see `fill`. Revision numbers stay identical, so clients can resume where
//! they left off. This tool is stateless: after an interruption it resumes from the destination's revision.
//!
//! With `--prefix`, only some keys are copied, and the source goes on serving the others: see `prefix`.

mod advice;
mod alarms;
mod archived;
mod compaction;
mod compare;
mod deletes;
mod download;
mod etcd;
mod feed;
mod fill;
mod interrupted_move;
mod leases;
mod link;
mod moves_of_source;
mod prefix;
mod progress;
mod raise;
mod refusal;
mod request_size;
mod revision;
mod shared_archive;
mod spool;
mod standby;
mod switchover;
mod target;
mod transaction;
mod users;

use std::time::Duration;

use clap::Args;

use self::{fill::FillArgs, link::Link, prefix::PrefixSwitch, progress::Progress, raise::Bump};
use crate::{
    args::{
        global::{Destination, Global},
        parse::duration,
        prefixes::PrefixArgs,
    },
    failure::{Exit, Failure},
    output::print_note,
    support::archive::Location,
};

#[derive(Debug, Args)]
#[command(mut_arg("bump_revision", |flag| flag.requires("end")))]
pub struct Follow {
    #[command(flatten)]
    archive: Location,
    /// Stop following and enable writes on the destination in its current state; use this when the source is lost
    #[arg(long, conflicts_with_all = ["from", "prefix", "refill"])]
    end: bool,
    /// With --end: open the standby although its source is running
    #[arg(long, requires = "end")]
    force: bool,
    #[command(flatten)]
    fill: FillArgs,
    #[command(flatten)]
    bump: Bump,
    #[command(flatten)]
    keys: PrefixArgs,
    #[command(flatten)]
    to: DestinationArgs,
}

#[derive(Debug, Args)]
#[allow(clippy::struct_excessive_bools)] // These are flags.
#[command(mut_arg("bump_revision", |flag| flag.requires("abandon").requires("prefix")))]
#[command(mut_arg("refill", |flag| flag.conflicts_with_all(["resume", "abandon", "remove_copy"])))]
pub struct Move {
    /// Maximum write pause; if the switchover takes longer, abort it and re-enable writes on the source
    #[arg(long, default_value = "4s", value_parser = duration)]
    max_pause: Duration,
    /// Finish a move that ended with the source closed: repeat the last checks and enable writes on the destination
    #[arg(long, conflicts_with = "max_pause")]
    resume: bool,
    #[command(flatten)]
    fill: FillArgs,
    #[command(flatten)]
    keys: PrefixArgs,
    /// With --prefix: move a prefix, or remove its old copy, even if it has no key
    #[arg(long, requires = "prefix")]
    allow_empty: bool,
    /// With --prefix: do not ask before moving into a cluster that is in use, or to one without a watcher
    #[arg(long, requires = "prefix")]
    yes: bool,
    /// Give up an interrupted move, and let the source serve the keys again
    #[arg(long, group = "forceable", conflicts_with_all = ["max_pause", "resume"])]
    abandon: bool,
    /// With --prefix and --abandon: the destination is lost for good, together with any write that it accepted. With --remove-copy:
    /// the destination was restored from a backup that was taken after the move
    #[arg(long, requires = "forceable", requires = "prefix")]
    force: bool,
    #[command(flatten)]
    bump: Bump,
    /// With --prefix: delete the source's old copy of keys that have moved
    #[arg(long, group = "forceable", requires = "prefix", conflicts_with_all = ["max_pause", "resume", "abandon"])]
    remove_copy: bool,
    #[command(flatten)]
    to: DestinationArgs,
}

#[derive(Debug, Args)]
struct DestinationArgs {
    /// Endpoints of an empty Dipper cluster, of a standby, or of an etcd restored from a snapshot of the source
    destination: String,
    #[command(flatten)]
    credentials: Destination,
}

impl DestinationArgs {
    fn global(self, global: &Global) -> Result<Global, Failure> {
        global.for_destination(&self.destination, self.credentials)
    }
}

impl Follow {
    /// Follows the source until an error occurs or, with `--end`, enables writes on the destination and returns.
    pub async fn run(self, global: &Global) -> Result<(), Failure> {
        let to = self.to.global(global)?;
        if self.end {
            return standby::end(global, &to, self.bump, self.force).await;
        }
        self.fill.choose_scratch_directory();
        let prefixes = self.keys.prefixes();
        let destination = to.client()?;
        if self.archive.from.is_some() {
            if let Some(fill) = self.fill.find(&to, &prefixes).await? {
                Box::pin(fill.copy_archive(&self.archive)).await?;
            }
            return archived::follow(&self.archive, destination, &prefixes, &mut Progress::new()).await;
        }
        let source = global.client()?;
        prefix::check_resources(&source, &destination, &prefixes).await?;
        interrupted_move::check_source_is_open(&source, &destination).await?;
        if let Some(fill) = self.fill.find(&to, &prefixes).await? {
            Box::pin(fill.copy_cluster(&source)).await?;
        }
        // Opening the link checks the source, whose users must not be copied before that.
        let link = Link::open(source.clone(), destination.clone(), &prefixes).await?;
        if let Some(text) = prefix::find_empty(&source, &prefixes).await? {
            print_note(&format!("Warning: {text}"));
        }
        tokio::select! {
            failed = Box::pin(replicate(link)) => failed,
            never = Box::pin(users::follow(&source, &destination)) => match never {},
        }
    }
}

/// Copies the source's keys, leases and compactions until an error occurs.
async fn replicate(mut link: Link) -> Result<(), Failure> {
    let mut progress = Progress::new();
    loop {
        link.step().await?;
        link.maintain().await?;
        progress.report(link.lag());
        link.pace().await;
    }
}

impl Move {
    pub async fn run(self, global: &Global) -> Result<(), Failure> {
        let to = self.to.global(global)?;
        let source = global.client()?;
        let destination = to.client()?;
        let prefixes = self.keys.prefixes();
        self.fill.choose_scratch_directory();
        if !self.resume && !self.abandon && !self.remove_copy {
            interrupted_move::check_source_is_open(&source, &destination).await?;
            if let Some(fill) = self.fill.find(&to, &prefixes).await? {
                if !self.allow_empty
                    && let Some(text) = prefix::find_empty(&source, &prefixes).await?
                {
                    return Err(Failure::new(Exit::Error, format!("{text}, or add --allow-empty")));
                }
                Box::pin(fill.copy_cluster(&source)).await?;
            }
        }
        if !prefixes.is_empty() {
            let switch = PrefixSwitch {
                source,
                destination,
                destination_options: to,
                prefixes,
                asks: !self.yes,
            };
            return if self.resume {
                Box::pin(switch.resume(self.max_pause)).await
            } else if self.abandon {
                Box::pin(switch.abandon(self.force, self.bump)).await
            } else if self.remove_copy {
                Box::pin(switch.remove_copy(self.force, self.allow_empty)).await
            } else {
                Box::pin(switch.run(self.max_pause, self.allow_empty)).await
            };
        }
        if self.resume {
            Box::pin(interrupted_move::resume(source, destination)).await
        } else if self.abandon {
            Box::pin(interrupted_move::abandon(source, destination)).await
        } else {
            Box::pin(switchover::run(source, destination, self.max_pause)).await
        }
    }
}
