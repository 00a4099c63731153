//! Watch fan-out benchmark: one writer and many watches on one key. Measures delivery latency and CPU cost.
//!
//! ```text
//! writer           puts at each due time; the value starts with that time, in ns since the start of the run
//! stream 1, 2, ..  each carries a share of the watches; an event counts once per watch that receives it
//! ```
//!
//! The benchmark uses raw gRPC streams, because the client library would open a separate stream for each watch.
//! Measurement starts once every watch is confirmed. Latency runs from a put's scheduled time to its event's arrival.

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicU64, AtomicUsize, Ordering},
    },
    thread,
    time::{Duration, Instant},
};

use bytes::Bytes;
use clap::Args;
use dipper_client::{Client, ConnectOptions, Writes, prefix_end};
use proto::etcdserverpb::{
    WatchCreateRequest, WatchRequest, WatchResponse, watch_client::WatchClient, watch_request::RequestUnion,
};
use tokio::{
    sync::{mpsc, oneshot},
    task::JoinSet,
};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Streaming, transport::Channel};

use super::{channel::connect, load::Outcome, processes::Usage, report::Measured, settings::seconds};
use crate::{
    args::global::Global,
    failure::{Exit, Failure},
    output::print_line,
};

/// Maximum wait for the next event. After this long, the run assumes that an event was lost and fails.
const STALL_TIMEOUT: Duration = Duration::from_secs(20);
/// Capacity of each stream's request queue.
const REQUESTS_MAX: usize = 64;
const POLL_INTERVAL: Duration = Duration::from_millis(5);

#[derive(Clone, Debug, Args)]
pub struct Settings {
    /// Key to watch and write
    // With the ID `key`, its value would also be that of the global `--key`.
    #[arg(id = "watched", value_name = "KEY", default_value = "bench-watch")]
    pub key: String,
    /// Watch all keys with this prefix
    #[arg(long)]
    pub prefix: bool,
    /// Number of watches
    #[arg(long, default_value_t = 1_000)]
    pub watchers: usize,
    /// Number of streams shared by the watches
    #[arg(long, default_value_t = 10)]
    pub streams: usize,
    /// Number of connections shared by the streams, spread over the endpoints
    #[arg(long, default_value_t = 10)]
    pub conns: usize,
    /// Number of threads shared by the streams
    #[arg(long, default_value_t = 1)]
    pub threads: usize,
    /// Total number of puts
    #[arg(long, default_value_t = 100, conflicts_with = "seconds")]
    pub total: u64,
    /// Run for this duration instead of --total puts
    #[arg(long, value_parser = seconds)]
    pub seconds: Option<Duration>,
    /// Puts per second
    #[arg(long, default_value_t = 20)]
    pub rate: u64,
    /// Value size in bytes; at least 8, for the timestamp
    #[arg(long, default_value_t = 256)]
    pub val_size: usize,
    /// Do not write; start the watches at revision 1 and finish when each has received this many events
    #[arg(long, conflicts_with_all = ["total", "seconds"])]
    pub catch_up: Option<u64>,
    /// Do not write; print "confirmed" once all watches are open, then wait until killed
    #[arg(long, conflicts_with_all = ["total", "seconds", "catch_up"])]
    pub idle: bool,
    /// Request the previous key-value pair with each event
    #[arg(long)]
    pub prev_kv: bool,
    /// Server process IDs, for measuring their CPU time per delivered event
    #[arg(long, value_delimiter = ',')]
    pub server_pids: Vec<u32>,
}

/// State shared by the threads of a run.
struct Run {
    settings: Settings,
    endpoints: Vec<String>,
    start: Instant,
    confirmed: AtomicUsize,
    delivered: AtomicU64,
}

