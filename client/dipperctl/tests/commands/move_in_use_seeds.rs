//! Seeded moves of prefixes into a cluster in use and back, under writes, with kills of the command, of a leader and of
//! all members.
//!
//! An operator only repeats the command. The prefixes must never be open in both clusters, each cluster must end with
//! exactly the keys and leases that its writers expect, and the watches of other keys must get every write once. A seed
//! fixes the choices, but not the timing.

use std::{
    collections::{BTreeMap, BTreeSet},
    io::{BufRead as _, BufReader},
    process::{Command, Stdio},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use dipper_client::{
    Client, Code, Compare, Error,
    etcdserverpb::{LeaseGrantRequest, LeaseTimeToLiveRequest, request_op::Request},
    mvccpb::KeyValue,
};
use testkit::{
    Cluster,
    copies::{State, add_lease_and_user},
    process::KillOnDrop,
    proxy::Proxy,
};
use tokio::{
    sync::watch,
    time::{Instant, sleep, timeout},
};

use super::{
    members::{DIPPERCTL, dipperctl},
    move_seeds::{Dice, crash_members, seeds},
};

/// The prefixes that move. `b/` lies between them, and both clusters have keys of their own in it.
const MOVED: [&str; 2] = ["a/", "c/"];
/// Number of attempts of each move that get a fault.
const FAULTS: usize = 3;
/// One-way delay between the command and the clusters, which stretches a phase to about this many milliseconds.
const DELAY: Duration = Duration::from_millis(10);
const PHASE_MS: u64 = 250;
const LIMIT: Duration = Duration::from_mins(4);
const LEASE_TTL: i64 = 3_000;

#[test]
#[ignore = "make test-faults: runs seeds that the commit selects"]
fn interrupted_moves_into_a_cluster_in_use_and_back_lose_nothing() {
    for seed in seeds("DIPPER_MOVE_SEEDS", 2) {
        tokio::runtime::Runtime::new()
            .unwrap()
            .block_on(Box::pin(run_seed(seed)));
    }
}

async fn run_seed(seed: u64) {
    let mut dice = Dice::new(seed);
    let mut sides = [seed % 2, 1 - seed % 2].map(|large| Side::start(1 + 2 * large as usize));
    add_lease_and_user(sides[0].cluster.client_url(0), "main");
    add_lease_and_user(sides[1].cluster.client_url(0), "other");
    let before = sides.each_ref().map(|side| State::of(side.cluster.client_url(0)));
    let clients = sides.each_ref().map(|side| side.client.clone());
    let stop = Arc::new(AtomicBool::new(false));
    let mut start_writer = |groups, clients: &[Client], first_lease| {
        let dice = Dice::new(dice.below(u64::MAX));
        tokio::spawn(write(clients.to_vec(), groups, first_lease, dice, Arc::clone(&stop)))
    };
    let moved_writer = start_writer(&MOVED[..], &clients, 1_000);
    let own_writers = [0, 1].map(|at| start_writer(&["b/"], &clients[at..=at], 1));
    let watches = clients.each_ref().map(|client| tokio::spawn(watch_own(client.clone())));
    sleep(Duration::from_secs(1)).await;

    for direction in 0..2 {
        let [source, destination] = sides.get_disjoint_mut([direction, 1 - direction]).unwrap();
        complete(source, destination, &mut dice).await;
        if direction == 1 || seed % 4 >= 2 {
            let arguments = arguments(source, destination, "--remove-copy");
            dipperctl(&arguments.iter().map(String::as_str).collect::<Vec<_>>());
        }
        sleep(Duration::from_millis(500)).await;
    }
    stop.store(true, Relaxed);

    let mut moved = moved_writer.await.unwrap();
    for (((side, writer), watch), before) in sides.iter().zip(own_writers).zip(watches).zip(before) {
        let mut written = writer.await.unwrap();
        assert!(
            side.has_crashed || written.failures == 0,
            "a write of other keys failed"
        );
        side.client.put("b/end", "").await.unwrap();
        side.client.delete("b/end").await.unwrap();
        assert_eq!(timeout(LIMIT, watch).await.unwrap().unwrap(), written.values);
        // The first cluster has the moved keys.
        written.keys.append(&mut moved.keys);
        written.leases.append(&mut moved.leases);
        let mut found = side.client.get("").from_key().await.unwrap().kvs;
        for pair in &mut found {
            pair.mod_revision = 0;
        }
        assert!(found.iter().eq(written.keys.values()), "{found:?}\n{:?}", written.keys);
        for &id in &written.leases {
            let request = LeaseTimeToLiveRequest { id, keys: false };
            let lease = side.client.lease_time_to_live(request).await.unwrap();
            assert!(lease.ttl > 0 && lease.granted_ttl == LEASE_TTL + id, "{lease:?}");
            side.client.lease_revoke(id).await.unwrap();
        }
        // What is left are the users and the lease from the start.
        let rest = State::of(side.cluster.client_url(0)).without_keys();
        rest.assert_copies(&before.without_keys());
    }
}

/// A cluster, which the command reaches through proxies.
struct Side {
    cluster: Cluster,
    client: Client,
    proxies: Vec<Proxy>,
    has_crashed: bool,
}

impl Side {
    fn start(members: usize) -> Self {
        let mut cluster = Cluster::prepare_dipper(members, &[]);
        cluster.start_all();
        cluster.await_version();
        let client = Client::builder().endpoints(cluster.client_urls()).lazy().unwrap();
        let addresses = cluster.addresses();
        Self {
            client: client.with_deadline(Duration::from_mins(1)),
            proxies: addresses.iter().map(|address| Proxy::start(address, DELAY)).collect(),
            cluster,
            has_crashed: false,
        }
    }

    fn endpoints(&self) -> String {
        self.proxies.iter().map(Proxy::url).collect::<Vec<_>>().join(",")
    }

    /// Kills the leader or all members, and starts them again.
    async fn crash(&mut self, dice: &mut Dice) {
        let victims = match self.cluster.leader().filter(|_| dice.below(2) == 0) {
            Some(leader) => vec![leader],
            None => (0..self.cluster.len()).collect(),
        };
        self.has_crashed = true;
        crash_members(&mut self.cluster, &victims, Duration::from_millis(dice.below(1_000))).await;
        self.cluster.await_ready(LIMIT).unwrap();
    }

    /// Returns whether the cluster serves the first of the moved keys.
    async fn serves(&self) -> bool {
        match self.client.get("a/first").await {
            Ok(response) => response.count == 1,
            Err(error) if is_refusal(&error) => false,
            Err(error) => panic!("{error}"),
        }
    }
}

fn arguments(source: &Side, destination: &Side, option: &str) -> Vec<String> {
    let mut arguments = vec!["move".to_owned(), option.to_owned(), destination.endpoints()];
    arguments.push(format!("--endpoints={}", source.endpoints()));
    arguments.extend(MOVED.map(|prefix| format!("--prefix={prefix}")));
    arguments
}

/// Repeats the command until the keys have moved, at first with faults.
async fn complete(source: &mut Side, destination: &mut Side, dice: &mut Dice) {
    for attempt in 0..FAULTS + 4 {
        let mut command = Command::new(DIPPERCTL);
        command.args(arguments(source, destination, "--yes"));
        let mut child = KillOnDrop(command.stdout(Stdio::null()).stderr(Stdio::piped()).spawn().unwrap());
        let lines = BufReader::new(child.stderr.take().unwrap()).lines();
        let (reach, mut reached) = watch::channel(String::new());
        let messages = tokio::task::spawn_blocking(move || {
            for line in lines {
                reach.send_modify(|messages| *messages += &(line.unwrap() + "\n"));
            }
            reach.borrow().clone()
        });
        let victims = if attempt < FAULTS { 1 + dice.below(7) } else { 0 };
        let phase = ["keys copied", "closing", "closing"][dice.below(3) as usize];
        drop(
            timeout(LIMIT, reached.wait_for(|messages| messages.contains(phase)))
                .await
                .unwrap(),
        );
        sleep(Duration::from_millis(dice.below(PHASE_MS))).await;
        if victims & 1 > 0 {
            child.kill().unwrap();
        }
        if victims & 2 > 0 {
            destination.crash(dice).await;
        }
        if victims & 4 > 0 {
            source.crash(dice).await;
        }
        let messages = timeout(LIMIT, messages).await.unwrap().unwrap();
        println!("faults {victims:03b} after {phase:?}: {:?}", messages.lines().last());
        // A destination stays open, so the source must be closed from then on.
        let is_moved = destination.serves().await;
        assert!(!is_moved || !source.serves().await, "both clusters serve the keys");
        if child.wait().unwrap().success() || messages.contains("these keys moved to") {
            assert!(is_moved, "{messages}");
            return;
        }
    }
    panic!("the move did not finish");
}

fn is_refusal(error: &Error) -> bool {
    matches!(
        error,
        Error::Server {
            code: Code::FailedPrecondition,
            ..
        }
    )
}

/// The state that one writer's requests must have produced.
#[derive(Default)]
struct Written {
    /// The records, without their last revisions.
    keys: BTreeMap<String, KeyValue>,
    leases: BTreeSet<i64>,
    /// The values of all puts, in order.
    values: Vec<Vec<u8>>,
    failures: usize,
}

/// Changes keys in `groups` until `stop` is set. It writes to the one of `clients` that does not refuse them, and repeats
/// a request until it has taken effect once.
async fn write(clients: Vec<Client>, groups: &[&str], lease: i64, mut dice: Dice, stop: Arc<AtomicBool>) -> Written {
    let mut written = Written::default();
    let request = LeaseGrantRequest {
        id: lease,
        ttl: LEASE_TTL + lease,
    };
    clients[0].lease_grant_with(request).await.unwrap();
    written.leases.insert(lease);
    let mut serving = 0;
    for number in (0..100_000).take_while(|_| !stop.load(Relaxed)) {
        // The first key is never deleted, so that the lease moves with it.
        let key = match number {
            0 => format!("{}first", groups[0]),
            _ => format!("{}{}", groups[number % groups.len()], dice.below(40)),
        };
        let is_delete = number > 0 && dice.below(5) == 0;
        let value = number.to_string().repeat([1, 1, 1, 4_000][dice.below(4) as usize]);
        let lease = if number == 0 || dice.below(3) == 0 { lease } else { 0 };
        let version = written.keys.get(&key).map_or(0, |pair| pair.version);
        let deadline = Instant::now() + LIMIT;
        let stored = loop {
            assert!(Instant::now() < deadline, "no cluster has taken the write of {key}");
            let client = &clients[serving];
            let first = format!("{}first", groups[0]);
            // A cluster that has never had the keys would accept them, so the compare needs the first key.
            let is_here = Compare::version(first.clone()).greater(i64::from(number > 0) - 1);
            let is_unchanged = Compare::version(key.clone()).equal(version);
            let txn = client.txn().when(is_here).when(is_unchanged);
            let put = client.put(key.clone(), value.clone()).lease(lease).into_request();
            let txn = if is_delete {
                txn.then_delete(key.clone())
            } else {
                txn.then(Request::RequestPut(put))
            };
            let read = async {
                txn.await?;
                Ok::<_, Error>((client.get(first).await?.count, client.get(key.clone()).await?.kvs.pop()))
            };
            let next_version = (!is_delete).then_some(version + 1);
            match read.await {
                Ok((1, pair)) if pair.as_ref().map(|pair| pair.version) == next_version => break pair,
                Ok(_) => {}
                Err(_) => written.failures += 1,
            }
            serving = (serving + 1) % clients.len();
            sleep(Duration::from_millis(10)).await;
        };
        if is_delete {
            written.keys.remove(&key);
        } else {
            let create_revision = written.keys.get(&key).or(stored.as_ref()).unwrap().create_revision;
            let expected = KeyValue {
                key: key.clone().into(),
                value: value.clone().into(),
                version: version + 1,
                create_revision,
                mod_revision: 0,
                lease,
            };
            assert_eq!(
                stored
                    .map(|pair| KeyValue {
                        mod_revision: 0,
                        ..pair
                    })
                    .as_ref(),
                Some(&expected)
            );
            written.keys.insert(key, expected);
            written.values.push(value.into_bytes());
        }
        sleep(Duration::from_millis(dice.below(30))).await;
    }
    written
}

/// Returns the values of all puts in `b/` before that of `b/end`. It never lists.
async fn watch_own(client: Client) -> Vec<Vec<u8>> {
    let mut watcher = client.watch("b/").prefix().start_revision(1).await.unwrap();
    let mut values = Vec::new();
    loop {
        let events = watcher.next().await.unwrap().unwrap().events;
        // A delete has no version.
        for pair in events
            .into_iter()
            .filter_map(|event| event.kv.filter(|pair| pair.version > 0))
        {
            if pair.key == "b/end" {
                return values;
            }
            values.push(pair.value.to_vec());
        }
    }
}
