//! The load: clients that each wait for one answer before they send the next request.
//!
//! ```text
//! thread 1   runtime   client 1, 1+T, ..     each on connection (client mod conns),
//! thread 2   runtime   client 2, 2+T, ..     each connection on endpoint (conn mod endpoints)
//! ```
//!
//! The clock starts when all connections are open: ten thousand of them take seconds.
//!
//! Operations are numbered from one shared counter: the number decides when to stop, the key of a
//! sequential run, and the due time of a run with a rate. With a rate, latency counts from the due time, so
//! a stall is not hidden by the requests that were never sent during it.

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
    Settings,
    kubernetes::{self, Nodes, Pod},
};
use crate::{
    failure::{Exit, Failure},
    global::Global,
};

/// Different error texts that are counted apart; the rest is counted together.
const ERROR_TEXTS_MAX: usize = 8;

/// The longest latency that the histogram tells apart, in microseconds: a day. Lists and the ends of leases take minutes.
const LATENCY_MAX_MICROS: u64 = 86_400_000_000;

const SCREEN_EVERY: Duration = Duration::from_millis(100);

/// What happened.
pub struct Outcome {
    /// Microseconds of each successful operation.
    pub latency: Histogram<u64>,
    pub errors: BTreeMap<String, u64>,
    pub elapsed: Duration,
}

impl Outcome {
    pub fn new() -> Self {
        let latency = Histogram::new_with_max(LATENCY_MAX_MICROS, 3).expect("three digits of a day are valid");
        Self {
            latency,
            errors: BTreeMap::new(),
            elapsed: Duration::ZERO,
        }
    }

    /// Successful operations.
    pub fn done(&self) -> u64 {
        self.latency.len()
    }

