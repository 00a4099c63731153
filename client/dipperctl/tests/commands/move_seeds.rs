//! Seeded moves of all keys or of prefixes, under writes, with kills of either cluster and of the command.
//!
//! An operator follows the command's advice until the move is done. The clusters must never both accept a write to the
//! moved keys, watches must get every acknowledged write once, and both whole states must be what the source had. A
//! seed fixes the choices, but not the timing.

use std::{
    collections::{BTreeMap, BTreeSet},
    io::{BufRead as _, BufReader},
    process::{Command, Stdio},
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicI64, Ordering::Relaxed},
    },
    time::Duration,
};

use dipper_client::{
    Client, Code, Error,
    follow::{MoveStatusRequest, MoveStep, Step},
    mvccpb::{Event, KeyValue},
};
use proptest::{
    prelude::Rng as _,
    test_runner::{RngAlgorithm, TestRng},
};
use testkit::{
    Cluster,
    copies::{State, add_lease_and_user},
    process::{KillOnDrop, all_text},
    proxy::Proxy,
};
use tokio::{
    sync::watch,
    task::JoinHandle,
    time::{sleep, timeout},
};

use super::{
    follow::fill,
    members::{DIPPERCTL, reopen_moved, wait_for_async},
    move_prefix::copy_of,
};

/// The groups of keys. Each has a writer and a watcher. `b/` lies between the two that can move.
const GROUPS: [&str; 3] = ["a/", "b/", "c/"];
/// Number of attempts that get a fault. Later ones run undisturbed.
const FAULTS: usize = 4;
/// One-way delay between the command and the clusters, which stretches the switchover to about this many milliseconds.
const DELAY: Duration = Duration::from_millis(10);
const SWITCHOVER_MS: u64 = 350;
/// The same for the steps of a fill.
const FILL_MS: u64 = 200;

#[test]
#[ignore = "make test-faults: runs seeds that the commit selects"]
fn interrupted_moves_lose_no_write_and_copy_the_whole_state() {
    // Three consecutive seeds cover all keys, one prefix and two.
    for seed in seeds("DIPPER_MOVE_SEEDS", 3) {
        tokio::runtime::Runtime::new()
            .unwrap()
            .block_on(Box::pin(run_seed(seed)));
    }
}

/// Returns `count` seeds from `DIPPER_FIRST_SEED` on, or as many as `variable` says. Prints each when it is taken.
pub fn seeds(variable: &str, count: u64) -> impl Iterator<Item = u64> {
    let number = |name, default| std::env::var(name).map_or(default, |text| text.parse::<u64>().unwrap());
    let first = number("DIPPER_FIRST_SEED", 0);
    let seeds = first..first + number(variable, count);
    seeds.inspect(move |seed| println!("seed {seed}; repeat with DIPPER_FIRST_SEED={seed} {variable}=1"))
}

pub struct Dice(TestRng);

impl Dice {
    pub fn new(seed: u64) -> Self {
        let bytes = [seed.to_be_bytes(); 4].concat();
        Self(TestRng::from_seed(RngAlgorithm::ChaCha, &bytes))
    }

    pub fn below(&mut self, end: u64) -> u64 {
        self.0.next_u64() % end
    }
}

/// Kills `victims`, starts them again after `downtime`, and waits until each accepts connections. A quorum does not imply
/// that, and the members of a closed cluster are never ready.
pub async fn crash_members(cluster: &mut Cluster, victims: &[usize], downtime: Duration) {
    for &member in victims {
        cluster.kill(member);
    }
    sleep(downtime).await;
    for &member in victims {
        cluster.restart(member);
    }
    let responds = |member: &usize| cluster.http(*member, "/version").is_ok();
    wait_for_async("the restarted members", async || victims.iter().all(responds)).await;
}

/// A cluster, which the command reaches through proxies.
struct Side {
    cluster: Cluster,
    client: Client,
    proxies: Vec<Proxy>,
}

impl Side {
    fn start(mut cluster: Cluster) -> Self {
        cluster.start_all();
        cluster.await_version();
        let client = Client::builder().endpoints(cluster.client_urls()).lazy().unwrap();
        let proxies = cluster
            .addresses()
            .into_iter()
            .map(|address| Proxy::start(&address, DELAY));
        Self {
            client: client.with_deadline(Duration::from_mins(1)),
            proxies: proxies.collect(),
            cluster,
        }
    }

    fn endpoints(&self) -> String {
        self.proxies.iter().map(Proxy::url).collect::<Vec<_>>().join(",")
    }

    /// Kills one member or all, and starts them again.
    async fn crash(&mut self, dice: &mut Dice) {
        let all = self.cluster.len();
        let victims: Vec<usize> = [0..all, 0..1, all - 1..all][dice.below(3) as usize].clone().collect();
        crash_members(&mut self.cluster, &victims, Duration::from_millis(dice.below(1_500))).await;
        wait_for_async("a quorum", async || self.client.alarms().await.is_ok()).await;
    }