pub fn run(settings: Settings, global: &Global) -> Result<Measured, Failure> {
    let shares = [settings.watchers, settings.streams, settings.conns, settings.threads];
    if shares.contains(&0) || settings.rate == 0 {
        return Err(Failure::arguments(
            "--watchers, --streams, --conns, --threads and --rate must not be 0",
        ));
    }
    if settings.val_size < size_of::<u64>() {
        return Err(Failure::arguments("--val-size must be at least 8"));
    }
    let run = Arc::new(Run {
        settings,
        endpoints: global.endpoints.clone(),
        start: Instant::now(),
        confirmed: AtomicUsize::new(0),
        delivered: AtomicU64::new(0),
    });
    let mut readers = Vec::new();
    for number in 0..run.settings.threads {
        let (end, ended) = oneshot::channel();
        let run = Arc::clone(&run);
        readers.push((end, thread::spawn(move || run.read(number, ended))));
    }
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let written = runtime.block_on(run.write(global.options(), || {
        readers.iter().any(|(_, thread)| thread.is_finished())
    }));
    let mut total = Outcome::new();
    for (end, thread) in readers {
        // Sending fails if the thread has already failed; `join` below returns its error.
        let _ = end.send(());
        let outcome = thread
            .join()
            .map_err(|_| Failure::new(Exit::Error, "a bench thread panicked"))??;
        total.add(&outcome);
    }
    let (elapsed, client, servers) = written?;
    total.elapsed = elapsed;
    Ok((total, client, servers))
}

