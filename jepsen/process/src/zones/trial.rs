//! One measurement of one store at one delay: an idle period, latency, losses of the leader's zone, and a final check
//! of every acknowledged write. It runs on a thread in the hub's namespace.

use std::{
    collections::{BTreeSet, HashMap},
    fmt, fs,
    path::{Path, PathBuf},
    sync::Arc,
    thread,
    time::{Duration, Instant},
};

use dipper_client::{Client, Writes};
use proto::cluster::{ZoneListRequest, ZonePreferRequest, cluster_client::ClusterClient};

use super::{
    Store,
    application::{Application, Kind, PREFIX, READ_KEY, Traffic, VALUE, connect},
    report::{Loss, Measurement, lost_writes},
    wan::{HOSTS, MEMBERS, Wan, Zone},
};
use crate::{
    clients::client::endpoint,
    cluster::{Cluster, member::System},
    measurements::failover::longest_gap_ms,
    os::{
        command::{Error, Result, failed},
        network::in_new_network,
        tasks,
    },
};
use messages::text;

/// Maximum wait for an election, a leader transfer, a catch-up or the first write after a loss.
const WAIT_MAX: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Time for which a state must last before the next step: probing before a loss, an outage after the recovery, and a
/// complete cluster after the return.
const SETTLE_TIME: Duration = Duration::from_secs(1);
/// Leadership must return to the lost zone in one of this many losses. Doing so after every loss would take hours,
/// because Dipper doubles its wait after each failure of a placed leader until the preferred zones change.
const RETURN_EVERY: u32 = 5;

/// The parameters of a trial.
#[derive(Clone, Debug)]
pub struct Plan {
    pub store: Store,
    pub system: System,
    pub far_delay: Duration,
    pub idle_time: Duration,
    pub latency_time: Duration,
    pub losses: u32,
    /// The directory that receives the members' logs.
    pub keep: Option<PathBuf>,
}

impl fmt::Display for Plan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}, {} ms", self.store, self.far_delay.as_millis())
    }
}

/// Runs a trial in a new network, and removes the network afterwards.
pub fn measure(plan: &Plan) -> Result<Measurement> {
    let plan = plan.clone();
    in_new_network(HOSTS, move |footprint, network| {
        let wan = Wan::new(&network, plan.far_delay)?;
        let cluster = Cluster::prepare(footprint, network, plan.system.clone(), MEMBERS)?;
        let mut trial = Trial {
            plan,
            traffic: Traffic::new(cluster.clock),
            applications: Default::default(),
            wan,
            cluster,
        };
        let outcome = trial.run().inspect_err(|error| eprintln!("{}: {error}", trial.plan));
        if let Some(directory) = &trial.plan.keep {
            trial.keep_logs(directory)?;
        }
        outcome
    })
}

// `cluster` must be the last field, because dropping it removes the namespaces that the others use.
struct Trial {
    plan: Plan,
    traffic: Arc<Traffic>,
    /// The running applications, by zone.
    applications: [Option<Application>; 3],
    wan: Wan,
    cluster: Cluster,
}

#[derive(Clone, Copy, Debug)]
struct Leader {
    zone: Zone,
    term: u64,
}

impl Trial {
    fn run(&mut self) -> Result<Measurement> {
        let round_trips_ms = self.wan.round_trips_ms(&self.cluster.network)?;
        let first = self.start()?;
        let plan = self.plan.clone();
        eprintln!("{plan}: the cluster is ready; idling for {:?}", plan.idle_time);
        thread::sleep(plan.idle_time);

        eprintln!("{plan}: measuring latency for {:?}", plan.latency_time);
        for zone in Zone::ALL {
            self.start_application(zone)?;
        }
        self.settle()?;
        let from = self.cluster.clock.now();
        thread::sleep(plan.latency_time);
        let latency_window = from..self.cluster.clock.now();
        // Let the last measured requests complete before the first loss.
        self.settle()?;
        let idle_elections = self.await_leader()?.term - first.term;

        let mut losses = Vec::new();
        for number in 0..plan.losses {
            let loss = self.lose_leader_zone(number)?;
            eprintln!("{plan}: loss {} of {}: {loss}", number + 1, plan.losses);
            losses.push(loss);
        }
        for application in self.applications.iter_mut().filter_map(Option::take) {
            application.finish()?;
        }
        let requests = std::mem::take(&mut *self.traffic.requests());
        let mut lost = BTreeSet::new();
        for member in 0..MEMBERS {
            lost.extend(lost_writes(&requests, &self.stored_revisions(member)?));
        }
        self.cluster.fail_on_unexpected_exit()?;
        Ok(Measurement {
            store: plan.store,
            far_delay: plan.far_delay,
            round_trips_ms,
            idle_elections,
            latency_window,
            losses,
            requests,
            lost_writes: lost,
        })
    }