    /// Returns whether the cluster accepts a write to the moved keys. It changes nothing.
    async fn is_open(&self) -> bool {
        for _ in 0..10 {
            match self.client.delete("a/absent").await {
                Ok(_) => return true,
                Err(error) if is_refusal(&error) => return false,
                Err(error) => assert!(error.is_unknown_outcome(), "{error}"),
            }
        }
        panic!("the cluster gave no result");
    }

    async fn revision(&self) -> i64 {
        self.client.alarms().await.unwrap().header.unwrap().revision
    }

    fn state(&self) -> State {
        State::of(self.cluster.client_url(0))
    }
}

fn is_refusal(error: &Error) -> bool {
    matches!(
        error,
        Error::Server {
            code: Code::FailedPrecondition | Code::DataLoss,
            ..
        }
    )
}

/// The writes of one writer.
#[derive(Default)]
struct Written {
    /// The revision of each acknowledged put, by its value.
    puts: BTreeMap<String, i64>,
    failures: Vec<Error>,
}

/// Changes the keys and leases of `group` until `stop` is set. Some puts also write `partner`.
async fn write(client: Client, (group, partner): (&str, &str), mut dice: Dice, stop: Arc<AtomicBool>) -> Written {
    let (mut written, mut lease) = (Written::default(), 0);
    for number in (0..100_000).take_while(|_| !stop.load(Relaxed)) {
        let (key, value) = (format!("{group}{}", dice.below(40)), format!("{group}{number}"));
        let result = match dice.below(12) {
            0 => client.delete(key).prefix().await.map(drop),
            1 => client
                .lease_grant(3_000 + number)
                .await
                .map(|granted| lease = granted.id),
            2 if lease != 0 => client.lease_revoke(std::mem::take(&mut lease)).await.map(drop),
            3 => {
                let both = client.txn().then_put(format!("{partner}shared"), value.clone());
                both.then_put(key, vec![7; 10_000]).await.map(|txn| {
                    written.puts.insert(value, txn.header.unwrap().revision);
                })
            }
            _ => client.put(key, value.clone()).lease(lease).await.map(|put| {
                written.puts.insert(value, put.header.unwrap().revision);
            }),
        };
        written.failures.extend(result.err());
        sleep(Duration::from_millis(dice.below(40))).await;
    }
    written
}

/// Watches `group` on the cluster in `current` until it is `None`. It resumes after its last event, and never lists.
async fn watch_group(
    group: &'static str,
    mut current: watch::Receiver<Option<Client>>,
    next: Arc<AtomicI64>,
) -> Vec<Event> {
    let mut events = Vec::new();
    loop {
        let Some(client) = current.borrow_and_update().clone() else {
            return events;
        };
        let receive = async {
            let mut watcher = client.watch(group).prefix().start_revision(next.load(Relaxed)).await?;
            while let Some(batch) = watcher.next().await {
                events.extend(batch?.events);
                let last = events.last().and_then(|event| event.kv.as_ref());
                next.fetch_max(last.map_or(0, |kv| kv.mod_revision + 1), Relaxed);
            }
            Ok(())
        };
        tokio::select! {
            ended = receive => assert!(!matches!(ended, Err(Error::Compacted { .. })), "{group} must list again"),
            _ = current.changed() => continue,
        }
        sleep(Duration::from_millis(20)).await;
    }
}

struct Watch {
    current: watch::Sender<Option<Client>>,
    next: Arc<AtomicI64>,
    task: JoinHandle<Vec<Event>>,
}

impl Watch {
    fn start(group: &'static str, client: &Client) -> Self {
        let (current, next) = (watch::Sender::new(Some(client.clone())), Arc::new(AtomicI64::new(1)));
        let task = tokio::spawn(watch_group(group, current.subscribe(), Arc::clone(&next)));
        Self { current, next, task }
    }

    /// Writes to `group`, and waits until the watch has received that.
    async fn catch_up(&self, group: &str, client: &Client) {
        let revision = client
            .put(format!("{group}mark"), "")
            .await
            .unwrap()
            .header
            .unwrap()
            .revision;
        let has_caught_up = async || self.next.load(Relaxed) > revision || self.task.is_finished();
        wait_for_async("the watch to catch up", has_caught_up).await;
    }
}

struct Move {
    source: Side,
    destination: Side,
    prefixes: Vec<String>,
    has_source_crashed: bool,
}