impl Run {
    /// Opens this thread's streams and reads them until `ended` fires.
    fn read(self: Arc<Self>, thread: usize, mut ended: oneshot::Receiver<()>) -> Result<Outcome, Failure> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        runtime.block_on(async {
            let mut channels: BTreeMap<usize, Channel> = BTreeMap::new();
            let mut streams = JoinSet::new();
            let mut outcomes = Vec::new();
            for number in (0..self.settings.streams).filter(|number| number % self.settings.threads == thread) {
                let connection = number % self.settings.conns;
                let channel = match channels.get(&connection) {
                    Some(known) => known.clone(),
                    None => channels
                        .entry(connection)
                        .or_insert(connect(&self.endpoints, connection)?)
                        .clone(),
                };
                let (sender, outcome) = mpsc::channel(1);
                outcomes.push(outcome);
                streams.spawn(Arc::clone(&self).read_stream(number, channel, sender));
            }
            tokio::select! {
                _ = &mut ended => {}
                Some(failed) = streams.join_next() => {
                    let why = failed.unwrap_or_else(|error| error.to_string());
                    return Err(Failure::new(Exit::Error, format!("a watch stream ended early: {why}")));
                }
            }
            streams.abort_all();
            while streams.join_next().await.is_some() {}
            let mut total = Outcome::new();
            for mut outcome in outcomes {
                if let Some(outcome) = outcome.recv().await {
                    total.add(&outcome);
                }
            }
            Ok(total)
        })
    }

    /// Reads one stream, and returns why it has ended.
    async fn read_stream(self: Arc<Self>, number: usize, channel: Channel, sender: mpsc::Sender<Outcome>) -> String {
        let mut guard = OutcomeGuard(Outcome::new(), sender);
        let Err(status) = self.follow(number, channel, &mut guard.0).await else {
            return "the member has closed it".to_owned();
        };
        guard.0.count_error(&status.to_string(), 1);
        status.message().to_owned()
    }

    async fn follow(&self, number: usize, channel: Channel, outcome: &mut Outcome) -> Result<(), tonic::Status> {
        let Settings { watchers, streams, .. } = self.settings;
        let watches = watchers / streams + usize::from(number < watchers % streams);
        let (requests, outgoing) = mpsc::channel(REQUESTS_MAX);
        let range_end = if self.settings.prefix {
            prefix_end(self.settings.key.as_bytes())
        } else {
            Bytes::new()
        };
        let create = WatchRequest {
            request_union: Some(RequestUnion::CreateRequest(WatchCreateRequest {
                key: self.settings.key.clone().into(),
                range_end,
                start_revision: i64::from(self.settings.catch_up.is_some()),
                prev_kv: self.settings.prev_kv,
                ..WatchCreateRequest::default()
            })),
        };
        let mut client = WatchClient::new(channel).max_decoding_message_size(usize::MAX);
        let sending = async move {
            for _ in 0..watches {
                if requests.send(create.clone()).await.is_err() {
                    break;
                }
            }
            requests
        };
        let reading = async {
            let mut responses = client.watch(ReceiverStream::new(outgoing)).await?.into_inner();
            self.record_responses(&mut responses, outcome).await
        };
        // Keep the sender alive, because etcd cancels a stream's watches when the client closes the request side.
        let (_requests, read) = futures_util::future::join(sending, reading).await;
        read
    }

    async fn record_responses(
        &self,
        responses: &mut Streaming<WatchResponse>,
        outcome: &mut Outcome,
    ) -> Result<(), tonic::Status> {
        while let Some(response) = responses.message().await? {
            if response.canceled {
                return Err(tonic::Status::aborted(response.cancel_reason));
            }
            self.confirmed
                .fetch_add(usize::from(response.created), Ordering::Relaxed);
            for event in &response.events {
                let value = event.kv.as_ref().map_or_default(|kv| kv.value.as_ref());
                if let Some(sent) = value.first_chunk() {
                    let sent = Duration::from_nanos(u64::from_be_bytes(*sent));
                    // Historical events carry timestamps from an earlier run, so measure their latency from the start
                    // of this run.
                    let sent = if self.settings.catch_up.is_some() {
                        Duration::ZERO
                    } else {
                        sent
                    };
                    let latency = self.start.elapsed().saturating_sub(sent);
                    outcome.latency.saturating_record(latency.as_micros() as u64);
                }
            }
            self.delivered
                .fetch_add(response.events.len() as u64, Ordering::Relaxed);
        }
        Ok(())
    }

    /// Waits for the watches, sends the puts, and waits for the last event. Returns the elapsed time and the client's
    /// and servers' resource usage.
    async fn write(
        &self,
        options: ConnectOptions,
        reader_failed: impl Fn() -> bool,
    ) -> Result<(Duration, Usage, Usage), Failure> {
        let Settings { watchers, .. } = self.settings;
        let servers = &self.settings.server_pids;
        let before = (Usage::of_self()?, Usage::of_all(servers)?);
        if let Some(events) = self.settings.catch_up {
            let delivered = || self.delivered.load(Ordering::Relaxed);
            self.wait_for_count("events delivered", events * watchers as u64, delivered, &reader_failed)
                .await?;
            let client = Usage::of_self()?.since(before.0);
            return Ok((self.start.elapsed(), client, Usage::of_all(servers)?.since(before.1)));
        }
        let confirmed = || self.confirmed.load(Ordering::Relaxed) as u64;
        self.wait_for_count("watches confirmed", watchers as u64, confirmed, &reader_failed)
            .await?;
        if self.settings.idle {
            print_line("confirmed")?;
            while !reader_failed() {
                tokio::time::sleep(STALL_TIMEOUT).await;
            }
        }
        let options = ConnectOptions {
            writes: Writes::ToEndpoints,
            ..options
        };
        let client =
            Client::lazy(&self.endpoints[..1], options).map_err(|error| Failure::arguments(error.to_string()))?;
        let before = (Usage::of_self()?, Usage::of_all(servers)?);
        let (began, rate) = (Instant::now(), self.settings.rate);
        let mut puts = 0;
        while self
            .settings
            .seconds
            .map_or(puts < self.settings.total, |time| began.elapsed() < time)
        {
            let due = began + Duration::from_secs_f64(puts as f64 / rate as f64);
            tokio::time::sleep_until(due.into()).await;
            let mut value = vec![b'v'; self.settings.val_size];
            let sent = due.duration_since(self.start).as_nanos() as u64;
            value[..size_of::<u64>()].copy_from_slice(&sent.to_be_bytes());
            let put = client.put(self.settings.key.clone(), value).send().await;
            put.map_err(|error| Failure::new(Exit::Error, format!("put {puts}: {error}")))?;
            puts += 1;
        }
        let delivered = || self.delivered.load(Ordering::Relaxed);
        self.wait_for_count("events delivered", puts * watchers as u64, delivered, &reader_failed)
            .await?;
        let elapsed = began.elapsed();
        let client = Usage::of_self()?.since(before.0);
        Ok((elapsed, client, Usage::of_all(servers)?.since(before.1)))
    }

    async fn wait_for_count(
        &self,
        what: &str,
        expected: u64,
        count: impl Fn() -> u64,
        reader_failed: impl Fn() -> bool,
    ) -> Result<(), Failure> {
        let (mut seen, mut since) = (0, Instant::now());
        while count() < expected {
            if count() > seen {
                (seen, since) = (count(), Instant::now());
            }
            if since.elapsed() > STALL_TIMEOUT || reader_failed() {
                let text = format!("stalled at {} of {expected} {what}", count());
                return Err(Failure::new(Exit::Error, text));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }
}

/// A guard that sends a stream's results when dropped. Stream tasks are aborted, so they cannot return a value.
struct OutcomeGuard(Outcome, mpsc::Sender<Outcome>);

impl Drop for OutcomeGuard {
    fn drop(&mut self) {
        let outcome = std::mem::replace(&mut self.0, Outcome::new());
        // The receiver is gone if the run has failed.
        let _ = self.1.try_send(outcome);
    }
}
