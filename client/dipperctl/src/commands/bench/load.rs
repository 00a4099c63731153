//! Closed-loop load generator: each client waits for a response before it sends its next request.
//!
//! ```text
//! thread 1   runtime   client 1, 1+T, ..     each on connection (client mod conns),
//! thread 2   runtime   client 2, 2+T, ..     each connection on endpoint (conn mod endpoints)
//! ```
//!
//! Timing starts once all connections are open, because opening 10,000 of them takes seconds.
//!
//! Each operation takes a sequence number from a shared counter. That number decides when the run stops, which key a
//! sequential run uses, and when a rate-limited run is scheduled to send the request. With `--rate`, latency is
//! measured from the scheduled time, so a stall also counts against the requests that it delayed. This avoids
//! coordinated omission.

use std::{
    collections::{BTreeMap, btree_map::Entry},
    sync::{
        Arc, Barrier, Mutex, OnceLock,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    thread,
    time::{Duration, Instant, UNIX_EPOCH},
};

use bytes::Bytes;
use dipper_client::{Client, ClientBuilder, Compare, ConnectOptions, Error, Get, Pages, Writes};
use hdrhistogram::Histogram;
use indicatif::{ProgressBar, ProgressStyle};

use super::{
    Kind, Settings,
    kubernetes::{self, Nodes, Pod},
};
use crate::{
    args::global::Global,
    failure::{Exit, Failure},
    output::print_note,
};

/// Maximum number of distinct error messages counted separately. The rest are counted as "others".
const ERROR_TEXTS_MAX: usize = 8;

/// Upper bound of the latency histogram: 1 day. Large lists and lease expiry can take minutes.
const LATENCY_MAX_MICROS: u64 = 86_400_000_000;

const PROGRESS_INTERVAL: Duration = Duration::from_millis(100);

/// The results of a run.
pub struct Outcome {
    /// Latency of each successful operation, in microseconds.
    pub latency: Histogram<u64>,
    pub errors: BTreeMap<String, u64>,
    /// Number of reads that found no key.
    pub empty_reads: u64,
    pub elapsed: Duration,
}

impl Outcome {
    pub fn new() -> Self {
        let latency = Histogram::new_with_max(LATENCY_MAX_MICROS, 3).expect("the histogram bounds are valid");
        Self {
            latency,
            errors: BTreeMap::new(),
            empty_reads: 0,
            elapsed: Duration::ZERO,
        }
    }

    /// Returns the number of successful operations.
    pub fn done(&self) -> u64 {
        self.latency.len()
    }

    pub fn add(&mut self, other: &Self) {
        self.latency
            .add(&other.latency)
            .expect("the histograms have the same range");
        self.elapsed = self.elapsed.max(other.elapsed);
        self.empty_reads += other.empty_reads;
        for (text, count) in &other.errors {
            self.count_error(text, *count);
        }
    }

    pub fn count_error(&mut self, text: &str, count: u64) {
        let known = self.errors.len() < ERROR_TEXTS_MAX || self.errors.contains_key(text);
        *self
            .errors
            .entry(if known { text.to_owned() } else { "others".to_owned() })
            .or_default() += count;
    }
}

/// The configuration and shared state of a run.
#[derive(Debug)]
pub struct Plan {
    settings: Settings,
    kind: Kind,
    nodes: Nodes,
    endpoints: Vec<String>,
    /// Template for all clients, without endpoints.
    client: ClientBuilder,
    /// Synchronizes the start of the run. Every thread waits on it twice: first until all connections are open, then
    /// until timing has started.
    barrier: Barrier,
    start: OnceLock<Instant>,
    next: AtomicU64,
    stop: Arc<AtomicBool>,
}

impl Plan {
    pub fn new(settings: Settings, kind: Kind, global: &Global) -> Result<Self, Failure> {
        // Pin each connection to its endpoint, so that the load is spread as requested. With `--stream`, use the
        // library's own routing, which sends writes to the leader.
        let writes = if settings.stream {
            Writes::ToLeader
        } else {
            Writes::ToEndpoints
        };
        let options = ConnectOptions {
            writes,
            streams: settings.stream,
            ..global.options()
        };
        let endpoints = global.endpoints.clone();
        Ok(Self {
            barrier: Barrier::new(settings.threads + 1),
            start: OnceLock::new(),
            nodes: Nodes::new(if kind == Kind::Renew {
                settings.key_space_size
            } else {
                0
            })?,
            settings,
            kind,
            client: global.credentials(&endpoints)?.options(options),
            endpoints,
            next: AtomicU64::new(0),
            stop: Arc::default(),
        })
    }

    /// Returns a flag that stops the run when set.
    pub fn stop_flag(&self) -> Arc<AtomicBool> {
        Arc::clone(&self.stop)
    }

    /// Runs the workload and merges the results of all clients. Calls `begin` just before the first operation.
    pub fn run(self, begin: impl FnOnce()) -> Result<Outcome, Failure> {
        let plan = Arc::new(self);
        let threads: Vec<_> = (0..plan.settings.threads)
            .map(|thread| {
                let plan = Arc::clone(&plan);
                thread::spawn(move || plan.run_thread(thread))
            })
            .collect();
        plan.barrier.wait();
        begin();
        let start = *plan.start.get_or_init(Instant::now);
        plan.barrier.wait();
        plan.show_progress(start, || threads.iter().all(thread::JoinHandle::is_finished));
        let mut total = Outcome::new();
        for thread in threads {
            let one = thread
                .join()
                .map_err(|_| Failure::new(Exit::Error, "a bench thread panicked"))??;
            total.add(&one);
        }
        Ok(total)
    }

    fn run_thread(self: Arc<Self>, thread: usize) -> Result<Outcome, Failure> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        let runtime = runtime.map_err(Failure::from);
        let opened = runtime.and_then(|runtime| {
            let connections = runtime.block_on(self.open(thread))?;
            Ok((runtime, connections))
        });
        // Wait even if setup failed, or the other threads would block on the barrier forever.
        self.barrier.wait();
        self.barrier.wait();
        let start = *self.start.get_or_init(Instant::now);
        let (runtime, connections) = opened?;
        runtime.block_on(async {
            let mut clients = tokio::task::JoinSet::new();
            // All clients on this thread share one histogram, because a histogram takes about 250 KB.
            let outcome = Arc::new(Mutex::new(Outcome::new()));
            for number in self.clients_of(thread) {
                let client = connections[&(number % self.settings.conns)].clone();
                let (plan, outcome) = (Arc::clone(&self), Arc::clone(&outcome));
                clients.spawn(async move { Worker::new(plan, client, number, outcome).run(start).await });
            }
            while let Some(one) = clients.join_next().await {
                one.map_err(|error| Failure::new(Exit::Error, error.to_string()))?;
            }
            let outcome = Arc::into_inner(outcome).and_then(|outcome| outcome.into_inner().ok());
            let mut total = outcome.expect("all clients finished without panicking");
            total.elapsed = start.elapsed();
            Ok(total)
        })
    }

    fn clients_of(&self, thread: usize) -> impl Iterator<Item = usize> + use<> {
        let threads = self.settings.threads;
        (0..self.settings.clients).filter(move |client| client % threads == thread)
    }

    /// Opens the connections for a thread's clients, and warms up each with one request.
    async fn open(&self, thread: usize) -> Result<BTreeMap<usize, Client>, Failure> {
        let mut connections = BTreeMap::new();
        let mut opening = tokio::task::JoinSet::new();
        for number in self.clients_of(thread) {
            let connection = number % self.settings.conns;
            if let Entry::Vacant(new) = connections.entry(connection) {
                let client = new.insert(self.connect(connection)?).clone();
                // Ignore a failed warm-up request. The same error will recur during the run and be counted then.
                opening.spawn(async move { drop(client.get("\0").serializable().count_only().send().await) });
            }
        }
        opening.join_all().await;
        if self.kind == Kind::Renew && thread == 0 {
            self.nodes.load_revisions(&connections[&0], &self.settings).await?;
        }
        Ok(connections)
    }

    fn connect(&self, connection: usize) -> Result<Client, Failure> {
        let endpoints = match connection % self.endpoints.len() {
            _ if self.settings.stream => &self.endpoints[..],
            one => &self.endpoints[one..=one],
        };
        let client = self.client.clone().endpoints(endpoints);
        client.lazy().map_err(|error| Failure::arguments(error.to_string()))
    }

    /// Returns the number of the next operation, or `None` if the run is over.
    fn take_number(&self) -> Option<u64> {
        let number = self.next.fetch_add(1, Ordering::Relaxed);
        let over = self.settings.seconds.is_none() && number >= self.settings.total;
        (!over && !self.stop.load(Ordering::Relaxed)).then_some(number)
    }

    /// Draws a progress bar on standard error until the run is over, and stops the run after `--seconds`.
    fn show_progress(&self, start: Instant, over: impl Fn() -> bool) {
        let length = self
            .settings
            .seconds
            .map_or(self.settings.total, |time| time.as_millis() as u64);
        let bar = ProgressBar::new(length);
        let style = ProgressStyle::with_template("{bar:40} {percent:>3}% {msg} {elapsed}");
        bar.set_style(style.expect("the template is a constant"));
        while !over() {
            thread::sleep(PROGRESS_INTERVAL);
            let sent = self.next.load(Ordering::Relaxed);
            let elapsed = start.elapsed();
            bar.set_position(
                self.settings
                    .seconds
                    .map_or(sent, |_| elapsed.as_millis() as u64)
                    .min(length),
            );
            bar.set_message(format!("{:.0} op/s", sent as f64 / elapsed.as_secs_f64()));
            if self.settings.seconds.is_some_and(|time| elapsed >= time) {
                self.stop.store(true, Ordering::Relaxed);
            }
        }
        bar.finish_and_clear();
    }
}