    /// Starts the members, and returns once zone `a` leads.
    fn start(&mut self) -> Result<Leader> {
        if self.is_dipper() {
            for member in &mut self.cluster.members {
                member.flags.push(format!("--zone={}", Zone::of(member.index)));
            }
        }
        self.cluster.start()?;
        self.call(0..MEMBERS, async |client| client.put(READ_KEY, VALUE).send().await)?;
        if self.is_dipper() {
            require("the members' zone labels", || self.are_all_labelled().then_some(()))?;
            self.prefer(Zone::A)?;
        } else if self.await_leader()?.zone != Zone::A {
            self.move_leader_to_a()?;
        }
        require("a leader in zone a", || self.leader_in(Zone::A))
    }

    fn lose_leader_zone(&mut self, number: u32) -> Result<Loss> {
        if self.await_leader()?.zone == Zone::Far {
            self.move_leader_to_a()?;
            self.settle()?;
        }
        self.traffic.set_probing(true);
        thread::sleep(SETTLE_TIME);
        let old = self.await_leader()?;
        let lost = old.zone;
        let survivor = old.zone.fallback();
        let probes = [
            (survivor, Kind::Write),
            (Zone::Far, Kind::Write),
            (survivor, Kind::PinnedWrite),
        ];
        if lost == Zone::Far {
            return failed("the far zone took over the leadership without a fault");
        }

        let from = self.cluster.clock.now();
        self.cut_power(lost)?;
        // A new etcd leader reports the old term until it has applied its first entry.
        let first = require("a new leader", || self.leader().filter(|leader| leader.term > old.term))?;
        require("writes in the surviving zones", || {
            let has_resumed = |(zone, kind): &(Zone, Kind)| self.traffic.has_succeeded_since(from, *zone, *kind);
            probes.iter().all(has_resumed).then_some(())
        })?;
        self.await_placement(survivor);
        thread::sleep(SETTLE_TIME);
        let while_down = self.await_leader()?;
        let until = self.cluster.clock.now();
        self.traffic.set_probing(false);

        let preferred = if number.is_multiple_of(RETURN_EVERY) {
            lost
        } else {
            survivor
        };
        if self.is_dipper() && preferred != lost {
            self.prefer(preferred)?;
        }
        let restored = Instant::now();
        self.restore_power(lost)?;
        self.await_placement(preferred);
        let return_time = (self.is_dipper() && preferred == lost).then(|| restored.elapsed());
        self.settle()?;
        Ok(Loss {
            zone: lost,
            gaps_ms: probes.map(|(zone, kind)| self.write_gap_ms(zone, kind, from, until)),
            first_leader: first.zone,
            terms_to_first_leader: first.term - old.term,
            terms_while_down: while_down.term - old.term,
            leader_while_down: while_down.zone,
            preferred_after_return: preferred,
            leader_after_return: self.await_leader()?.zone,
            return_time,
        })
    }

    /// Disconnects the zone before its processes die, so that no connection is reset.
    fn cut_power(&mut self, zone: Zone) -> Result<()> {
        self.cluster.fail_on_unexpected_exit()?;
        self.wan.disconnect(zone);
        if let Some(application) = self.applications[zone as usize].take() {
            application.kill()?;
        }
        zone.members()
            .try_for_each(|member| self.cluster.members[member].kill())
    }

    /// Restarts the zone, and waits until its members have caught up.
    fn restore_power(&mut self, zone: Zone) -> Result<()> {
        self.wan.reconnect(zone)?;
        for member in zone.members() {
            self.cluster.start_member(member)?;
        }
        self.cluster.await_ready(WAIT_MAX)?;
        self.start_application(zone)
    }

    fn start_application(&mut self, zone: Zone) -> Result<()> {
        self.applications[zone as usize] = Some(Application::start(&self.cluster.network, zone, &self.traffic)?);
        Ok(())
    }

    /// Waits until every application has completed a new write, and then for [`SETTLE_TIME`].
    fn settle(&self) -> Result<()> {
        let now = self.cluster.clock.now();
        let has_written = |zone: &Zone| self.traffic.has_succeeded_since(now, *zone, Kind::Write);
        require("a write from every zone", || {
            Zone::ALL.iter().all(has_written).then_some(())
        })?;
        thread::sleep(SETTLE_TIME);
        Ok(())
    }

