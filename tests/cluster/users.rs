//! Authentication on a real cluster: passwords never reach disk or logs, password guessing does not block other
//! clients, and logins work on a busy machine. The `tokens` module compares token handling with etcd.

mod root_password;
mod tokens;

use std::{
    convert::Infallible,
    fs,
    future::ready,
    path::Path,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
    thread,
    time::{Duration, Instant},
};

use dipper_client::{Client, KeepAliveState, ServerError, prefix_end};
use testkit::{
    Cluster, Kind, request,
    rpc::{block_on, runtime},
};

const CANARY: &str = "canary-that-nobody-may-see";

async fn with_users(urls: &[String]) -> Client {
    let open = Client::builder().endpoints(urls).connect().await.unwrap();
    open.user_add("root", CANARY).await.unwrap();
    open.user_add("ann", CANARY).await.unwrap();
    open.role_add("root").await.unwrap();
    open.role_add("shop").await.unwrap();
    let permission = request::read_write("order/", prefix_end(b"order/"));
    open.role_grant_permission("shop", permission).await.unwrap();
    open.user_grant_role("root", "root").await.unwrap();
    open.user_grant_role("ann", "shop").await.unwrap();
    open.auth_enable().await.unwrap();
    Client::builder()
        .endpoints(urls)
        .user("ann", CANARY)
        .connect()
        .await
        .unwrap()
}

fn files_with(text: &str, below: &Path, found: &mut Vec<String>) {
    for entry in fs::read_dir(below).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            files_with(text, &path, found);
        } else if let Ok(content) = fs::read(&path)
            && content.windows(text.len()).any(|window| window == text.as_bytes())
        {
            found.push(path.display().to_string());
        }
    }
}

#[test]
fn plaintext_passwords_never_reach_disk_or_logs() {
    let mut cluster = Cluster::start(Kind::Dipper, 1, &["--log-level=debug"]);
    let urls = cluster.client_urls();
    block_on(async {
        let ann = with_users(&urls).await;
        ann.put("order/1", "the value is here").await.unwrap();
        ann.put("other", "v").await.unwrap_err();
        let wrong = Client::builder().endpoints(&urls).user("ann", format!("{CANARY}!"));
        wrong.lazy().unwrap().get("order/1").await.unwrap_err();
        let root = Client::builder().endpoints(&urls).user("root", CANARY).lazy().unwrap();
        root.user_change_password("ann", CANARY).await.unwrap();
    });
    assert!(cluster.stop(0, Duration::from_secs(10)).success());
    let mut found = Vec::new();
    files_with("the value is here", cluster.directory(), &mut found);
    assert!(!found.is_empty(), "the search does not even find a stored value");
    found.clear();
    files_with(CANARY, cluster.directory(), &mut found);
    assert!(found.is_empty(), "{found:?}");
}

#[test]
fn new_password_ends_the_streams_of_the_old_one_and_a_client_that_has_it_resumes() {
    let cluster = Cluster::start(Kind::Dipper, 1, &["--bcrypt-cost=4"]);
    let urls = cluster.client_urls();
    let password = Arc::new(Mutex::new(CANARY.to_owned()));
    let source = Arc::clone(&password);
    let provider = move || ready(Ok::<_, Infallible>(("ann".to_owned(), source.lock().unwrap().clone())));
    let check = async {
        let thief = with_users(&urls).await;
        let root = Client::builder().endpoints(&urls).user("root", CANARY).lazy().unwrap();
        let ann = Client::builder().endpoints(&urls).credentials(provider).lazy().unwrap();
        let mut stolen = thief.watch("order/1").await.unwrap();
        let mut watch = ann.watch("order/1").await.unwrap();
        let mut leases = Vec::new();
        for client in [&thief, &ann] {
            let mut renewals = client.lease_keep_alive(client.lease_grant(4).await.unwrap().id);
            assert!(matches!(renewals.changed().await, Some(KeepAliveState::Alive(_))));
            leases.push(renewals);
        }

        "new".clone_into(&mut password.lock().unwrap());
        root.user_change_password("ann", "new").await.unwrap();
        for value in 0..20 {
            root.put("order/1", value.to_string()).await.unwrap();
        }
        let error = stolen.next().await.unwrap().unwrap_err();
        assert_eq!(error.row(), Some(&ServerError::AuthFailed));
        let mut versions = Vec::new();
        while versions.len() < 20 {
            let events = watch.next().await.unwrap().unwrap().events;
            versions.extend(events.into_iter().map(|event| event.kv.unwrap().version));
        }
        assert_eq!(versions, (1..=20).collect::<Vec<_>>());
        while matches!(leases[0].changed().await, Some(KeepAliveState::Alive(_))) {}
        for _ in 0..2 {
            assert!(matches!(leases[1].changed().await, Some(KeepAliveState::Alive(_))));
        }
    };
    block_on(async { tokio::time::timeout(Duration::from_mins(1), check).await }).unwrap();
}

/// CPU load from two spinning threads per core. The threads stop when this value is dropped.
struct BusyCores(Arc<AtomicBool>);

