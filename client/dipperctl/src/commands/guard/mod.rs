//! `guard`: closes this host's connections to a member that has gone silent, so that their clients use another member.
//!
//! ```text
//!   targets    the members' addresses, from the member list and DNS
//!   probe      one request to one address
//!   detector   decides from the probes which addresses are silent
//!   sockets    finds and closes connections in the kernel
//!   metrics    the counters and their server
//! ```

mod detector;
mod metrics;
mod probe;
mod sockets;
mod targets;

use std::{collections::BTreeMap, convert::Infallible, net::SocketAddr, time::Duration};

use clap::Args;
use futures_util::{StreamExt as _, stream::FuturesUnordered};
use tokio::{
    sync::{mpsc, watch},
    time::{Instant, MissedTickBehavior, interval, sleep},
};

use self::{
    detector::{Detector, SILENT_ROUNDS},
    metrics::Metrics,
    probe::{Connection, Outcome},
    targets::{MemberList, Target, Targets},
};
use crate::{
    args::{
        global::Global,
        parse::{self, ListenAddress},
    },
    failure::Failure,
    output::{print_note, timestamp},
    support::interrupts::Interrupts,
};

/// With a shorter timeout, a single retransmission would look like silence.
const TIMEOUT_MIN: Duration = Duration::from_millis(250);
/// Multiple of `--timeout` after which a probe starts over on a new connection. On the old one, TCP's backoff would
/// hide the member's return.
const PROBE_TIMEOUTS: u32 = 3;
/// Interval between reads of the member list.
const REFRESH_INTERVAL: Duration = Duration::from_secs(3);

#[derive(Debug, Args)]
pub struct Guard {
    /// Time for which a member must be silent, while a quorum of the others responds
    #[arg(long, default_value = "750ms", value_parser = parse::duration)]
    timeout: Duration,
    /// Serve /metrics on this address, such as 127.0.0.1:2382, or :2382 for all interfaces
    #[arg(long, value_name = "ADDRESS", value_parser = parse::listen_address)]
    listen_metrics: Option<ListenAddress>,
}

impl Guard {
    pub async fn run(self, global: &Global) -> Result<(), Failure> {
        if self.timeout < TIMEOUT_MIN {
            return Err(Failure::arguments(format!(
                "--timeout must be at least {TIMEOUT_MIN:?}"
            )));
        }
        let member_list = MemberList::new(global)?;
        sockets::check_support()?;
        let mut interrupts = Interrupts::new()?;
        let (metrics, published) = watch::channel(Metrics::default());
        let (updates, updated) = mpsc::channel(1);
        let monitor = Monitor::new(self.timeout, metrics);
        tokio::select! {
            never = follow(member_list, updates) => match never {},
            never = monitor.run(updated) => match never {},
            failure = metrics::serve(self.listen_metrics, published) => Err(failure),
            () = interrupts.next() => Ok(()),
        }
    }
}

/// Sends the current targets at each interval, and logs what is new about them.
async fn follow(mut member_list: MemberList<'_>, updates: mpsc::Sender<Targets>) -> Infallible {
    let mut logged = Vec::new();
    loop {
        let (targets, notes) = member_list.refresh().await;
        for note in notes.iter().filter(|note| !logged.contains(*note)) {
            log(note);
        }
        logged = notes;
        updates
            .send(targets)
            .await
            .expect("the monitor runs as long as this future");
        sleep(REFRESH_INTERVAL).await;
    }
}

/// Probes the targets, and cuts those that the detector finds silent.
struct Monitor {
    timeout: Duration,
    detector: Detector,
    probed: BTreeMap<SocketAddr, Probed>,
    metrics: watch::Sender<Metrics>,
    last_quorum: Instant,
}

struct Probed {
    target: Target,
    /// The connection of the last probe, unless a probe is using it.
    connection: Option<Connection>,
    is_pending: bool,
    /// The last logged problem, until the member responds again.
    problem: Option<String>,
}

impl Monitor {
    fn new(timeout: Duration, metrics: watch::Sender<Metrics>) -> Self {
        Self {
            timeout,
            detector: Detector::default(),
            probed: BTreeMap::new(),
            metrics,
            last_quorum: Instant::now(),
        }
    }