    fn write_gap_ms(&self, zone: Zone, kind: Kind, from: u64, until: u64) -> f64 {
        let requests = self.traffic.requests();
        let acknowledged = requests
            .iter()
            .filter(|request| (request.zone, request.kind) == (zone, kind) && request.outcome.is_ok());
        longest_gap_ms(acknowledged.map(|request| request.ended).collect(), from, until)
    }

    fn is_dipper(&self) -> bool {
        self.plan.store == Store::Dipper
    }

    fn leader(&self) -> Option<Leader> {
        let member = self.cluster.leader()?;
        let status = self.cluster.status(member)?;
        (status.leader == status.id).then_some(Leader {
            zone: Zone::of(member),
            term: status.term,
        })
    }

    fn leader_in(&self, zone: Zone) -> Option<Leader> {
        self.leader().filter(|leader| leader.zone == zone)
    }

    fn await_leader(&self) -> Result<Leader> {
        require("a leader", || self.leader())
    }

    /// Gives Dipper time to move the leader to `zone`. The caller records where the leader is afterwards.
    fn await_placement(&self, zone: Zone) {
        if self.is_dipper() {
            poll(|| self.leader_in(zone));
        }
    }

    fn move_leader_to_a(&self) -> Result<()> {
        let target = require("the status of a member in zone a", || {
            self.cluster.status(Zone::A.first_member())
        })?;
        let leader = require("a leader", || self.cluster.leader())?;
        self.call(leader..=leader, async |client| client.move_leader(target.id).await)?;
        require("a leader in zone a", || self.leader_in(Zone::A)).map(drop)
    }

    fn are_all_labelled(&self) -> bool {
        let listed = self.cluster.block_on(async {
            let mut client = ClusterClient::new(endpoint(0).timeout(WAIT_MAX).connect_lazy());
            client.zone_list(ZoneListRequest { linearizable: true }).await
        });
        listed.is_ok_and(|list| list.get_ref().members.iter().all(|member| !member.zone.is_empty()))
    }

    /// Prefers the near zone `first`, and after it the other near zone.
    fn prefer(&self, first: Zone) -> Result<()> {
        let zones = vec![first.to_string(), first.fallback().to_string()];
        let changed = self.cluster.block_on(async {
            let mut client = ClusterClient::new(endpoint(first.first_member()).timeout(WAIT_MAX).connect_lazy());
            client.zone_prefer(ZonePreferRequest { zones }).await
        });
        changed
            .map(drop)
            .map_err(|status| Error::Failed(format!("cannot prefer zone {first}: {status}")))
    }

    /// Returns the revision of every written key, read linearizably through `member`.
    fn stored_revisions(&self, member: usize) -> Result<HashMap<String, i64>> {
        self.call(member..=member, async |client| {
            let mut revisions = HashMap::new();
            let mut pages = client.get(PREFIX).prefix().pages(5000);
            while let Some(page) = pages.next().await {
                let intact = page?.kvs.into_iter().filter(|kv| kv.value == VALUE);
                revisions.extend(intact.map(|kv| (text(&kv.key), kv.mod_revision)));
            }
            Ok(revisions)
        })
    }

    /// Runs `work` in the hub, with a client of `members`.
    fn call<T>(
        &self,
        members: impl Iterator<Item = usize>,
        work: impl AsyncFnOnce(Client) -> std::result::Result<T, dipper_client::Error>,
    ) -> Result<T> {
        self.cluster.block_on(async {
            let client = connect(members, Writes::ToEndpoints)?.with_deadline(WAIT_MAX);
            let outcome = work(client).await;
            outcome.map_err(|error| Error::Failed(format!("a request of the harness failed: {error}")))
        })
    }

    fn keep_logs(&self, directory: &Path) -> Result<()> {
        fs::create_dir_all(directory)?;
        let store = self.plan.store;
        let delay_ms = self.plan.far_delay.as_millis();
        for member in self.cluster.members.iter().filter(|member| member.log().exists()) {
            let name = format!("{store}-{delay_ms}ms-m{}.log", member.index).to_lowercase();
            fs::copy(member.log(), directory.join(name))?;
        }
        Ok(())
    }
}

/// Calls `probe` until it returns a value, for at most [`WAIT_MAX`].
fn poll<T>(probe: impl FnMut() -> Option<T>) -> Option<T> {
    tasks::poll(WAIT_MAX, POLL_INTERVAL, probe)
}

fn require<T>(what: &str, probe: impl FnMut() -> Option<T>) -> Result<T> {
    poll(probe).ok_or_else(|| {
        Error::Failed(format!(
            "timed out after {WAIT_MAX:?} waiting for {what}. Use --keep to save the members' logs"
        ))
    })
}
