//! `check consistency` records concurrent requests and watches under a new prefix, and checks the history.
//!
//! ```text
//!   connect -> load and faults -> lease expiry, final reads -> delete the prefix -> summary -> page
//!              `-------------- every connection watches the prefix -------------'
//! ```
//!
//! The workloads, their runner and the checkers are those of the fault injection suite. The checkers share no code with
//! the server.

mod chart;
mod effects;
mod faults;
mod load;
mod members;
mod page;
mod records;
mod session;
mod summary;
mod watcher;

use std::{
    convert::Infallible,
    fs,
    hash::{BuildHasher, RandomState},
    io::{self, IsTerminal},
    path::{Path, PathBuf},
    time::Duration,
};

use checkers::{
    history::{self, WatchRequest},
    rng::Rng,
};
use clap::{Args, value_parser};
use dipper_client::etcdserverpb::ResponseHeader;
use futures_util::future::{FutureExt, select_ok};
use requests::{Connection, Watches};
use tokio::time::sleep;

use self::{
    effects::seconds,
    session::{OPERATIONS_MAX, Recording, Session, Survey, outcomes},
    summary::{Summary, Verdict},
};
use crate::{
    args::{global::Global, parse},
    failure::{Exit, Failure},
    output::{print_line, print_note, terminal::escape},
    support::{interrupts::Interrupts, obstacles::probe_write},
};

/// Minimum number of connections, so that requests are concurrent and reach several members behind a load balancer.
const CONNECTIONS_MIN: usize = 3;
/// One bug causes many kinds of violations. The page has all of them.
const VIOLATIONS_PRINTED_MAX: usize = 3;
const FAULTS_PRINTED_MAX: usize = 10;

#[derive(Debug, Args)]
pub struct Consistency {
    /// Duration of the workloads
    #[arg(long, default_value = "1m", value_parser = parse::duration)]
    duration: Duration,
    /// Maximum number of requests per second
    #[arg(long, default_value_t = 300, value_parser = value_parser!(u32).range(1..=10_000))]
    rate: u32,
    /// Prefix under which the check creates a random prefix for its keys
    #[arg(long, default_value = "/dipperctl-check-consistency/")]
    prefix: String,
    /// Shell command that injects a fault and undoes it; it is run repeatedly and must exit with 0
    #[arg(long)]
    fault_command: Option<String>,
    /// Pause before each run of --fault-command
    #[arg(long, default_value = "10s", value_parser = parse::duration, requires = "fault_command")]
    fault_interval: Duration,
    /// Time to wait at the end for each of: the fault command, lease expiry, and the endpoints
    #[arg(long, default_value = "30s", value_parser = parse::duration)]
    recovery_timeout: Duration,
    /// Directory for report.html and history.jsonl [default: consistency-ID]
    #[arg(long)]
    output_dir: Option<PathBuf>,
    /// Use all voting members of the cluster instead of --endpoints
    #[arg(long)]
    cluster: bool,
}

impl Consistency {
    pub async fn run(self, global: &Global) -> Result<(), Failure> {
        self.validate()?;
        let id = RandomState::new().hash_one(());
        let prefix = format!("{}{id:016x}/", self.prefix);
        let endpoints = if self.cluster {
            members::voter_endpoints(global).await?
        } else {
            global.endpoints.clone()
        };
        let (mut connections, mut header) = connect(global, &endpoints, &prefix, CONNECTIONS_MIN).await?;
        let mut before = survey(&connections).await;
        let voters = before.voters().count();
        if voters > connections.len() {
            // A load balancer can reach every voter only with as many connections.
            (connections, header) = connect(global, &endpoints, &prefix, voters).await?;
            before = survey(&connections).await;
        }
        members::warn_of_unreached(&before);
        let default_directory = || format!("consistency-{id:016x}").into();
        let directory = self.output_dir.clone().unwrap_or_else(default_directory);
        let history_file = directory.join("history.jsonl");
        let page_file = directory.join("report.html");
        fs::create_dir_all(&directory).map_err(cannot_write(&directory))?;
        // Fail before the run, and leave no earlier verdict that could be taken for this one.
        for file in [&history_file, &page_file] {
            fs::write(file, "").map_err(cannot_write(file))?;
        }

        let mut interrupts = Interrupts::new()?.with_hangups()?;
        print_note(&format!("Running workloads under {prefix:?} for {:?}", self.duration));
        let session = Session::new(endpoints, prefix.clone(), header);
        session.push_survey(before);
        let is_aborted = tokio::select! {
            () = self.record(&session, &connections, Rng::new(id)) => false,
            () = self.second_interrupt(&mut interrupts, &session) => true,
        };
        let deletes = connections
            .iter()
            .map(|to| to.client.delete("").prefix().send().boxed_local());
        if let Err(error) = select_ok(deletes).await {
            print_note(&escape(&format!(
                "Warning: cannot delete the keys: {error}. Run 'dipperctl del --prefix {prefix:?}'"
            )));
        }
        if is_aborted {
            return Err(Failure::new(Exit::Interrupted, "interrupted"));
        }
        report(&session.finish(), &history_file, &page_file)
    }

    fn validate(&self) -> Result<(), Failure> {
        if self.duration.as_secs_f64() * f64::from(self.rate) > OPERATIONS_MAX as f64 {
            let text = format!("a run is limited to {OPERATIONS_MAX} requests. Lower --rate or --duration");
            return Err(Failure::arguments(text));
        }
        if self.fault_command.is_some() && self.fault_interval >= self.duration {
            return Err(Failure::arguments("--fault-interval must be shorter than --duration"));
        }
        Ok(())
    }