    async fn run(mut self, mut updates: mpsc::Receiver<Targets>) -> Infallible {
        let mut ticks = interval(self.timeout / SILENT_ROUNDS);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut probes = FuturesUnordered::new();
        loop {
            tokio::select! {
                biased;
                Some((address, round, outcome, connection)) = probes.next() => {
                    self.record(address, round, outcome, connection);
                }
                Some(targets) = updates.recv() => self.set_targets(targets),
                due = ticks.tick() => {
                    // After a stall of this process, responses may be waiting unread, and the others are out of date.
                    if due.elapsed() > ticks.period() {
                        self.detector.discard_round();
                    }
                    self.end_round();
                    probes.extend(self.next_probes());
                }
            }
        }
    }

    fn set_targets(&mut self, targets: Targets) {
        self.metrics.send_modify(|metrics| metrics.gaps = targets.gaps as u64);
        let owners = targets
            .by_address
            .iter()
            .map(|(address, target)| (*address, target.owner));
        self.detector.set_members(targets.voters, owners);
        let former = self
            .probed
            .extract_if(.., |address, _| !targets.by_address.contains_key(address));
        for (_, probed) in former {
            log(&format!("no longer guarding {}", probed.target));
        }
        for (address, target) in targets.by_address {
            let probed = self.probed.entry(address).or_insert_with(|| {
                log(&format!("guarding {target}"));
                Probed {
                    target: target.clone(),
                    connection: None,
                    is_pending: false,
                    problem: None,
                }
            });
            probed.target = target;
        }
    }

    /// Returns a probe for each address that has none pending.
    fn next_probes(&mut self) -> Vec<impl Future<Output = (SocketAddr, u64, Outcome, Option<Connection>)> + use<>> {
        let (round, time_limit) = (self.detector.round(), self.timeout * PROBE_TIMEOUTS);
        let idle = self.probed.values_mut().filter(|probed| !probed.is_pending);
        let probes = idle.map(|probed| {
            probed.is_pending = true;
            let (target, connection) = (probed.target.clone(), probed.connection.take());
            async move {
                let (outcome, connection) = probe::send(&target, connection, time_limit).await;
                (target.address, round, outcome, connection)
            }
        });
        probes.collect()
    }

    fn record(&mut self, address: SocketAddr, round: u64, outcome: Outcome, connection: Option<Connection>) {
        let Some(probed) = self.probed.get_mut(&address) else {
            return;
        };
        probed.is_pending = false;
        probed.connection = connection;
        match outcome {
            Outcome::Responded => {
                self.detector.record_response(address, round);
                if probed.problem.take().is_some() {
                    log(&format!("{} responds again", probed.target));
                }
            }
            Outcome::Closed => self.detector.record_refusal(address),
            Outcome::Failed(error) => {
                self.detector.record_refusal(address);
                probed.report(format!("fails its probe, and is left alone: {error}"));
            }
            Outcome::Silent => {}
        }
    }

    fn end_round(&mut self) {
        let silent = self.detector.end_round();
        if silent.is_some() {
            self.last_quorum = Instant::now();
            self.set_quorum(true, "a quorum responds, so the guard is active");
        } else if self.last_quorum.elapsed() > self.timeout * PROBE_TIMEOUTS {
            self.set_quorum(false, "no quorum responds, so nothing is cut");
        }
        for address in silent.into_iter().flatten() {
            self.cut(address);
        }
    }

    fn set_quorum(&self, has_quorum: bool, news: &str) {
        if self.metrics.borrow().has_quorum != has_quorum {
            self.metrics.send_modify(|metrics| metrics.has_quorum = has_quorum);
            log(news);
        }
    }

    fn cut(&mut self, address: SocketAddr) {
        let probed = self
            .probed
            .get_mut(&address)
            .expect("the detector has the same addresses");
        match sockets::close_if_silent(address, self.timeout) {
            // The member is busy, or only the probe is stuck. The next round looks again.
            Ok(None) => return,
            Ok(Some(closed)) => {
                probed.report("is silent".to_owned());
                if closed > 0 {
                    self.metrics.send_modify(|metrics| metrics.record_cut(closed));
                    log(&format!("cut {}; connections closed: {closed}", probed.target));
                }
            }
            Err(error) => probed.report(format!("is silent, but its connections cannot be closed: {error}")),
        }
        self.detector.record_cut(address);
    }
}

impl Probed {
    fn report(&mut self, problem: String) {
        if self.problem.as_ref() != Some(&problem) {
            log(&format!("{} {problem}", self.target));
            self.problem = Some(problem);
        }
    }
}

fn log(text: &str) {
    let now = timestamp::format(jiff::Timestamp::now().as_millisecond() as u64);
    print_note(&format!("{now} {text}"));
}