impl Move {
    fn arguments(&self, option: Option<&str>) -> Vec<String> {
        let mut arguments = vec!["move".to_owned(), self.destination.endpoints()];
        arguments.push(format!("--endpoints={}", self.source.endpoints()));
        arguments.extend(self.prefixes.iter().cloned());
        arguments.extend(option.map(str::to_owned));
        arguments
    }

    /// Runs the command without a fault. Returns whether it succeeded, and its messages.
    fn run(&self, option: Option<&str>) -> (bool, String) {
        let mut command = Command::new("timeout");
        let output = command
            .args(["240", DIPPERCTL])
            .args(self.arguments(option))
            .output()
            .unwrap();
        (output.status.success(), all_text(&output))
    }

    /// Runs the command with a fault. Returns whether it succeeded, and its messages.
    async fn attempt(&mut self, option: Option<&str>, dice: &mut Dice) -> (bool, String) {
        let mut command = Command::new(DIPPERCTL);
        command.args(self.arguments(option)).stdout(Stdio::null());
        let mut child = KillOnDrop(command.stderr(Stdio::piped()).spawn().unwrap());
        let lines = BufReader::new(child.stderr.take().unwrap()).lines();
        let (is_closing, mut closes) = watch::channel(false);
        let messages = tokio::task::spawn_blocking(move || {
            let lines = lines.map(Result::unwrap);
            let lines = lines.inspect(|line| {
                if line.starts_with("closing") {
                    is_closing.send_replace(true);
                }
            });
            lines.collect::<Vec<_>>().join("\n")
        });
        if option.is_none() && dice.below(5) > 0 {
            drop(timeout(Duration::from_mins(4), closes.changed()).await.unwrap());
        }
        sleep(Duration::from_millis(dice.below(SWITCHOVER_MS))).await;
        let victims = 1 + dice.below(7);
        if victims & 1 > 0 {
            child.kill().unwrap();
        }
        if victims & 2 > 0 {
            self.destination.crash(dice).await;
        }
        if victims & 4 > 0 {
            self.has_source_crashed = true;
            self.source.crash(dice).await;
        }
        let messages = timeout(Duration::from_mins(4), messages).await.unwrap().unwrap();
        println!(
            "{option:?} with the faults {victims:03b}: {:?}",
            messages.lines().last()
        );
        (child.wait().unwrap().success(), messages)
    }

    /// Fills the destination. The first attempt gets a fault.
    async fn fill(&mut self, dice: &mut Dice) {
        let mut arguments = self.arguments(None);
        "follow".clone_into(&mut arguments[0]);
        let mut child = KillOnDrop(
            Command::new(DIPPERCTL)
                .args(&arguments)
                .stderr(Stdio::piped())
                .spawn()
                .unwrap(),
        );
        let mut lines = BufReader::new(child.stderr.take().unwrap()).lines();
        assert!(lines.any(|line| line.unwrap().starts_with("Loading")));
        sleep(Duration::from_millis(dice.below(FILL_MS))).await;
        drop(child);
        if dice.below(2) == 0 {
            self.destination.crash(dice).await;
        }
        fill(&arguments[1..].iter().map(String::as_str).collect::<Vec<_>>());
    }

    /// Runs the command and follows its advice until it succeeds.
    async fn complete(&mut self, dice: &mut Dice) {
        let mut option = None;
        for attempt in 0..FAULTS + 8 {
            let (is_done, messages) = if attempt < FAULTS {
                self.attempt(option, dice).await
            } else {
                self.run(option)
            };
            // A destination stays open, so the source must be closed from then on.
            let is_moved = self.destination.is_open().await;
            assert!(!is_moved || !self.source.is_open().await, "both clusters accept writes");
            if is_done && option != Some("--abandon") {
                assert!(is_moved, "{messages}");
                return;
            }
            option = if messages.contains("neither accepts writes") && self.prefixes.is_empty() {
                Some("--abandon")
            } else if messages.contains("no move to resume") {
                None
            } else if messages.contains("--abandon") && dice.below(2) == 0 && option.is_none() {
                Some("--abandon")
            } else {
                (messages.contains("--resume") || messages.contains("the move finished")).then_some("--resume")
            };
        }
        panic!("the move did not finish");
    }
}

/// Returns the state that `source` has without the moved keys or without the others, as ordinary requests produce it.
async fn expected_state(source: &Side, prefixes: &[&str], keeps_moved: bool) -> State {
    let copy = copy_of(&source.cluster.endpoints(), &["--bump-revision=0"]);
    let status = copy.client.move_status(&MoveStatusRequest::default()).await.unwrap();
    let step = status.moves.unwrap().moves.pop().map(Step::ForceAbandon);
    copy.client.move_step(&MoveStep { step }).await.unwrap();
    let mut moved_leases = BTreeSet::new();
    for kv in copy.client.get("").from_key().await.unwrap().kvs {
        let is_moved = prefixes.iter().any(|prefix| kv.key.starts_with(prefix.as_bytes()));
        moved_leases.extend(is_moved.then_some(kv.lease));
        if is_moved != keeps_moved {
            copy.client.delete(kv.key).await.unwrap();
        }
    }
    for lease in copy.client.lease_list().await.unwrap().leases {
        if moved_leases.contains(&lease.id) != keeps_moved {
            copy.client.lease_revoke(lease.id).await.unwrap();
        }
    }
    State::of(&copy.url)
}