/// One closed-loop client.
struct Worker {
    plan: Arc<Plan>,
    client: Client,
    number: u64,
    /// Last known mod revision of each key that this client wrote in a transaction.
    revisions: BTreeMap<u64, i64>,
    pod: Pod,
    random: u64,
    value: Bytes,
    outcome: Arc<Mutex<Outcome>>,
}

impl Worker {
    fn new(plan: Arc<Plan>, client: Client, number: usize, outcome: Arc<Mutex<Outcome>>) -> Self {
        let mut worker = Self {
            plan,
            client,
            number: number as u64,
            revisions: BTreeMap::new(),
            pod: Pod::default(),
            random: 0,
            value: Bytes::new(),
            outcome,
        };
        // Seed with the client number, so that every run uses the same keys. Multiplying by a large odd constant gives
        // adjacent clients very different seeds.
        worker.random = (number as u64 + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        // Use random bytes, so that the value is incompressible.
        let size = worker.plan.settings.val_size;
        worker.value = (0..size).map(|_| worker.next_random() as u8).collect::<Vec<_>>().into();
        worker
    }

    async fn run(mut self, start: Instant) {
        let client = self.client.clone();
        let mut pages = None;
        while let Some(number) = self.plan.take_number() {
            let due = self.wait_until_due(number, start).await;
            let sent = Instant::now();
            let done = if self.plan.kind == Kind::Range && self.plan.settings.pages {
                self.next_page(number, &client, &mut pages).await
            } else {
                self.operate(number).await
            };
            if self.plan.settings.slow.is_some_and(|slow| due.elapsed() > slow) {
                let [due, sent, answered] = [due, sent, Instant::now()].map(unix_ms);
                print_note(&format!("slow: due {due} sent {sent} answered {answered}"));
            }
            let mut outcome = self.outcome.lock().expect("no holder of the lock panics");
            match done {
                Ok(()) => outcome.latency.saturating_record(due.elapsed().as_micros() as u64),
                Err(error) => outcome.count_error(&error.to_string(), 1),
            }
        }
    }

    async fn wait_until_due(&self, number: u64, start: Instant) -> Instant {
        let rate = self.plan.settings.rate;
        if rate == 0 {
            return Instant::now();
        }
        let due = start + Duration::from_secs_f64(number as f64 / rate as f64);
        tokio::time::sleep_until(due.into()).await;
        due
    }

    async fn operate(&mut self, number: u64) -> Result<(), Error> {
        let Plan { settings, nodes, .. } = &*self.plan;
        match self.plan.kind {
            Kind::Txn => return self.compare_and_swap().await,
            Kind::Renew => return nodes.renew(&self.client, settings, number, &self.value).await,
            Kind::Pods => return self.pod.step(&self.client, settings, number, &self.value).await,
            Kind::Put | Kind::Range | Kind::Mix => {}
        }
        let key = self.key(number);
        let writes = match self.plan.kind {
            Kind::Mix => self.next_random() % 100 >= self.plan.settings.reads,
            kind => kind == Kind::Put,
        };
        if writes {
            return self.client.put(key, self.value.clone()).send().await.map(drop);
        }
        self.count_if_empty(self.get(&self.client, key).send().await?.count);
        Ok(())
    }

    fn count_if_empty(&self, keys: i64) {
        if keys == 0 {
            self.outcome.lock().expect("no holder of the lock panics").empty_reads += 1;
        }
    }

    /// Fetches the next page of the range. After the last page, starts again from the first page.
    async fn next_page<'a>(
        &mut self,
        number: u64,
        client: &'a Client,
        pages: &mut Option<Pages<'a>>,
    ) -> Result<(), Error> {
        loop {
            let key = self.key(number);
            let open = pages.get_or_insert_with(|| self.get(client, key).pages(self.plan.settings.limit));
            if let Some(page) = open.next().await {
                return page.map(|page| self.count_if_empty(page.count));
            }
            *pages = None;
        }
    }

