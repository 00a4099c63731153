//! `follow` and `move`: a cluster does what another one did, until clients go there.
//!
//! ```text
//!   source --watch--> link --Follow, or a transaction for each revision--> destination
//!                      ^                                                       |
//!                      +------------------ the same events? ------watch--------+
//! ```
//! The destination was restored from a snapshot of the source. Revisions stay equal, so clients go on where they were, and so
//! does this tool after a break: it keeps nothing itself.

mod archived;
mod compare;
mod deletes;
mod etcd;
mod link;
mod switch;
mod target;

use std::time::{Duration, Instant};

use clap::Args;
use dipper_client::{Client, follow::FollowRequest};
use indicatif::ProgressBar;

use self::link::Link;
use crate::{
    failure::{Exit, Failure},
    global::{Destination, Global, duration},
    output::print_line,
};

/// How often a log is told how far the destination is.
const TELL_EVERY: Duration = Duration::from_secs(10);

#[derive(Debug, Args)]
pub struct Follow {
    /// Follow what --backup-to names, such as s3://bucket/prefix, and not the cluster at --endpoints
    #[arg(long)]
    from: Option<String>,
    /// With --from: the id of the cluster, if there are several
    #[arg(long, requires = "from")]
    cluster: Option<String>,
    /// Open the destination for writes as it is, because its source is lost
    #[arg(long, conflicts_with = "from")]
    end: bool,
    #[command(flatten)]
    to: To,
}

#[derive(Debug, Args)]
pub struct Move {
    /// Give up, and let the source take writes again, if the switch takes longer
    #[arg(long, default_value = "4s", value_parser = duration)]
    max_pause: Duration,
    #[command(flatten)]
    to: To,
}

#[derive(Debug, Args)]
struct To {
    /// Endpoints of a cluster that `snapshot restore --follow` made, or of an etcd restored from a snapshot of the source
    destination: String,
    #[command(flatten)]
    credentials: Destination,
}

impl To {
    fn client(self, global: &Global) -> Result<Client, Failure> {
        global.at(&self.destination, self.credentials)?.client()
    }
}

impl Follow {
    /// Without `--end` it ends only with a failure.
    pub async fn run(self, global: &Global) -> Result<(), Failure> {
        let destination = self.to.client(global)?;
        if self.end {
            let end = FollowRequest {
                entries: Vec::new(),
                ends: true,
            };
            let revision = destination.follow(&end).await?.header.unwrap_or_default().revision;
            return print_line(&format!("the destination takes writes, behind revision {revision}"));
        }
        let mut progress = Progress::new();
        if let Some(place) = &self.from {
            return archived::follow(place, self.cluster.as_deref(), destination, &mut progress).await;
        }
        let mut link = Link::open(global.client()?, destination).await?;
        loop {
            link.step().await?;
            link.look_after().await?;
            progress.tell(link.lag());
        }
    }
}

impl Move {
    pub async fn run(self, global: &Global) -> Result<(), Failure> {
        let link = Link::open(global.client()?, self.to.client(global)?).await?;
        switch::run(link, self.max_pause).await
    }
}

/// How far the work is, on a terminal or in a log.
struct Progress {
    bar: ProgressBar,
    told: Option<Instant>,
}

impl Progress {
    fn new() -> Self {
        Self {
            bar: ProgressBar::new_spinner(),
            told: None,
        }
    }

    fn tell(&mut self, text: String) {
        if self.bar.is_hidden() && self.told.is_none_or(|told| told.elapsed() >= TELL_EVERY) {
            eprintln!("{text}");
            self.told = Some(Instant::now());
        }
        self.bar.set_message(text);
        self.bar.tick();
    }
}

/// The destination cannot become equal to the source any more.
fn parted(why: &str) -> Failure {
    Failure::new(
        Exit::Error,
        format!("{why}. Restore the destination from a new snapshot of the source"),
    )
}
