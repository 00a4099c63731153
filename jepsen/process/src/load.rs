//! The clients and watchers of a run. All run as closed loops on one thread in the clients' network namespace. Only
//! that thread writes the history, so no lock is needed that would serialize concurrent operations.
//!
//! ```text
//!   Running        each client sends one request at a time
//!   Draining       each client completes its pending request
//!   Finishing      the final reads and hashes (`finale`)
//! ```
//! After an unknown outcome, a client continues under a new process number. Requests come from `workload`.

use std::{
    cell::{Cell, RefCell},
    rc::Rc,
    sync::{
        Arc,
        atomic::{AtomicU32, AtomicU64, Ordering},
    },
    thread,
    time::Duration,
};

use dipper_client::{Client, Writes};
use requests::{Service, perform};
use tokio::{sync::watch, task::JoinHandle, time::sleep};

use super::{
    client::{Access, Transport, connect},
    clock::Clock,
    command::{Result, failed},
    finale::Finale,
    tasks,
    watcher::Watcher,
};
use checkers::{
    history::{NEVER, Operation, Outcome, Record, Request, WatchRequest},
    rng::Rng,
    workload::{self, Kind, Step},
};

/// Duration of a `Step::Rest`.
const REST: Duration = Duration::from_millis(400);
/// Backoff after a failed request, so that a client does not spin.
const AFTER_FAILURE: Duration = Duration::from_millis(10);
/// Maximum number of open watches per client.
const WATCHES_MAX: usize = 4;

pub type Records = Rc<RefCell<Vec<Record>>>;

/// The cluster's properties and the settings for generating load.
#[derive(Clone, Debug)]
pub struct Plan {
    pub clock: Clock,
    pub access: Access,
    pub members: usize,
    pub starts: Vec<Arc<AtomicU32>>,
    pub ids: Vec<u64>,
    pub clients: usize,
    /// Pause between two requests of one client.
    pub pause: Duration,
    pub call_deadline: Duration,
}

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
        let thread = tasks::spawn(async move || run(plan, kinds, rng, phases, counts).await);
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
    plan: Plan,
    kinds: Vec<Kind>,
    mut rng: Rng,
    mut phases: watch::Receiver<Phase>,
    tally: Arc<Tally>,
) -> Result<Vec<Record>> {
    let plan = Rc::new(plan);
    let records: Records = Rc::default();
    let (watching, seen) = start_watchers(&plan, &records);
    let next_process = Rc::new(Cell::new(plan.clients as u32));
    let next_watcher = Rc::new(Cell::new(plan.members as u32));
    let mut asking = Vec::new();
    for number in 0..plan.clients {
        let member = number % plan.members;
        // Alternate the transport among each member's clients. Alternating by `number` alone could give all clients of
        // a member the same transport.
        let way = if (number / plan.members).is_multiple_of(2) {
            Transport::Calls
        } else {
            Transport::Streams
        };
        let asker = Requester {
            client: connect(&[member], Writes::ToEndpoints, way, &plan.access, plan.call_deadline)?,
            member,
            process: number as u32,
            next_process: Rc::clone(&next_process),
            plan: Rc::clone(&plan),
            records: Rc::clone(&records),
            tally: Arc::clone(&tally),
        };
        let workload = workload::Client::new(kind_of(number, &plan, &kinds), number as u32);
        let opened = OpenWatches {
            next_watcher: Rc::clone(&next_watcher),
            watches: Vec::new(),
        };
        let asks = asker.run(workload, rng.fork(), opened, phases.clone());
        asking.push(tokio::task::spawn_local(asks));
    }
    for task in asking {
        if let Err(error) = task.await {
            return failed(format!("a client panicked: {error}"));
        }
    }
    let ending = phases.wait_for(|phase| matches!(phase, Phase::Finishing(_))).await;
    let Ok(Phase::Finishing(members)) = ending.as_deref().cloned() else {
        return failed("the run was abandoned");
    };
    let finale = Finale {
        plan: &plan,
        records: &records,
        next_process: &next_process,
    };
    finale.play(&members, &seen).await?;
    // Take the history before aborting the watchers, so that the history shows the watches as still open.
    let history = records.take();
    for task in watching {
        task.abort();
    }
    Ok(history)
}