    pub fn add(&mut self, other: &Self) {
        self.latency.add(&other.latency).expect("both have the same range");
        self.elapsed = self.elapsed.max(other.elapsed);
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

/// What an operation is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    Put,
    Range,
    /// A share of reads, else puts.
    Mix,
    /// As Kubernetes writes: if nobody has changed the key since, put, else read it. Each client has keys of its own.
    Txn,
    /// The same of all keys in turn, until it succeeds.
    Renew,
    /// A step in the life of a pod.
    Pods,
}

/// A run that is about to begin.
#[derive(Debug)]
pub struct Plan {
    settings: Settings,
    kind: Kind,
    nodes: Nodes,
    endpoints: Vec<String>,
    /// Of every client, which adds its endpoints.
    client: ClientBuilder,
    /// Passed twice: when every connection is open, and when the clock runs.
    gate: Barrier,
    start: OnceLock<Instant>,
    next: AtomicU64,
    stop: Arc<AtomicBool>,
}

impl Plan {
    pub fn new(settings: Settings, kind: Kind, global: &Global) -> Result<Self, Failure> {
        // A connection stays with its endpoint, so that the load is spread as it was asked for. Streams are the
        // library's own, and go where it sends them: to the leader.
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
            gate: Barrier::new(settings.threads + 1),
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

    /// Who sets it ends the run.
    pub fn is_over(&self) -> Arc<AtomicBool> {
        Arc::clone(&self.stop)
    }

    /// Runs to the end and adds up what every client saw; `begin` is called right before the first operation.
    pub fn run(self, begin: impl FnOnce()) -> Result<Outcome, Failure> {
        let plan = Arc::new(self);
        let threads: Vec<_> = (0..plan.settings.threads)
            .map(|thread| {
                let plan = Arc::clone(&plan);
                thread::spawn(move || plan.run_thread(thread))
            })
            .collect();
        plan.gate.wait();
        begin();
        let start = *plan.start.get_or_init(Instant::now);
        plan.gate.wait();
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
        // Also who has failed: the others wait for everybody.
        self.gate.wait();
        self.gate.wait();
        let start = *self.start.get_or_init(Instant::now);
        let (runtime, connections) = opened?;
        runtime.block_on(async {
            let mut clients = tokio::task::JoinSet::new();
            // One for all clients of the thread: a histogram is a quarter of a megabyte.
            let seen = Arc::new(Mutex::new(Outcome::new()));
            for number in self.clients_of(thread) {
                let client = connections[&(number % self.settings.conns)].clone();
                let (plan, seen) = (Arc::clone(&self), Arc::clone(&seen));
                clients.spawn(async move { Worker::new(plan, client, number, seen).run(start).await });
            }
            while let Some(one) = clients.join_next().await {
                one.map_err(|error| Failure::new(Exit::Error, error.to_string()))?;
            }
            let seen = Arc::into_inner(seen).and_then(|seen| seen.into_inner().ok());
            let mut total = seen.expect("the clients have ended, and none panicked");
            total.elapsed = start.elapsed();
            Ok(total)
        })
    }

    fn clients_of(&self, thread: usize) -> impl Iterator<Item = usize> + use<> {
        let threads = self.settings.threads;
        (0..self.settings.clients).filter(move |client| client % threads == thread)
    }

    /// The connections that a thread's clients need, each used once.
    async fn open(&self, thread: usize) -> Result<BTreeMap<usize, Client>, Failure> {
        let mut connections = BTreeMap::new();
        let mut opening = tokio::task::JoinSet::new();
        for number in self.clients_of(thread) {
            let connection = number % self.settings.conns;
            if let Entry::Vacant(new) = connections.entry(connection) {
                let client = new.insert(self.connect(connection)?).clone();
                // Whatever is wrong is counted when it is an operation.
                opening.spawn(async move { drop(client.get("\0").serializable().count_only().send().await) });
            }
        }
        opening.join_all().await;
        if self.kind == Kind::Renew && thread == 0 {
            self.nodes.find(&connections[&0], &self.settings).await?;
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

    /// The number of the next operation, or `None` at the end.
    fn take_number(&self) -> Option<u64> {
        let number = self.next.fetch_add(1, Ordering::Relaxed);
        let over = self.settings.seconds.is_none() && number >= self.settings.total;
        (!over && !self.stop.load(Ordering::Relaxed)).then_some(number)
    }

    /// Draws on standard error until the run is over, and ends a run that has a time.
    fn show_progress(&self, start: Instant, over: impl Fn() -> bool) {
        let length = self
            .settings
            .seconds
            .map_or(self.settings.total, |time| time.as_millis() as u64);
        let bar = ProgressBar::new(length);
        let style = ProgressStyle::with_template("{bar:40} {percent:>3}% {msg} {elapsed}");
        bar.set_style(style.expect("the template is a constant"));
        while !over() {
            thread::sleep(SCREEN_EVERY);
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
    /// Of the keys that it wrote by transactions.
    revisions: BTreeMap<u64, i64>,
    pod: Pod,
    random: u64,
    value: Bytes,
    seen: Arc<Mutex<Outcome>>,
}

impl Worker {
    fn new(plan: Arc<Plan>, client: Client, number: usize, seen: Arc<Mutex<Outcome>>) -> Self {
        let mut worker = Self {
            plan,
            client,
            number: number as u64,
            revisions: BTreeMap::new(),
            pod: Pod::default(),
            random: 0,
            value: Bytes::new(),
            seen,
        };
        // Seeded by its number: two runs ask for the same keys. The odd constant spreads neighbours apart.
        worker.random = (number as u64 + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        // Not compressible, as data is.
        let size = worker.plan.settings.val_size;
        worker.value = (0..size).map(|_| worker.draw() as u8).collect::<Vec<_>>().into();
        worker
    }

    async fn run(mut self, start: Instant) {
        let client = self.client.clone();
        let mut pages = None;
        while let Some(number) = self.plan.take_number() {
            let due = self.wait_for_turn(number, start).await;
            let sent = Instant::now();
            let done = if self.plan.kind == Kind::Range && self.plan.settings.pages {
                self.turn_page(number, &client, &mut pages).await
            } else {
                self.operate(number).await
            };
            if self.plan.settings.slow.is_some_and(|slow| due.elapsed() > slow) {
                let [due, sent, answered] = [due, sent, Instant::now()].map(unix_ms);
                // Standard error has no buffer: each piece of a format would be a system call, while the other clients wait.
                let line = format!("slow: due {due} sent {sent} answered {answered}\n");
                eprint!("{line}");
            }
            let mut seen = self.seen.lock().expect("nothing that holds it panics");
            match done {
                Ok(()) => seen.latency.saturating_record(due.elapsed().as_micros() as u64),
                Err(error) => seen.count_error(&error.to_string(), 1),
            }
        }
    }

    async fn wait_for_turn(&self, number: u64, start: Instant) -> Instant {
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
            Kind::Txn => return self.swap().await,
            Kind::Renew => return nodes.renew(&self.client, settings, number, &self.value).await,
            Kind::Pods => return self.pod.step(&self.client, settings, number, &self.value).await,
            Kind::Put | Kind::Range | Kind::Mix => {}
        }
        let key = self.key(number);
        let writes = match self.plan.kind {
            Kind::Mix => self.draw() % 100 >= self.plan.settings.reads,
            kind => kind == Kind::Put,
        };
        if writes {
            return self.client.put(key, self.value.clone()).send().await.map(drop);
        }
        self.get(&self.client, key).send().await.map(drop)
    }

    /// The next page, or the first one once the range is at its end.
    async fn turn_page<'a>(
        &mut self,
        number: u64,
        client: &'a Client,
        pages: &mut Option<Pages<'a>>,
    ) -> Result<(), Error> {
        loop {
            let key = self.key(number);
            let open = pages.get_or_insert_with(|| self.get(client, key).pages(self.plan.settings.limit));
            if let Some(page) = open.next().await {
                return page.map(drop);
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

    async fn swap(&mut self) -> Result<(), Error> {
        let Settings {
            key_space_size: space,
            clients,
            ops,
            ..
        } = self.plan.settings;
        let clients = clients as u64;
        let index = self.draw() % (space / clients).max(1) * clients + self.number;
        let key = self.plan.settings.key(index);
        let known = self.revisions.get(&index).copied().unwrap_or(0);
        let mut txn = self.client.txn().when(Compare::mod_revision(key.clone()).equal(known));
        txn = txn.then_put(key.clone(), self.value.clone());
        for further in 1..ops {
            // Keys that nobody compares, and no other client writes.
            txn = txn.then_put(
                [&key[..], b"/", further.to_string().as_bytes()].concat(),
                self.value.clone(),
            );
        }
        let reply = txn.or_else_get(key).send().await?;
        // A key of a run before this one is known from now on.
        self.revisions.insert(index, kubernetes::revision_after(&reply));
        Ok(())
    }

    fn key(&mut self, number: u64) -> Bytes {
        let index = if self.plan.settings.sequential_keys {
            number
        } else {
            self.draw()
        };
        self.plan.settings.key(index % self.plan.settings.key_space_size)
    }

    /// xorshift64*: enough to spread keys, and the same everywhere.
    fn draw(&mut self) -> u64 {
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
