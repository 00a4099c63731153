//! A cluster as clients see it: which members run, which one leads, and their revisions.
//!
//! A `Cluster` must be used from a thread inside the clients' network namespace. See also `load` and `fault`.

pub mod member;

use std::{
    collections::BTreeSet,
    os::unix::process::ExitStatusExt,
    thread,
    time::{Duration, Instant},
};

use requests::Clock;
use tokio::runtime::Runtime;

use self::member::{Member, System};
use crate::{
    clients::{
        client::{Access, pinned},
        plan::Plan,
    },
    faultfs::FaultFs,
    os::{
        command::{Error, Result, failed},
        footprint::Footprint,
        network::{Network, Node, in_new_network},
        tasks::poll,
    },
};
use checkers::history::{Fault, NEVER};

const STATUS_TIME_MAX: Duration = Duration::from_millis(400);

/// A member's response to a Status request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Status {
    pub id: u64,
    pub leader: u64,
    pub term: u64,
    pub revision: i64,
}

// The members of a test cluster and their resources. Fields are dropped in declaration order. `footprint` must be last,
// because dropping it removes the system resources that the other fields use.
pub struct Cluster {
    pub network: Network,
    pub members: Vec<Member>,
    pub system: System,
    pub access: Access,
    pub clock: Clock,
    pub faults: Vec<Fault>,
    /// The fault-injecting file system of each member. Empty if the scenario's fault does not need such file systems.
    pub disks: Vec<FaultFs>,
    /// Members that are allowed to exit during the current fault.
    pub may_exit: BTreeSet<usize>,
    /// Members with a corrupted file, which may exit at startup or later.
    pub damaged: BTreeSet<usize>,
    runtime: Runtime,
    pub footprint: Footprint,
}