impl BusyCores {
    fn start() -> Self {
        let stop = Arc::<AtomicBool>::default();
        for _ in 0..2 * thread::available_parallelism().unwrap().get() {
            let stop = Arc::clone(&stop);
            thread::spawn(move || {
                while !stop.load(Ordering::Relaxed) {
                    std::hint::spin_loop();
                }
            });
        }
        Self(stop)
    }
}

impl Drop for BusyCores {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// Adds `count` users and returns their names. They have never logged in, so no member has cached their passwords.
fn newcomers(urls: &[String], count: usize) -> Vec<String> {
    let names: Vec<_> = (0..count).map(|number| format!("newcomer {number}")).collect();
    block_on(async {
        let root = Client::builder().endpoints(urls).user("root", CANARY).lazy().unwrap();
        for name in &names {
            root.user_add(name, CANARY).await.unwrap();
        }
    });
    names
}

/// Returns the latency of a login and the first request.
fn login(url: &str, name: &str) -> Duration {
    let began = Instant::now();
    block_on(async {
        let client = Client::builder().endpoints([url]).user(name, CANARY).lazy().unwrap();
        client.member_list().await.unwrap();
    });
    began.elapsed()
}

#[test]
#[ignore = "make test-faults, alone: saturates the machine and asserts latency"]
fn login_takes_under_2_s_while_every_cpu_core_is_busy() {
    const LOGINS: usize = 10;
    let cluster = Cluster::start(Kind::Dipper, 1, &[]);
    let urls = cluster.client_urls();
    block_on(with_users(&urls));
    let names = newcomers(&urls, LOGINS);
    let _busy = BusyCores::start();
    let longest = names.iter().map(|name| login(&urls[0], name)).max().unwrap();
    println!("{LOGINS} logins, the longest took {longest:?}");
    assert!(longest < Duration::from_secs(2), "a login took {longest:?}");
}

#[test]
#[ignore = "make test-faults, alone: saturates the machine and asserts latency"]
fn password_guessing_does_not_block_other_clients() {
    const GUESSERS: usize = 300;
    let cluster = Cluster::start(Kind::Dipper, 3, &[]);
    let urls = cluster.client_urls();
    let ann = block_on(with_users(&urls));
    let names = newcomers(&urls, 3);
    let term = || block_on(async { ann.status().await.unwrap().raft_term });
    let before = term();
    let (stop, guesses) = (Arc::<AtomicBool>::default(), Arc::<AtomicUsize>::default());
    let guessers: Vec<_> = (0..GUESSERS)
        .map(|number| {
            let (stop, guesses) = (Arc::clone(&stop), Arc::clone(&guesses));
            let url = urls[number % urls.len()].clone();
            runtime().spawn(async move {
                while !stop.load(Ordering::Relaxed) {
                    let guess = Client::builder()
                        .endpoints([&url])
                        .user("root", "guess")
                        .lazy()
                        .unwrap();
                    let refused = guess.get("x").await.unwrap_err();
                    // Count only guesses whose password was checked. Other guesses are throttled or time out.
                    if refused.row() == Some(&ServerError::AuthFailed) {
                        guesses.fetch_add(1, Ordering::Relaxed);
                    }
                }
            })
        })
        .collect();
    let (began, mut longest) = (Instant::now(), Duration::ZERO);
    let mut puts = 0;
    while began.elapsed() < Duration::from_secs(5) {
        let sent = Instant::now();
        block_on(async { ann.put("order/1", "v").await }).unwrap();
        longest = longest.max(sent.elapsed());
        puts += 1;
    }
    let logins: Vec<_> = names.iter().zip(&urls).map(|(name, url)| login(url, name)).collect();
    stop.store(true, Ordering::Relaxed);
    for guesser in guessers {
        block_on(guesser).unwrap();
    }
    let guesses = guesses.load(Ordering::Relaxed);
    println!("{guesses} guesses beside {puts} puts, the longest of {longest:?}; logins took {logins:?}");
    assert!(guesses > 3, "too few guesses were checked");
    assert!(longest < Duration::from_secs(1), "a put took {longest:?}");
    assert_eq!(term(), before, "there was an election");
}

#[test]
fn granted_permission_takes_effect_immediately_on_every_member() {
    const ROUNDS: usize = 60;
    let cluster = Cluster::start(Kind::Dipper, 3, &[]);
    let urls = cluster.client_urls();
    block_on(async {
        with_users(&urls).await;
        let of = |name: &str, member: usize| {
            let client = Client::builder().endpoints([&urls[member]]).user(name, CANARY);
            client.lazy().unwrap()
        };
        let (roots, anns) = (
            [0, 1, 2].map(|member| of("root", member)),
            [0, 1, 2].map(|member| of("ann", member)),
        );
        for round in 0..ROUNDS {
            let key = format!("new/{round}");
            let permission = request::read_write(&key, "");
            roots[round % 3]
                .role_grant_permission("shop", permission)
                .await
                .unwrap();
            // Once the grant has returned, the permission must work immediately on any member.
            let at = (round + 1 + round / 3 % 2) % 3;
            anns[at]
                .put(key, "v")
                .await
                .unwrap_or_else(|error| panic!("round {round}: {error}"));
        }
        anns[0].put("other", "v").await.unwrap_err();
    });
}