    fn get<'a>(&self, client: &'a Client, key: Bytes) -> Get<'a> {
        let settings = &self.plan.settings;
        let mut get = match settings.range.as_slice() {
            [] => client.get(key),
            [key] => client.get(key.clone()),
            [key, end, ..] => client.get(key.clone()).range_end(end.replace("\\0", "\0")),
        };
        get = get.limit(settings.limit).revision(settings.revision);
        if settings.serializable || settings.consistency == "s" {
            get = get.serializable();
        }
        if settings.count_only {
            get = get.count_only();
        }
        if settings.keys_only {
            get = get.keys_only();
        }
        get
    }

    async fn compare_and_swap(&mut self) -> Result<(), Error> {
        let Settings {
            key_space_size: space,
            clients,
            ops,
            ..
        } = self.plan.settings;
        let clients = clients as u64;
        let index = self.next_random() % (space / clients).max(1) * clients + self.number;
        let key = self.plan.settings.key(index);
        let known = self.revisions.get(&index).copied().unwrap_or(0);
        let mut txn = self.client.txn().when(Compare::mod_revision(key.clone()).equal(known));
        txn = txn.then_put(key.clone(), self.value.clone());
        for extra in 1..ops {
            // The extra keys are not compared, and no other client writes them.
            txn = txn.then_put(
                [&key[..], b"/", extra.to_string().as_bytes()].concat(),
                self.value.clone(),
            );
        }
        let reply = txn.or_else_get(key).send().await?;
        // If the comparison failed because an earlier run wrote the key, the response holds the key's actual revision.
        self.revisions.insert(index, kubernetes::revision_after(&reply));
        Ok(())
    }

    fn key(&mut self, number: u64) -> Bytes {
        let index = if self.plan.settings.sequential_keys {
            number
        } else {
            self.next_random()
        };
        self.plan.settings.key(index % self.plan.settings.key_space_size)
    }

    /// Returns the next pseudorandom number from xorshift64*. This generator is random enough to spread keys, and
    /// produces the same sequence on every platform.
    fn next_random(&mut self) -> u64 {
        self.random ^= self.random >> 12;
        self.random ^= self.random << 25;
        self.random ^= self.random >> 27;
        self.random.wrapping_mul(0x2545_f491_4f6c_dd1d) >> 16
    }
}

fn unix_ms(then: Instant) -> u128 {
    UNIX_EPOCH
        .elapsed()
        .unwrap_or_default()
        .saturating_sub(then.elapsed())
        .as_millis()
}