async fn run_seed(seed: u64) {
    let mut dice = Dice::new(seed);
    let prefixes: &[&str] = [&[][..], &["a/"], &["a/", "c/"]][seed as usize % 3];
    let is_moved = |group: &str| prefixes.is_empty() || prefixes.contains(&group);
    let mut cluster = || Cluster::prepare_dipper([1, 3][dice.below(2) as usize], &[]);
    let (source, destination) = (Side::start(cluster()), cluster());
    add_lease_and_user(source.cluster.client_url(0), "app");

    let stop = Arc::new(AtomicBool::new(false));
    let writers = GROUPS.map(|group| {
        let partner = if group == "a/" && is_moved("c/") { "c/" } else { group };
        let (client, dice) = (source.client.clone(), Dice::new(dice.below(u64::MAX)));
        tokio::spawn(write(client, (group, partner), dice, Arc::clone(&stop)))
    });
    let watches = GROUPS.map(|group| Watch::start(group, &source.client));
    sleep(Duration::from_millis(500)).await;
    let flags: Vec<_> = prefixes.iter().map(|prefix| format!("--prefix={prefix}")).collect();
    let mut moving = Move {
        destination: Side::start(destination),
        prefixes: flags.clone(),
        has_source_crashed: false,
        source,
    };
    moving.fill(&mut dice).await;
    for (group, watch) in GROUPS.iter().zip(&watches) {
        watch.catch_up(group, &moving.source.client).await;
    }
    moving.complete(&mut dice).await;
    stop.store(true, Relaxed);
    let mut acknowledged = BTreeMap::new();
    for (group, writer) in GROUPS.iter().zip(writers) {
        let written = writer.await.unwrap();
        if !is_moved(group) && !moving.has_source_crashed {
            assert!(written.failures.is_empty(), "{group} paused: {:?}", written.failures);
        }
        acknowledged.extend(written.puts);
    }
    compare_states(&moving, prefixes).await;

    let mut seen = BTreeMap::new();
    for (group, watch) in GROUPS.iter().zip(watches) {
        let owner = if is_moved(group) {
            &moving.destination
        } else {
            &moving.source
        };
        watch.current.send_replace(Some(owner.client.clone()));
        watch.catch_up(group, &owner.client).await;
        watch.current.send_replace(None);
        let (mut keys, mut changes) = (BTreeMap::new(), BTreeSet::new());
        for kv in watch.task.await.unwrap().into_iter().filter_map(|event| event.kv) {
            assert!(changes.insert((kv.mod_revision, kv.key.clone())), "{kv:?} was repeated");
            seen.insert(kv.value.clone(), kv.mod_revision);
            // A delete has no version.
            let before = keys.remove(&kv.key);
            let version = before.map_or(0, |before: KeyValue| before.version);
            assert!(
                kv.version == version + 1 || (kv.version == 0 && version > 0),
                "a gap before {kv:?}"
            );
            keys.extend((kv.version > 0).then(|| (kv.key.clone(), kv)));
        }
        let stored = owner.client.get(*group).prefix().await.unwrap().kvs;
        assert!(
            keys.values().eq(&stored),
            "the events of {group} do not add up to its keys"
        );
    }
    for (value, revision) in acknowledged {
        assert_eq!(
            seen.get(value.as_bytes()),
            Some(&revision),
            "the put of {value} is lost"
        );
    }
}

/// Compares both clusters with what the source had, and removes the old copy in between.
async fn compare_states(moving: &Move, prefixes: &[&str]) {
    let Move {
        source, destination, ..
    } = moving;
    if prefixes.is_empty() {
        reopen_moved(source.client.endpoints().next().unwrap(), None);
        return destination.state().assert_copies(&source.state());
    }
    let (mut moved, mut kept) = (
        expected_state(source, prefixes, true).await,
        expected_state(source, prefixes, false).await,
    );
    let (is_removed, messages) = moving.run(Some("--remove-copy"));
    assert!(is_removed, "{messages}");
    let status = source.client.move_status(&MoveStatusRequest::default()).await.unwrap();
    moved.revision = status.moves.unwrap().moves[0].revision;
    kept.revision = source.revision().await;
    destination.state().assert_copies(&moved);
    source.state().assert_copies(&kept);
}