impl Cluster {
    /// Passes a stopped cluster in a new network to `work`, which runs in the clients' namespace.
    pub fn run<T: Send + 'static>(
        system: System,
        size: usize,
        work: impl FnOnce(Self) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        in_new_network(size, move |footprint, network| {
            work(Self::prepare(footprint, network, system, size)?)
        })
    }

    /// Creates the members without starting them, so that disks and environments can be set up first.
    pub fn prepare(footprint: Footprint, network: Network, system: System, size: usize) -> Result<Self> {
        let new = |i| Member::new(i, network.namespace(Node::Member(i)), footprint.directory());
        let members = (0..size).map(new).collect::<Result<Vec<_>>>()?;
        Ok(Self {
            network,
            members,
            access: Access {
                is_etcd: system.is_etcd,
                token: None,
            },
            system,
            clock: Clock::start(),
            faults: Vec::new(),
            disks: Vec::new(),
            may_exit: BTreeSet::new(),
            damaged: BTreeSet::new(),
            runtime: tokio::runtime::Builder::new_current_thread().enable_all().build()?,
            footprint,
        })
    }

    /// Starts every stopped member that is not in `damaged`, and waits until the members serve requests.
    pub fn start(&mut self) -> Result<()> {
        for i in 0..self.members.len() {
            if !self.members[i].is_running() && !self.damaged.contains(&i) {
                self.start_member(i)?;
            }
        }
        self.await_ready(Duration::from_secs(20))
    }

    pub fn start_member(&mut self, member: usize) -> Result<()> {
        let all: Vec<usize> = (0..self.size()).collect();
        self.members[member].start(&self.system, &all, &self.footprint)
    }

    /// Runs client code on the calling thread.
    pub fn block_on<T>(&self, future: impl Future<Output = T>) -> T {
        let output = self.runtime.block_on(future);
        // Run the runtime briefly so that dropped clients close their connections. Otherwise a member would wait for
        // those connections during a graceful shutdown.
        self.runtime
            .block_on(async { tokio::time::sleep(Duration::from_millis(5)).await });
        output
    }

    pub fn size(&self) -> usize {
        self.members.len()
    }

    /// Returns the indexes of the running members.
    pub fn running(&self) -> Vec<usize> {
        (0..self.size()).filter(|i| self.members[*i].is_running()).collect()
    }

    pub fn status(&self, member: usize) -> Option<Status> {
        let answer = self.runtime.block_on(async {
            let client = pinned(member, &self.access, STATUS_TIME_MAX).ok()?;
            client.status().await.ok()
        })?;
        let header = answer.header?;
        Some(Status {
            id: header.member_id,
            leader: answer.leader,
            term: answer.raft_term,
            revision: header.revision,
        })
    }

    /// Returns the member that claims leadership in the highest term that any member reports.
    pub fn leader(&self) -> Option<usize> {
        let all: Vec<(usize, Status)> = self
            .running()
            .into_iter()
            .filter_map(|i| Some((i, self.status(i)?)))
            .collect();
        let newest = all.iter().map(|(_, status)| status.term).max()?;
        let leads = |(_, status): &&(usize, Status)| status.term == newest && status.leader == status.id;
        all.iter().find(leads).map(|(i, _)| *i)
    }

    pub fn await_leader(&self) -> Result<usize> {
        let within = self.system.election_time_max();
        poll(within, Duration::from_millis(20), || self.leader())
            .ok_or_else(|| Error::Failed(format!("no leader within {within:?}")))
    }

    /// Waits until all running members respond, agree on a leader and have caught up.
    pub fn await_ready(&mut self, within: Duration) -> Result<()> {
        let began = Instant::now();
        let mut last = Vec::new();
        while began.elapsed() < within {
            self.fail_on_unexpected_exit()?;
            last = self.running().into_iter().map(|i| self.status(i)).collect();
            let leader = last.first().copied().flatten().map_or(0, |status| status.leader);
            if leader != 0
                && last
                    .iter()
                    .all(|status| status.is_some_and(|status| status.leader == leader))
            {
                return self.await_linearizable(within.saturating_sub(began.elapsed()));
            }
            thread::sleep(Duration::from_millis(20));
        }
        failed(format!("not ready within {within:?}: {last:?}; {}", self.log_tail()))
    }

    /// Sends a linearizable read through every member, which proves that the member has caught up.
    fn await_linearizable(&self, within: Duration) -> Result<()> {
        for member in self.running() {
            let asked = self.runtime.block_on(async {
                let client = pinned(member, &self.access, within.max(Duration::from_secs(1)))?;
                client
                    .get("ready")
                    .send()
                    .await
                    .map_err(|error| Error::Failed(error.to_string()))
            });
            if let Err(error) = asked {
                return failed(format!("member {member} failed a read: {error}; {}", self.log_tail()));
            }
        }
        // Run the runtime briefly so that dropped clients close their connections. Otherwise a member would wait for
        // those connections during a graceful shutdown.
        self.runtime
            .block_on(async { tokio::time::sleep(Duration::from_millis(5)).await });
        Ok(())
    }

    /// Fails if a member has exited unexpectedly.
    pub fn fail_on_unexpected_exit(&mut self) -> Result<()> {
        for member in &mut self.members {
            let is_expected = self.may_exit.contains(&member.index) || self.damaged.contains(&member.index);
            if let Some(status) = member.ended()
                && !is_expected
            {
                let how = status
                    .signal()
                    .map_or(format!("{status}"), |signal| format!("signal {signal}"));
                return failed(format!(
                    "member {} exited unexpectedly ({how}):\n    {}",
                    member.index,
                    member.log_tail()
                ));
            }
        }
        Ok(())
    }

    /// Waits for a member that is expected to exit, and records the exit.
    pub fn await_exit(&mut self, member: usize) -> Result<()> {
        let began = Instant::now();
        while self.members[member].is_running() {
            if began.elapsed() > Duration::from_secs(5) {
                return failed(format!("member {member} is still running but should have exited"));
            }
            self.members[member].ended();
            thread::sleep(Duration::from_millis(10));
        }
        self.may_exit.remove(&member);
        Ok(())
    }

    /// Restarts the member if a fault made it exit.
    pub fn restart_if_exited(&mut self, member: usize) -> Result<()> {
        self.members[member].ended();
        self.may_exit.remove(&member);
        if self.members[member].is_running() {
            Ok(())
        } else {
            self.start_member(member)
        }
    }

    fn log_tail(&self) -> String {
        let words = self
            .members
            .iter()
            .map(|member| format!("\n  member {}:\n    {}", member.index, member.log_tail()));
        words.collect()
    }

    /// Records the start of a fault. [`Cluster::note_healed`] records its end.
    pub fn note_fault(&mut self, what: &str) {
        self.faults.push(Fault {
            from: self.clock.now(),
            until: NEVER,
            what: what.to_owned(),
        });
    }

    pub fn note_healed(&mut self) {
        let now = self.clock.now();
        for fault in self.faults.iter_mut().filter(|fault| fault.until == NEVER) {
            fault.until = now;
        }
    }

    pub fn plan(&self, clients: usize, pause: Duration, call_deadline: Duration) -> Result<Plan> {
        let mut ids = Vec::new();
        for member in 0..self.size() {
            let Some(status) = self.status(member) else {
                return failed(format!("member {member} did not respond to Status"));
            };
            ids.push(status.id);
        }
        Ok(Plan {
            clock: self.clock,
            access: self.access.clone(),
            members: self.size(),
            starts: self.members.iter().map(Member::starts).collect(),
            ids,
            clients,
            pause,
            call_deadline,
        })
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        for member in self.members.iter_mut().filter(|member| member.is_running()) {
            // Ignore errors: `kill` fails only if the member has already exited.
            let _ = member.kill();
        }
    }
}