    async fn record(&self, session: &Session, connections: &[Connection], rng: Rng) {
        let schedule = async {
            let faults = faults::inject(
                self.fault_command.as_deref(),
                self.fault_interval,
                self.duration,
                self.recovery_timeout,
                session,
            );
            tokio::join!(session.pause(self.duration), faults);
            session.stop();
        };
        let phases = async {
            tokio::select! {
                _ = async { tokio::join!(schedule, load::run(session, connections, self.rate, rng)) } => {}
                never = show_progress(session) => match never {},
            }
            print_note("Waiting for leases to expire and for every endpoint to catch up");
            load::settle(session, connections, self.recovery_timeout).await;
            session.push_survey(survey(connections).await);
        };
        let request = WatchRequest {
            start_revision: session.first_revision,
            ..WatchRequest::everything()
        };
        let mut watches: Watches<'_> = connections
            .iter()
            .map(|connection| watcher::follow(session.recorder.full_watch(connection, request.clone())))
            .collect();
        watches.during(phases).await;
    }

    /// Ends the workloads at the first signal, and returns at the second.
    async fn second_interrupt(&self, interrupts: &mut Interrupts, session: &Session) {
        interrupts.next().await;
        print_note("Finishing early. Interrupt again to skip the report");
        if self.fault_command.is_some() {
            print_note(&format!(
                "A running fault command has {:?} to finish. It gets SIGTERM after that, or at the next interrupt",
                self.recovery_timeout
            ));
        }
        session.doubt("the run was interrupted".to_owned());
        session.stop();
        interrupts.next().await;
    }
}

/// Checks that all endpoints belong to one cluster and permit reads and writes. Returns at least `count_min`
/// connections that are confined to `prefix`, and the header of the last response.
async fn connect(
    global: &Global,
    endpoints: &[String],
    prefix: &str,
    count_min: usize,
) -> Result<(Vec<Connection>, ResponseHeader), Failure> {
    let mut connections = Vec::new();
    let mut latest: Option<ResponseHeader> = None;
    let count = endpoints.len().max(count_min);
    for (index, endpoint) in endpoints.iter().enumerate().cycle().take(count) {
        let client = global.client_of(&[endpoint])?.namespace(prefix.to_owned());
        let probe = probe_write(&client, "probe").await.map_err(|error| {
            let Failure { exit, message, .. } = error.into();
            Failure::new(
                exit,
                format!("cannot read and write {prefix:?} at {endpoint}: {message}"),
            )
        })?;
        let header = probe.header.unwrap_or_default();
        if latest
            .replace(header)
            .is_some_and(|earlier| earlier.cluster_id != header.cluster_id)
        {
            let text = format!(
                "{} and {endpoint} are members of different clusters. Correct --endpoints",
                endpoints[0]
            );
            return Err(Failure::arguments(text));
        }
        connections.push(Connection::new(index, client));
    }
    let latest = latest.ok_or_else(|| Failure::arguments("no member has a client URL. Omit --cluster"))?;
    Ok((connections, latest))
}

async fn survey(connections: &[Connection]) -> Survey {
    members::survey(connections.iter().map(|connection| &connection.client)).await
}

/// Prints whole lines, because the fault command shares the terminal.
async fn show_progress(session: &Session) -> Infallible {
    let interval = Duration::from_secs(if io::stderr().is_terminal() { 5 } else { 15 });
    loop {
        sleep(interval).await;
        let seconds = session.elapsed().as_secs();
        print_note(&format!("{seconds:>4} s  {}", outcomes(&session.recorder.history())));
    }
}

fn report(recording: &Recording, history_file: &Path, page_file: &Path) -> Result<(), Failure> {
    print_note("Checking the history");
    history::write(history_file, &recording.history).map_err(cannot_write(history_file))?;
    let summary = Summary::of(recording);
    fs::write(page_file, page::render(recording, &summary)).map_err(cannot_write(page_file))?;
    for member in &summary.members {
        let label = member.label();
        let role = member.role_name();
        let version = member.version();
        let requests = member.requests;
        print_line(&escape(&format!(
            "Member {label}: {role}, {version}, {requests} requests"
        )))?;
    }
    for effect in summary.effects.iter().take(FAULTS_PRINTED_MAX) {
        print_line(&format!(
            "Fault at {}: {}",
            seconds(effect.fault.from),
            effect.describe()
        ))?;
    }
    for (name, value) in &summary.figures {
        print_line(&format!("{name}: {value}"))?;
    }
    for remark in &summary.remarks {
        print_line(&escape(remark))?;
    }
    for (count, anomaly) in summary.violations.iter().take(VIOLATIONS_PRINTED_MAX) {
        let text = summary::meaning(anomaly);
        print_line(&format!("Violation: {} ({count}): {text}", anomaly.name))?;
    }
    print_line(&format!("Report: {}", page_file.display()))?;
    print_line(&format!("{}: {}", summary.verdict.name(), summary.conclusion()))?;
    match summary.verdict {
        Verdict::Pass => Ok(()),
        Verdict::Fail => Err(Failure::new(Exit::Inconsistent, "")),
        Verdict::Inconclusive => Err(Failure::new(Exit::Inconclusive, "")),
    }
}

fn cannot_write(path: &Path) -> impl FnOnce(io::Error) -> Failure {
    move |error| {
        Failure::new(
            Exit::Io,
            format!("cannot write {}: {error}. Choose another --output-dir", path.display()),
        )
    }
}
