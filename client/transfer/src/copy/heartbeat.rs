//! Tells a standby when it last had all changes of its source, and stops at a source that has lost writes.

use std::{
    collections::VecDeque,
    time::{Duration, Instant},
};

use dipper_client::{
    Client, Error,
    follow::FollowRequest,
    restore::{RestoreStatusRequest, RestoreStatusResponse},
};
use proto::node::{Heartbeat, SourceMark};
use tokio::time::sleep;

use super::link::Link;
use crate::{
    failure::Failure,
    plan::continuity::{self, Doubt},
    report,
    requests::{linearizable_header, status, unless_etcd},
    retry::retry,
};

pub const INTERVAL: Duration = Duration::from_secs(2);
/// Maximum number of the source's revisions that are remembered while the standby lags: about a day's.
const SAMPLES_MAX: usize = 50_000;

/// The sender of the heartbeats for a live source.
pub struct Heartbeats<'a> {
    source: &'a Client,
    destination: &'a Client,
    /// The latest position at which the source is known to have had all of the standby, which may not have stored it yet.
    mark: Option<SourceMark>,
    /// The source's revisions that the standby has not reached, each with a time before it was read.
    samples: VecDeque<(i64, Instant)>,
    current_at: Option<Instant>,
}

impl<'a> Heartbeats<'a> {
    /// Fails if `source` has lost writes that the standby has. Sends nothing, because the source may still be a wrong one.
    pub async fn new(source: &'a Client, destination: &'a Client) -> Result<Self, Failure> {
        let standby = status(destination).await?;
        let heartbeats = Self {
            source,
            destination,
            mark: standby.source_mark,
            samples: VecDeque::new(),
            current_at: None,
        };
        heartbeats.check(&standby, &retry(source, position).await?)?;
        Ok(heartbeats)
    }

    /// Makes sure that the source has all of the standby, if need be by comparing all keys. Returns the source's position.
    pub async fn prove(&mut self, link: &Link) -> Result<SourceMark, Failure> {
        let source = retry(self.source, position).await?;
        if self.needs_comparison(link.target.revision(), &source) {
            link.compare_keys(usize::MAX).await?;
        }
        Ok(*self.mark.insert(continuity::mark_of(&source)))
    }

    /// Runs `work`, and sends heartbeats meanwhile.
    pub async fn during<T>(mut self, work: impl Future<Output = Result<T, Failure>>) -> Result<T, Failure> {
        let repeat = async {
            loop {
                if let Err(failure) = self.beat().await {
                    return failure;
                }
                sleep(INTERVAL).await;
            }
        };
        tokio::select! {
            result = work => result,
            failure = Box::pin(repeat) => Err(failure),
        }
    }

    /// Sends one heartbeat, unless a request fails. The link reports outages.
    async fn beat(&mut self) -> Result<(), Failure> {
        let began = Instant::now();
        let Ok(source) = position(self.source).await else {
            return Ok(());
        };
        let Ok(standby) = position(self.destination).await else {
            return Ok(());
        };
        self.check(&standby, &source)?;
        let (present, reached) = (
            continuity::mark_of(&source),
            standby.header.unwrap_or_default().revision,
        );
        if !self.needs_comparison(reached, &source) {
            self.mark = Some(present);
        }
        if self.samples.len() < SAMPLES_MAX {
            self.samples.push_back((present.revision, began));
        }
        while let Some((_, time)) = self.samples.pop_front_if(|(revision, _)| *revision <= reached) {
            self.current_at = Some(time);
        }
        let endpoints = self.source.endpoints().map(str::to_owned).collect();
        send(
            self.destination,
            self.current_at.map(|time| time.elapsed()),
            self.mark.unwrap_or(present),
            endpoints,
        )
        .await;
        Ok(())
    }

    fn needs_comparison(&self, revision: i64, source: &RestoreStatusResponse) -> bool {
        self.mark
            .is_some_and(|mark| continuity::needs_comparison(mark, revision, source))
    }

    fn check(&self, standby: &RestoreStatusResponse, source: &RestoreStatusResponse) -> Result<(), Failure> {
        let revision = standby.header.unwrap_or_default().revision;
        if self
            .mark
            .is_some_and(|mark| continuity::has_lost_writes(mark, revision, source))
        {
            return Err(Failure::refused("the source no longer has the standby's last writes")
                .advise(advice(Doubt::OtherHistory)));
        }
        Ok(())
    }
}

/// Reports the `lag` to the operator, and to the standby if that responds. An etcd takes no heartbeat.
pub async fn send(destination: &Client, lag: Option<Duration>, mark: SourceMark, source_endpoints: Vec<String>) {
    lag.into_iter().for_each(report::standby_lag);
    let request = FollowRequest {
        heartbeat: Some(Heartbeat {
            lag_ms: lag.map(|lag| lag.as_millis() as u64),
            mark: Some(mark),
            source_endpoints,
        }),
        ..FollowRequest::default()
    };
    drop(destination.follow(&request).await);
}

/// Returns the status of a cluster. That of an etcd has only a header. Makes one attempt.
pub async fn position(cluster: &Client) -> Result<RestoreStatusResponse, Error> {
    match unless_etcd(cluster.restore_status(RestoreStatusRequest::default()).await)? {
        Some(status) => Ok(status),
        None => Ok(RestoreStatusResponse {
            header: Some(linearizable_header(cluster).await?),
            ..RestoreStatusResponse::default()
        }),
    }
}

/// Explains why a standby is not refilled automatically.
pub fn advice(doubt: Doubt) -> String {
    let why = match doubt {
        Doubt::OtherHistory => "The source was recovered, rolled back or founded again, or is another cluster",
        Doubt::Unknown => "It is unknown whether the source has lost writes since",
    };
    format!(
        "{why}, so the standby may have the only copy of some writes, and stays as it is. Save a snapshot of it before \
         you run `dipperctl follow --refill`"
    )
}
