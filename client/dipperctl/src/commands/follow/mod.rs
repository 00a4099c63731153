//! `follow` and `move`: replicate a source cluster to a destination, then switch clients over to it.
//!
//! ```text
//!   source --watch--> link --Follow RPC, or one transaction per revision--> destination
//!                      ^                                                         |
//!                      +------------------ compare events -------watch-----------+
//! ```
//! The destination starts from a snapshot of the source. Revision numbers stay identical, so clients can resume where
//! they left off. This tool is stateless: after an interruption it resumes from the destination's revision.

mod alarms;
mod archived;
mod compaction;
mod compare;
mod deletes;
mod etcd;
mod leases;
mod link;
mod recovery;
mod refusal;
mod revision;
mod switchover;
mod target;
mod transaction;
mod users;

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
    output::{print_line, print_note},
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
    /// Finish a move that ended with the source closed: repeat the last checks and enable writes on the destination
    #[arg(long, conflicts_with = "max_pause")]
    resume: bool,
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
        let source = global.client()?;
        recovery::check_source_is_open(&source, &destination).await?;
        let mut link = Link::open(source.clone(), destination.clone()).await?;
        let mut tasks = tokio::task::JoinSet::new();
        tasks.spawn(users::warn_about_drift(source, destination));
        loop {
            link.step().await?;
            link.maintain().await?;
            progress.report(link.lag());
        }
    }
}

impl Move {
    pub async fn run(self, global: &Global) -> Result<(), Failure> {
        let (source, destination) = (global.client()?, self.to.client(global)?);
        if self.resume {
            return recovery::resume(source, destination).await;
        }
        Box::pin(switchover::run(source, destination, self.max_pause)).await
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
            print_note(&text);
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

/// Appends a sentence to a failure's message.
fn with_advice(Failure { exit, message }: Failure, advice: &str) -> Failure {
    Failure::new(exit, format!("{message}. {advice}"))
}

/// Returns a client's endpoints as they are written on the command line.
fn endpoints(client: &Client) -> String {
    client.endpoints().collect::<Vec<_>>().join(",")
}
