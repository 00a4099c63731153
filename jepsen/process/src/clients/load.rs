//! The clients and watchers of a run. All run as closed loops on one thread in the clients' network namespace.
//!
//! ```text
//!   Running        each client sends one request at a time
//!   Draining       each client completes its pending request
//!   Finishing      the final reads and hashes (`finale`)
//! ```
//! The crate `requests` runs the workloads and records their history.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    thread,
    time::Duration,
};

use dipper_client::Writes;
use requests::{Connection, Driver, NoSpace, RecordedWatch, Recorder, Requester, Service, Watches, Watching};
use tokio::{sync::watch, time::sleep};

use super::{
    client::{Transport, connect},
    finale::Finale,
    plan::Plan,
    watcher::{self, AfterCompaction},
};
use crate::os::{
    command::{Result, failed},
    tasks,
};
use checkers::{
    history::{Outcome, Record, WatchRequest},
    rng::Rng,
    workload::{self, Kind, Step},
};

/// Duration of a `Step::Rest`.
const REST: Duration = Duration::from_millis(400);
/// Backoff after a failed request, so that a client does not spin.
const AFTER_FAILURE: Duration = Duration::from_millis(10);

/// The phase of a run. `Finishing` lists the members that must respond to the final requests.
#[derive(Clone, Debug)]
enum Phase {
    Running,
    Draining,
    Finishing(Vec<usize>),
}

/// Live request counters, readable from other threads.
#[derive(Debug, Default)]
pub struct Tally {
    acknowledged: AtomicU64,
    refused: AtomicU64,
    down: AtomicU64,
}

/// A snapshot of a [`Tally`].
#[derive(Clone, Copy, Debug, Default)]
pub struct Counts {
    pub acknowledged: u64,
    /// Requests that the cluster processed and rejected.
    pub refused: u64,
    /// Requests that were not served, including those with an unknown outcome.
    pub down: u64,
}

impl Tally {
    pub fn counts(&self) -> Counts {
        Counts {
            acknowledged: self.acknowledged.load(Ordering::Relaxed),
            refused: self.refused.load(Ordering::Relaxed),
            down: self.down.load(Ordering::Relaxed),
        }
    }

    fn count(&self, outcome: &Outcome, service: Service) {
        let counter = match (outcome, service) {
            (Outcome::Ok(_), _) => &self.acknowledged,
            (_, Service::Served) => &self.refused,
            (_, Service::Down) => &self.down,
        };
        counter.fetch_add(1, Ordering::Relaxed);
    }
}

/// A handle to the running clients.
pub struct Load {
    pub tally: Arc<Tally>,
    phase: watch::Sender<Phase>,
    thread: thread::JoinHandle<Result<Vec<Record>>>,
}

impl Load {
    /// Starts the clients and watchers. Must be called from a thread inside the clients' namespace.
    pub fn start(plan: Plan, kinds: Vec<Kind>, rng: Rng) -> Self {
        let (phase, phases) = watch::channel(Phase::Running);
        let tally = Arc::new(Tally::default());
        let counts = Arc::clone(&tally);
        let thread = tasks::spawn(async move || run(&plan, &kinds, rng, phases, &counts).await);
        Self { tally, phase, thread }
    }

    pub fn drain(&self) {
        // Ignore errors. If the clients' thread has exited, `finish` reports the reason when it joins the thread.
        let _ = self.phase.send(Phase::Draining);
    }

    /// Runs the final phase on `members` and returns the complete history.
    pub fn finish(self, members: Vec<usize>) -> Result<Vec<Record>> {
        let _ = self.phase.send(Phase::Finishing(members));
        tasks::join(self.thread, "the clients' thread")
    }
}

async fn run(
    plan: &Plan,
    kinds: &[Kind],
    mut rng: Rng,
    mut phases: watch::Receiver<Phase>,
    tally: &Tally,
) -> Result<Vec<Record>> {
    let recorder = Recorder::new(plan.clock, plan.ids.clone(), NoSpace::Failed);
    let connections = connect_all(plan)?;
    // Each member's first connection also watches all keys.
    let watched = &connections[..plan.members];
    let watch_all = |connection| watch_all_keys(&recorder, connection, plan);
    let mut watches: Watches<'_> = watched.iter().map(watch_all).collect();
    let mut requesters = Vec::new();
    for (number, connection) in connections.iter().enumerate() {
        let driver = ClosedLoop {
            plan,
            tally,
            phases: phases.clone(),
            pause: Duration::ZERO,
            rng: rng.fork(),
        };
        requesters.push(Requester::new(
            &recorder,
            connection,
            kind_of(number, plan, kinds),
            driver,
        ));
    }
    watches.during(requests::run_all(requesters)).await;
    let ending = phases.wait_for(|phase| matches!(phase, Phase::Finishing(_)));
    let Ok(Phase::Finishing(members)) = watches.during(ending).await.as_deref().cloned() else {
        return failed("the run was abandoned");
    };
    let finale = Finale {
        plan,
        recorder: &recorder,
        watched,
    };
    watches.during(finale.play(&members)).await?;
    // Take the history before the watches are dropped, so that it shows them as still open.
    let (history, _) = recorder.take();
    Ok(history)
}

