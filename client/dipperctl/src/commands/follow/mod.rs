//! `follow` and `move`: replicate a source cluster to a destination, then switch clients over to it.
//!
//! ```text
//!   source --watch--> link --Follow RPC, or one transaction per revision--> destination
//!                      ^                                                         |
//!                      +------------------ compare events -------watch-----------+
//! ```
//! The destination starts from a snapshot of the source. Revision numbers stay identical, so clients can resume where
//! they left off. This tool is stateless: after an interruption it resumes from the destination's revision.
//!
//! With `--prefix`, only some keys are copied, and the source goes on serving the others: see `prefix`.

mod advice;
mod alarms;
mod archived;
mod compaction;
mod compare;
mod deletes;
mod etcd;
mod feed;
mod interrupted_move;
mod leases;
mod link;
mod prefix;
mod progress;
mod raise;
mod refusal;
mod request_size;
mod revision;
mod shared_archive;
mod switchover;
mod target;
mod transaction;
mod users;

use std::time::Duration;

use clap::Args;
use dipper_client::{
    Client,
    follow::{FollowRequest, RaiseCause},
};

use self::{link::Link, prefix::PrefixSwitch, progress::Progress, raise::Bump};
use crate::{
    args::{
        global::{Destination, Global},
        parse::duration,
        prefixes::PrefixArgs,
    },
    failure::Failure,
    output::{print_line, print_note},
    support::archive::Location,
};

#[derive(Debug, Args)]
#[command(mut_arg("bump_revision", |flag| flag.requires("end")))]
pub struct Follow {
    #[command(flatten)]
    archive: Location,
    /// Stop following and enable writes on the destination in its current state; use this when the source is lost
    #[arg(long, conflicts_with_all = ["from", "prefix"])]
    end: bool,
    #[command(flatten)]
    bump: Bump,
    #[command(flatten)]
    keys: PrefixArgs,
    #[command(flatten)]
    to: DestinationArgs,
}

#[derive(Debug, Args)]
#[allow(clippy::struct_excessive_bools)] // These are flags.
#[command(mut_arg("bump_revision", |flag| flag.requires("abandon")))]
pub struct Move {
    /// Maximum write pause; if the switchover takes longer, abort it and re-enable writes on the source
    #[arg(long, default_value = "4s", value_parser = duration)]
    max_pause: Duration,
    /// Finish a move that ended with the source closed: repeat the last checks and enable writes on the destination
    #[arg(long, conflicts_with = "max_pause")]
    resume: bool,
    #[command(flatten)]
    keys: PrefixArgs,
    /// With --prefix: move a prefix, or remove its old copy, even if it has no key
    #[arg(long, requires = "prefix")]
    allow_empty: bool,
    /// With --prefix: do not ask before moving into a cluster that is in use, or to one without a watcher
    #[arg(long, requires = "prefix")]
    yes: bool,
    /// With --prefix: give up an interrupted move, and let the source serve the keys again
    #[arg(long, group = "forceable", requires = "prefix", conflicts_with_all = ["max_pause", "resume"])]
    abandon: bool,
    /// With --abandon: the destination is lost for good, together with any write that it accepted. With --remove-copy:
    /// the destination was restored from a backup that was taken after the move
    #[arg(long, requires = "forceable")]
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
    /// Endpoints of a cluster created with `snapshot restore --follow`, or of an etcd restored from a snapshot of the
    /// source
    destination: String,
    #[command(flatten)]
    credentials: Destination,
}

impl DestinationArgs {
    fn client(self, global: &Global) -> Result<Client, Failure> {
        global.for_destination(&self.destination, self.credentials)?.client()
    }
}

impl Follow {
    /// Follows the source until an error occurs or, with `--end`, enables writes on the destination and returns.
    pub async fn run(self, global: &Global) -> Result<(), Failure> {
        let destination = self.to.client(global)?;
        if self.end {
            // Check that the destination is following before changing its alarms.
            destination.follow(&FollowRequest::default()).await?;
            alarms::clear_inherited(&destination).await?;
            let revision = if self.bump.keeps_revision() {
                let end = FollowRequest {
                    entries: Vec::new(),
                    ends: true,
                };
                destination.follow(&end).await?.header.unwrap_or_default().revision
            } else {
                self.bump.raise(&destination, RaiseCause::EndsFollowing(true)).await?
            };
            return print_line(&format!("the destination now accepts writes after revision {revision}"));
        }
        let (mut progress, prefixes) = (Progress::new(), self.keys.prefixes());
        if self.archive.from.is_some() {
            return archived::follow(&self.archive, destination, &prefixes, &mut progress).await;
        }
        let source = global.client()?;
        prefix::check_resources(&source, &destination, &prefixes).await?;
        interrupted_move::check_source_is_open(&source, &destination).await?;
        let mut link = Link::open(source.clone(), destination.clone(), &prefixes).await?;
        if let Some(text) = prefix::find_empty(&source, &prefixes).await? {
            print_note(&format!("Warning: {text}"));
        }
        let mut tasks = tokio::task::JoinSet::new();
        tasks.spawn(users::warn_about_drift(source, destination));
        loop {
            link.step().await?;
            link.maintain().await?;
            progress.report(link.lag());
            link.pace().await;
        }
    }
}

impl Move {
    pub async fn run(self, global: &Global) -> Result<(), Failure> {
        let destination_options = global.for_destination(&self.to.destination, self.to.credentials)?;
        let (source, destination) = (global.client()?, destination_options.client()?);
        let prefixes = self.keys.prefixes();
        if !prefixes.is_empty() {
            let switch = PrefixSwitch {
                source,
                destination,
                destination_options,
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
            return interrupted_move::resume(source, destination).await;
        }
        Box::pin(switchover::run(source, destination, self.max_pause)).await
    }
}