/// Returns a client's workload. Workloads are assigned round-robin, member by member, so that every workload has a
/// client if there are at least as many clients as workloads.
///
/// ```text
///   12 clients, 3 members, 6 workloads       member 0: a b c d    1: e f a b    2: c d e f
/// ```
pub fn kind_of(client: usize, plan: &Plan, kinds: &[Kind]) -> Kind {
    let (member, turn) = (client % plan.members, client / plan.members);
    let of_members_before = member * (plan.clients / plan.members) + member.min(plan.clients % plan.members);
    kinds[(of_members_before + turn) % kinds.len()]
}

/// Starts an all-keys watch on each member. Half of the watches request fragmented responses.
fn start_watchers(plan: &Rc<Plan>, records: &Records) -> (Vec<JoinHandle<()>>, Vec<Rc<Cell<i64>>>) {
    let mut tasks = Vec::new();
    let mut all_seen = Vec::new();
    for member in 0..plan.members {
        let seen = Rc::new(Cell::new(0));
        let watcher = Watcher {
            number: member as u32,
            member,
            starts: Arc::clone(&plan.starts[member]),
            request: WatchRequest {
                progress_notify: true,
                fragment: member % 2 == 0,
                ..WatchRequest::everything()
            },
            token: plan.access.token.clone(),
            clock: plan.clock,
            records: Rc::clone(records),
            seen: Rc::clone(&seen),
            is_open: false,
            survives_compactions: true,
        };
        tasks.push(tokio::task::spawn_local(watcher.run()));
        all_seen.push(seen);
    }
    (tasks, all_seen)
}

pub struct Requester {
    pub client: Client,
    pub member: usize,
    pub process: u32,
    pub next_process: Rc<Cell<u32>>,
    pub plan: Rc<Plan>,
    pub records: Records,
    pub tally: Arc<Tally>,
}

impl Requester {
    async fn run(
        mut self,
        mut workload: workload::Client,
        mut rng: Rng,
        mut opened: OpenWatches,
        phases: watch::Receiver<Phase>,
    ) {
        while matches!(*phases.borrow(), Phase::Running) {
            let mut pause = self.plan.pause;
            match workload.next(&mut rng) {
                Step::Rest => pause = REST,
                Step::Watch(request) => opened.watch(&self, request),
                Step::Request(request) => {
                    let operation = self.send(request).await;
                    workload.done(&operation.request, &operation.outcome);
                    if matches!(operation.outcome, Outcome::Unknown(_)) {
                        self.process = self.next_process.replace(self.next_process.get() + 1);
                    }
                    if !matches!(operation.outcome, Outcome::Ok(_)) {
                        pause = AFTER_FAILURE;
                    }
                    self.records.borrow_mut().push(Record::Operation(operation));
                }
            }
            sleep(pause).await;
        }
        opened.close();
    }

    pub async fn send(&self, request: Request) -> Operation {
        let incarnation = self.plan.starts[self.member].load(Ordering::SeqCst);
        let invoked = self.plan.clock.now();
        let (outcome, service) = perform(&self.client, &request, &self.plan.ids).await;
        self.tally.count(&outcome, service);
        let is_unknown = matches!(outcome, Outcome::Unknown(_));
        Operation {
            process: self.process,
            member: self.member as u32,
            incarnation,
            invoked,
            returned: if is_unknown { NEVER } else { self.plan.clock.now() },
            request,
            outcome,
        }
    }
}

/// The watches that one client has opened. They are closed when the client stops.
struct OpenWatches {
    next_watcher: Rc<Cell<u32>>,
    watches: Vec<JoinHandle<()>>,
}

impl OpenWatches {
    /// Opens a watch. If the client already has `WATCHES_MAX` watches, closes the oldest first, so that one client
    /// cannot overload a member.
    fn watch(&mut self, asker: &Requester, request: WatchRequest) {
        if self.watches.len() == WATCHES_MAX {
            self.watches.remove(0).abort();
        }
        let watcher = Watcher {
            number: self.next_watcher.replace(self.next_watcher.get() + 1),
            member: asker.member,
            starts: Arc::clone(&asker.plan.starts[asker.member]),
            request,
            token: asker.plan.access.token.clone(),
            clock: asker.plan.clock,
            records: Rc::clone(&asker.records),
            seen: Rc::default(),
            is_open: false,
            survives_compactions: false,
        };
        self.watches.push(tokio::task::spawn_local(watcher.run()));
    }

    fn close(self) {
        for watch in self.watches {
            watch.abort();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sets::Set;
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