/// Returns a connection for each client, to the members in turn.
fn connect_all(plan: &Plan) -> Result<Vec<Connection>> {
    let connection = |number: usize| {
        let member = number % plan.members;
        // Alternate the transport among each member's clients. Alternating by `number` alone could give all clients of
        // a member the same transport.
        let way = if (number / plan.members).is_multiple_of(2) {
            Transport::Calls
        } else {
            Transport::Streams
        };
        let client = connect(&[member], Writes::ToEndpoints, way, &plan.access, plan.call_deadline)?;
        Ok(plan.connection(member, client))
    };
    (0..plan.clients).map(connection).collect()
}

/// Returns a client's workload. Workloads are assigned round-robin, member by member, so that every workload has a
/// client if there are at least as many clients as workloads.
///
/// ```text
///   12 clients, 3 members, 6 workloads       member 0: a b c d    1: e f a b    2: c d e f
/// ```
pub fn kind_of(client: usize, plan: &Plan, kinds: &[Kind]) -> Kind {
    let member = client % plan.members;
    let turn = client / plan.members;
    let of_members_before = member * (plan.clients / plan.members) + member.min(plan.clients % plan.members);
    kinds[(of_members_before + turn) % kinds.len()]
}

/// Starts a member's all-keys watch. Half of these watches request fragmented responses.
fn watch_all_keys<'a>(recorder: &'a Recorder, connection: &'a Connection, plan: &'a Plan) -> Watching<'a> {
    let request = WatchRequest {
        progress_notify: true,
        fragment: connection.member.is_multiple_of(2),
        ..WatchRequest::everything()
    };
    let watch = recorder.full_watch(connection, request);
    watcher::follow(watch, &plan.access, AfterCompaction::Resume)
}

/// Drives a workload as fast as its member responds, with a short pause between steps.
struct ClosedLoop<'a> {
    plan: &'a Plan,
    tally: &'a Tally,
    phases: watch::Receiver<Phase>,
    /// The pause before the next step.
    pause: Duration,
    rng: Rng,
}

impl<'a> Driver<'a> for ClosedLoop<'a> {
    const WATCHES_MAX: usize = 4;

    async fn next(&mut self, workload: &mut workload::Client) -> Option<Step> {
        sleep(self.pause).await;
        if !matches!(*self.phases.borrow(), Phase::Running) {
            return None;
        }
        let step = workload.next(&mut self.rng);
        self.pause = if matches!(step, Step::Rest) {
            REST
        } else {
            self.plan.pause
        };
        Some(step)
    }

    fn done(&mut self, _: &mut workload::Client, outcome: &Outcome, service: Service) {
        self.tally.count(outcome, service);
        if !matches!(outcome, Outcome::Ok(_)) {
            self.pause = AFTER_FAILURE;
        }
    }

    fn follow(&self, watch: RecordedWatch<'a>) -> Watching<'a> {
        watcher::follow(watch, &self.plan.access, AfterCompaction::End)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{clients::client::Access, scenarios::sets::Set};
    use requests::Clock;
    use std::collections::{BTreeMap, BTreeSet};

    fn plan(members: usize, clients: usize) -> Plan {
        Plan {
            clock: Clock::start(),
            access: Access::default(),
            members,
            starts: Vec::new(),
            ids: Vec::new(),
            clients,
            pause: Duration::ZERO,
            call_deadline: Duration::ZERO,
        }
    }

    #[test]
    fn every_selected_workload_is_assigned_at_least_one_client() {
        for members in 1..=5 {
            for clients in 1..=40 {
                let plan = plan(members, clients);
                for mix in 1..=clients.min(Kind::SOUND.len()) {
                    let kinds = &Kind::SOUND[..mix];
                    let had: BTreeSet<Kind> = (0..clients).map(|client| kind_of(client, &plan, kinds)).collect();
                    assert_eq!(had.len(), mix, "{clients} clients of {members} members");
                }
            }
        }
    }

    #[test]
    fn every_scenario_workload_has_clients_on_at_least_two_members() {
        for scenario in [Set::Full, Set::Features, Set::Unguarded]
            .into_iter()
            .flat_map(Set::scenarios)
        {
            let plan = plan(scenario.members, scenario.clients());
            let mut asked: BTreeMap<Kind, BTreeSet<usize>> = BTreeMap::new();
            for client in 0..plan.clients {
                let kind = kind_of(client, &plan, scenario.workloads);
                asked.entry(kind).or_default().insert(client % plan.members);
            }
            assert!(
                scenario
                    .workloads
                    .iter()
                    .all(|kind| asked.get(kind).is_some_and(|members| members.len() > 1)),
                "{}: {asked:?}",
                scenario.name
            );
        }
    }
}
