//! Runs workloads. Each has one request in flight, and continues under a new process number after an unknown outcome.

use std::{collections::VecDeque, future::poll_fn, pin::pin};

use checkers::{
    history::Outcome,
    workload::{self, Kind, Step},
};
use futures_util::{StreamExt as _, future::LocalBoxFuture, stream::FuturesUnordered};

use crate::{
    recorder::{Connection, RecordedWatch, Recorder},
    send::Service,
};

/// A future that records a watch until it ends or is dropped.
pub type Watching<'a> = LocalBoxFuture<'a, ()>;

/// The part of running a workload that depends on the cluster: its pace, and how it watches.
pub trait Driver<'a> {
    /// Maximum number of the workload's open watches. A further one closes the oldest.
    const WATCHES_MAX: usize;

    /// Waits until the next step of `workload` is due, and returns it. Returns `None` when the load is over.
    fn next(&mut self, workload: &mut workload::Client) -> impl Future<Output = Option<Step>>;

    /// Receives the outcome of a request, after `workload` has.
    fn done(&mut self, workload: &mut workload::Client, outcome: &Outcome, service: Service);

    /// Starts a watch that the workload has requested.
    fn follow(&self, watch: RecordedWatch<'a>) -> Watching<'a>;
}

/// Runs `requesters` concurrently, until their drivers have ended the load and the pending requests have returned.
pub async fn run_all<'a, D: Driver<'a>>(requesters: Vec<Requester<'a, D>>) {
    let running: FuturesUnordered<_> = requesters.into_iter().map(Requester::run).collect();
    running.collect::<()>().await;
}

/// A workload on a connection.
pub struct Requester<'a, D> {
    recorder: &'a Recorder,
    connection: &'a Connection,
    process: u32,
    workload: workload::Client,
    driver: D,
}

impl<'a, D: Driver<'a>> Requester<'a, D> {
    pub fn new(recorder: &'a Recorder, connection: &'a Connection, kind: Kind, driver: D) -> Self {
        let process = recorder.new_process();
        Self {
            recorder,
            connection,
            process,
            workload: workload::Client::new(kind, process),
            driver,
        }
    }

    async fn run(mut self) {
        let mut watches = Watches::default();
        while let Some(step) = watches.during(self.driver.next(&mut self.workload)).await {
            match step {
                Step::Rest => {}
                Step::Watch(request) => {
                    if watches.0.len() == D::WATCHES_MAX {
                        watches.0.pop_front();
                    }
                    let watch = self.recorder.watch(self.connection, request);
                    watches.0.push_back(self.driver.follow(watch));
                }
                Step::Request(request) => {
                    let sent = self.recorder.send(self.connection, self.process, &request);
                    let (outcome, service) = watches.during(sent).await;
                    self.workload.done(&request, &outcome);
                    self.driver.done(&mut self.workload, &outcome, service);
                    if matches!(outcome, Outcome::Unknown(_)) {
                        self.process = self.recorder.new_process();
                    }
                }
            }
        }
    }
}

/// Open watches, oldest first. Dropping the value closes them.
#[derive(Default)]
pub struct Watches<'a>(VecDeque<Watching<'a>>);

impl Watches<'_> {
    /// Runs the watches until `work` completes.
    pub async fn during<T>(&mut self, work: impl Future<Output = T>) -> T {
        let mut work = pin!(work);
        poll_fn(|context| {
            self.0.retain_mut(|watch| watch.as_mut().poll(context).is_pending());
            work.as_mut().poll(context)
        })
        .await
    }
}

impl<'a> FromIterator<Watching<'a>> for Watches<'a> {
    fn from_iter<I: IntoIterator<Item = Watching<'a>>>(watches: I) -> Self {
        Self(watches.into_iter().collect())
    }
}
