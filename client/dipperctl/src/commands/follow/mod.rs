//! `follow` and `move`: replicate a source cluster to a destination, then switch clients over to it.
//!
//! ```text
//!   source --watch--> link --Follow RPC, or one transaction per revision--> destination
//!                      ^                                                         |
//!                      +------------------ compare events -------watch-----------+
//! ```
//! The destination starts from a snapshot of the source. Revision numbers stay identical, so clients can resume where
//! they left off. This tool is stateless: after an interruption it resumes from the destination's revision.

mod archived;
mod compare;
mod deletes;
mod etcd;
mod link;
mod revision;
mod switchover;
mod target;

use std::time::{Duration, Instant};

use clap::Args;
use dipper_client::{Client, follow::FollowRequest};
use indicatif::ProgressBar;

use self::link::Link;
use crate::{
    args::{
        global::{Destination, Global},
        parse::duration,
    },
    failure::{Exit, Failure},
    output::print_line,
    support::archive::Location,
};

/// Interval between progress lines when standard error is not a terminal.
const LOG_INTERVAL: Duration = Duration::from_secs(10);

#[derive(Debug, Args)]
pub struct Follow {
    #[command(flatten)]
    archive: Location,
    /// Stop following and enable writes on the destination in its current state; use this when the source is lost
    #[arg(long, conflicts_with = "from")]
    end: bool,
    #[command(flatten)]
    to: DestinationArgs,
}

#[derive(Debug, Args)]
pub struct Move {
    /// Maximum write pause; if the switchover takes longer, abort it and re-enable writes on the source
    #[arg(long, default_value = "4s", value_parser = duration)]
    max_pause: Duration,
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
            let end = FollowRequest {
                entries: Vec::new(),
                ends: true,
            };
            let revision = destination.follow(&end).await?.header.unwrap_or_default().revision;
            return print_line(&format!("the destination now accepts writes after revision {revision}"));
        }
        let mut progress = Progress::new();
        if self.archive.from.is_some() {
            return archived::follow(&self.archive, destination, &mut progress).await;
        }
        let mut link = Link::open(global.client()?, destination).await?;
        loop {
            link.step().await?;
            link.sync_leases_if_due().await?;
            progress.report(link.lag());
        }
    }
}

impl Move {
    pub async fn run(self, global: &Global) -> Result<(), Failure> {
        let link = Link::open(global.client()?, self.to.client(global)?).await?;
        switchover::run(link, self.max_pause).await
    }
}

/// A progress display: a spinner on a terminal, otherwise periodic log lines.
struct Progress {
    bar: ProgressBar,
    last_logged: Option<Instant>,
}

impl Progress {
    fn new() -> Self {
        Self {
            bar: ProgressBar::new_spinner(),
            last_logged: None,
        }
    }

    fn report(&mut self, text: String) {
        if self.bar.is_hidden() && self.last_logged.is_none_or(|time| time.elapsed() >= LOG_INTERVAL) {
            eprintln!("{text}");
            self.last_logged = Some(Instant::now());
        }
        self.bar.set_message(text);
        self.bar.tick();
    }
}

/// Returns the failure for a destination that can no longer converge with the source.
fn diverged(why: &str) -> Failure {
    Failure::new(
        Exit::Error,
        format!("{why}. Restore the destination from a new snapshot of the source"),
    )
}
