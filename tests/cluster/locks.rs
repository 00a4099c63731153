//! Tests of the Lock and Election services on three members. The client library's `queue()` takes part too, because it
//! implements the same protocol on the same keys. The basic scenarios also run against etcd 3.7.

use std::{fs, future::Future, time::Duration};

use dipper_client::{Client, ConnectOptions, Writes};
use proto::{
    etcdserverpb::kv_client::KvClient,
    v3electionpb::{CampaignRequest, LeaderRequest, ProclaimRequest, ResignRequest, election_client::ElectionClient},
    v3lockpb::{LockRequest, LockResponse, UnlockRequest, lock_client::LockClient},
};
use testkit::{Cluster, Kind, request, rpc::block_on};
use tokio::{
    task::JoinHandle,
    time::{sleep, timeout},
};
use tonic::{Code, Request, Status, transport::Channel};

const WITHIN: Duration = Duration::from_secs(20);
/// Lease TTL in seconds. It is long enough that no lease expires during a test, even on a loaded machine.
const TTL_S: i64 = 300;

/// Runs `steps` with the client URLs of a new three-member cluster.
fn on_cluster(kind: Kind, steps: impl AsyncFnOnce(Vec<String>)) {
    let cluster = Cluster::start(kind, 3, &[]);
    let urls = cluster.client_urls();
    block_on(steps(urls));
}

async fn channel(url: &str) -> Channel {
    Channel::from_shared(url.to_owned()).unwrap().connect().await.unwrap()
}

async fn soon<T>(what: impl Future<Output = T>) -> T {
    timeout(WITHIN, what).await.expect("timed out")
}

/// Waits until `key` exists (if `is_there` is true) or no longer exists (if it is false).
async fn until(client: &Client, key: &str, is_there: bool) {
    soon(async {
        while client.get(key.to_owned()).await.unwrap().kvs.is_empty() == is_there {
            sleep(Duration::from_millis(10)).await;
        }
    })
    .await;
}

async fn lease(client: &Client) -> i64 {
    client.lease_grant(TTL_S).await.unwrap().id
}

fn spawn_lock(mut lock: LockClient<Channel>, lease: i64) -> JoinHandle<Result<LockResponse, Status>> {
    let request = LockRequest {
        name: "l".into(),
        lease,
    };
    tokio::spawn(async move { lock.lock(request).await.map(tonic::Response::into_inner) })
}

fn refusal<T>(result: Result<T, Status>) -> (Code, String) {
    let status = result.err().expect("a refusal");
    (status.code(), status.message().to_owned())
}

#[test]
fn lock_is_granted_in_request_order_across_members() {
    on_cluster(Kind::Dipper, take_turns);
}

#[test]
#[ignore = "make test-full: runs only etcd, to check the test itself"]
fn etcd_grants_lock_in_the_same_order_as_dipper() {
    on_cluster(Kind::etcd_37(), take_turns);
}

async fn take_turns(urls: Vec<String>) {
    let client = Client::builder().endpoints(&urls).connect().await.unwrap();
    let mut locks = Vec::new();
    for url in &urls {
        locks.push(LockClient::new(channel(url).await));
    }
    let [a, b, c, d] = [
        lease(&client).await,
        lease(&client).await,
        lease(&client).await,
        lease(&client).await,
    ];
    let first = soon(spawn_lock(locks[0].clone(), a)).await.unwrap().unwrap();
    assert_eq!(first.key, format!("l/{a:x}"));
    let again = soon(spawn_lock(locks[1].clone(), a)).await.unwrap().unwrap();
    assert_eq!(again.key, first.key, "the lock is reentrant for the same lease");
    let second = spawn_lock(locks[1].clone(), b);
    until(&client, &format!("l/{b:x}"), true).await;
    let mut third = client.queue("l", "", TTL_S).await.unwrap();
    let third = tokio::spawn(async move { third.wait().await.map(|()| third) });

    // Two waiters give up: one disconnects and one times out. Neither may block later waiters.
    //
    // etcd leaks a waiter's key if the client disconnects before its member has applied the put. So wait until the key
    // is visible on that member before disconnecting.
    let their_member = Client::builder().endpoints([&urls[2]]).connect().await.unwrap();
    let leaver = spawn_lock(locks[2].clone(), c);
    until(&their_member, &format!("l/{c:x}"), true).await;
    leaver.abort();
    until(&client, &format!("l/{c:x}"), false).await;
    let mut brief = Request::new(LockRequest {
        name: "l".into(),
        lease: d,
    });
    brief.set_timeout(Duration::from_secs(2));
    let mut lock = locks[2].clone();
    let brief = tokio::spawn(async move { lock.lock(brief).await });
    until(&client, &format!("l/{d:x}"), true).await;
    assert!(soon(brief).await.unwrap().is_err());
    until(&client, &format!("l/{d:x}"), false).await;
    // A waiter whose lease is revoked gets an error only once it reaches the front of the queue.
    let late = spawn_lock(locks[0].clone(), c);
    until(&client, &format!("l/{c:x}"), true).await;
    client.lease_revoke(c).await.unwrap();
    assert!(
        !second.is_finished() && !third.is_finished() && !late.is_finished(),
        "a waiter returned while the lock was held"
    );

    locks[2].unlock(UnlockRequest { key: first.key }).await.unwrap();
    let second = soon(second).await.unwrap().unwrap();
    assert_eq!(second.key, format!("l/{b:x}"));
    assert!(!third.is_finished(), "a waiter returned while the lock was held");
    client.lease_revoke(b).await.unwrap();
    let third = soon(third).await.unwrap().unwrap();
    let revisions = [&first.header, &second.header].map(|header| header.as_ref().unwrap().revision);
    assert!(
        revisions[0] < revisions[1] && revisions[1] < third.revision(),
        "{revisions:?} {third:?}"
    );
    third.leave().await.unwrap();
    assert_eq!(
        refusal(soon(late).await.unwrap()),
        (Code::Unknown, "mutex: session is expired".to_owned())
    );

    // If the request has no lease, the server grants a lease for it.
    let own = soon(spawn_lock(locks[0].clone(), 0)).await.unwrap().unwrap();
    assert_eq!(client.get(own.key).await.unwrap().kvs.len(), 1);
}

#[test]
fn cancelled_lock_request_leaves_no_waiter_key_behind() {
    let cluster = Cluster::start(Kind::Dipper, 3, &[]);
    let url = cluster.client_url(1).to_owned();
    block_on(async move {
        let client = Client::builder().endpoints([&url]).connect().await.unwrap();
        let lock = LockClient::new(channel(&url).await);
        // Hold the lock, so that the cancelled requests can only wait. A request that acquired the lock before it was
        // cancelled would rightly keep its key.
        let holder = soon(spawn_lock(lock.clone(), lease(&client).await))
            .await
            .unwrap()
            .unwrap();
        let before = holder.header.unwrap().revision;
        for step in 0..100 {
            let lease = lease(&client).await;
            let leaver = spawn_lock(lock.clone(), lease);
            sleep(Duration::from_micros(step * 50)).await;
            leaver.abort();
        }
        let released = client.delete(holder.key).await.unwrap().header.unwrap().revision;
        assert!(
            released > before + 1,
            "no cancelled request got as far as creating its key"
        );
        soon(spawn_lock(lock, lease(&client).await)).await.unwrap().unwrap();
    });
}

#[test]
fn election_has_one_leader_visible_to_all_observers() {
    on_cluster(Kind::Dipper, elect);
}

#[test]
#[ignore = "make test-full: runs only etcd, to check the test itself"]
fn etcd_election_service_behaves_like_dippers() {
    on_cluster(Kind::etcd_37(), elect);
}

async fn elect(urls: Vec<String>) {
    let client = Client::builder().endpoints(&urls).connect().await.unwrap();
    let mut elections = Vec::new();
    for url in &urls {
        elections.push(ElectionClient::new(channel(url).await));
    }
    let [mut one, mut two, mut three] = <[_; 3]>::try_from(elections).unwrap();
    let (a, b) = (lease(&client).await, lease(&client).await);
    let campaign = |lease, value: &'static str| CampaignRequest {
        name: "e".into(),
        lease,
        value: value.into(),
    };
    let who = || LeaderRequest { name: "e".into() };
    assert_eq!(
        refusal(three.leader(who()).await),
        (Code::Unknown, "election: no leader".to_owned())
    );
    let mut observer = three.clone();
    // Call `observe` in a separate task, because etcd does not respond until the election has a leader.
    let seen = tokio::spawn(async move { observer.observe(LeaderRequest { name: "e".into() }).await });
    let mut seen_by_client = client.leaders("e");

    let leader = soon(one.campaign(campaign(a, "a")))
        .await
        .unwrap()
        .into_inner()
        .leader
        .unwrap();
    assert_eq!((&leader.name[..], leader.lease), (&b"e"[..], a));
    assert_eq!(leader.key, format!("e/{a:x}"));
    let mut seen = soon(seen).await.unwrap().unwrap().into_inner();
    let next = tokio::spawn(async move { two.campaign(campaign(b, "b")).await });
    until(&client, &format!("e/{b:x}"), true).await;
    let mut observed_values = Vec::new();
    let mut hear = async |count: usize| {
        for _ in 0..count {
            let by_service = soon(seen.message()).await.unwrap().unwrap().kv.unwrap();
            // The service does not report vacancies.
            let by_client = match soon(seen_by_client.changed()).await.unwrap() {
                None => soon(seen_by_client.changed()).await.unwrap(),
                leader => leader,
            };
            assert_eq!(Some(&by_service), by_client.as_ref());
            observed_values.push(by_service.value);
        }
    };
    hear(1).await;
    let proclaim = |value: &'static str| ProclaimRequest {
        leader: Some(leader.clone()),
        value: value.into(),
    };
    // Write enough unrelated events that the observers need several pages of history to reach the next proclamation.
    for _ in 0..3500 {
        client.put("other", "").await.unwrap();
    }
    one.proclaim(proclaim("a2")).await.unwrap();
    assert_eq!(three.leader(who()).await.unwrap().into_inner().kv.unwrap().value, "a2");
    // The leader may campaign again with a new value.
    soon(one.campaign(campaign(a, "a3"))).await.unwrap();
    hear(2).await;
    assert!(!next.is_finished(), "a second campaign won while there was a leader");

    let resign = ResignRequest {
        leader: Some(leader.clone()),
    };
    one.resign(resign.clone()).await.unwrap();
    let next = soon(next).await.unwrap().unwrap().into_inner().leader.unwrap();
    assert_eq!(next.key, format!("e/{b:x}"));
    assert!(leader.rev < next.rev);
    hear(1).await;
    assert_eq!(observed_values, ["a", "a2", "a3", "b"]);
    assert_eq!(
        refusal(one.proclaim(proclaim("a4")).await),
        (Code::Unknown, "election: not leader".to_owned())
    );
    one.resign(resign).await.unwrap();
    let nobody = refusal(one.resign(ResignRequest { leader: None }).await);
    assert_eq!(nobody, (Code::Unknown, "\"leader\" field must be provided".to_owned()));
    assert_eq!(three.leader(who()).await.unwrap().into_inner().kv.unwrap().value, "b");
}

/// The gRPC service under test. Lock and Election share one implementation of the waiter queue.
#[derive(Clone, Copy, Debug)]
enum Service {
    Lock,
    Election,
}

/// Test fixture for one lock or election on a three-member cluster. The Raft leader comes first in `members`.
struct Queue<'a> {
    cluster: &'a Cluster,
    service: Service,
    members: [usize; 3],
    channels: Vec<Channel>,
    /// A client of member `HEALTHY`, which the tests never pause.
    client: Client,
}

const LEADER: usize = 0;
const FOLLOWER: usize = 1;
const HEALTHY: usize = 2;

/// Runs `steps` for Lock and then for Campaign, each on a queue of its own.
fn with_each_service(steps: &impl AsyncFn(&Queue<'_>)) {
    // The steps pause members by role, so a pause that a loaded machine prolongs must not cause an election.
    let cluster = Cluster::start(Kind::Dipper, 3, &["--election-timeout=5000"]);
    for service in [Service::Lock, Service::Election] {
        println!("{service:?}");
        let leader = cluster.await_leader(WITHIN);
        let members = [leader, (leader + 1) % 3, (leader + 2) % 3];
        block_on(async {
            let mut channels = Vec::new();
            for member in members {
                channels.push(channel(cluster.client_url(member)).await);
            }
            let healthy = [cluster.client_url(members[HEALTHY])];
            let options = ConnectOptions {
                writes: Writes::ToEndpoints,
                call_deadline: WITHIN,
                ..ConnectOptions::default()
            };
            let client = Client::builder().endpoints(healthy).options(options);
            let queue = Queue {
                cluster: &cluster,
                service,
                members,
                channels,
                client: client.connect().await.unwrap(),
            };
            steps(&queue).await;
        });
    }
}

impl Queue<'_> {
    /// Starts a Lock or Campaign call on a member.
    fn acquire(&self, member: usize, lease: i64, deadline: Option<Duration>) -> JoinHandle<Result<(), Status>> {
        fn request<T>(message: T, deadline: Option<Duration>) -> Request<T> {
            let mut request = Request::new(message);
            if let Some(deadline) = deadline {
                request.set_timeout(deadline);
            }
            request
        }
        let (service, channel) = (self.service, self.channels[member].clone());
        let name = format!("{service:?}").into();
        tokio::spawn(async move {
            match service {
                Service::Lock => {
                    let request = request(LockRequest { name, lease }, deadline);
                    LockClient::new(channel).lock(request).await.map(drop)
                }
                Service::Election => {
                    let value = "v".into();
                    let request = request(CampaignRequest { name, lease, value }, deadline);
                    ElectionClient::new(channel).campaign(request).await.map(drop)
                }
            }
        })
    }

    fn key(&self, lease: i64) -> String {
        format!("{:?}/{lease:x}", self.service)
    }

    /// Acquires the lock with a new lease, and returns that lease.
    async fn hold(&self) -> i64 {
        let lease = lease(&self.client).await;
        soon(self.acquire(HEALTHY, lease, None)).await.unwrap().unwrap();
        lease
    }

    /// Starts a call on `member` that waits behind the lock holder. Returns once that member has applied the call's
    /// write, which raises the version of the waiter's key to `version`.
    async fn enqueue(&self, member: usize, lease: i64, version: i64) -> JoinHandle<Result<(), Status>> {
        let call = self.acquire(member, lease, None);
        let request = request::get(self.key(lease));
        let mut kv = KvClient::new(self.channels[member].clone());
        soon(async {
            loop {
                let found = kv.range(request.clone()).await.unwrap().into_inner().kvs;
                if found.iter().any(|kv| kv.version == version) {
                    break;
                }
                sleep(Duration::from_millis(10)).await;
            }
        })
        .await;
        call
    }

    /// Pauses a member, and waits until all its threads have stopped.
    async fn pause(&self, member: usize) {
        self.cluster.pause(self.members[member]);
        let threads = format!("/proc/{}/task", self.cluster.pid(self.members[member]));
        let is_running = |thread: fs::DirEntry| {
            fs::read_to_string(thread.path().join("status")).is_ok_and(|status| !status.contains("State:\tT"))
        };
        soon(async {
            while fs::read_dir(&threads).unwrap().flatten().any(is_running) {
                sleep(Duration::from_millis(1)).await;
            }
        })
        .await;
    }

    /// Resumes the paused follower, which then cleans up after the call that was cancelled during the pause. Waits
    /// until the cleanup has been applied.
    async fn run_delayed_cleanup(&self) {
        let index = async || self.client.status().await.unwrap().raft_applied_index;
        let before = index().await;
        self.cluster.resume(self.members[FOLLOWER]);
        soon(async {
            while index().await == before {
                sleep(Duration::from_millis(10)).await;
            }
        })
        .await;
    }

    /// Asserts that another client cannot acquire the lock, and that the key of the lease `holder` still exists.
    async fn assert_held_by(&self, holder: i64) {
        let rival = lease(&self.client).await;
        let rivals_call = self.acquire(HEALTHY, rival, Some(Duration::from_millis(500)));
        assert!(soon(rivals_call).await.unwrap().is_err(), "two clients hold the lock");
        let found = self.client.get(self.key(holder)).await.unwrap();
        assert_eq!(found.kvs.len(), 1, "the holder's key was deleted");
        self.client.lease_revoke(rival).await.unwrap();
    }
}

/// Cancels a call and waits until its stream is dropped.
async fn cancel<T>(call: JoinHandle<T>) {
    call.abort();
    assert!(call.await.is_err(), "the call had already returned");
}

#[test]
fn timed_out_lock_call_does_not_release_the_lock_that_its_retry_acquired() {
    with_each_service(&async |queue| {
        let lease = lease(&queue.client).await;
        queue.pause(LEADER).await;
        let first = queue.acquire(HEALTHY, lease, Some(Duration::from_millis(100)));
        assert!(soon(first).await.unwrap().is_err());
        let retry = queue.acquire(HEALTHY, lease, None);
        // Lets the retry reach the member while the first call's write is still pending.
        sleep(Duration::from_millis(50)).await;
        queue.cluster.resume(queue.members[LEADER]);
        soon(retry).await.unwrap().unwrap();
        queue.assert_held_by(lease).await;
    });
}

#[test]
fn late_cleanup_of_cancelled_call_does_not_release_lock_acquired_by_retry() {
    with_each_service(&async |queue| {
        let (holder, lease) = (queue.hold().await, lease(&queue.client).await);
        let first = queue.enqueue(FOLLOWER, lease, 1).await;
        queue.pause(FOLLOWER).await;
        cancel(first).await;
        queue.client.lease_revoke(holder).await.unwrap();
        soon(queue.acquire(HEALTHY, lease, None)).await.unwrap().unwrap();
        queue.run_delayed_cleanup().await;
        queue.assert_held_by(lease).await;
    });
}

#[test]
fn late_cleanup_of_cancelled_call_does_not_release_lock_acquired_by_earlier_call() {
    with_each_service(&async |queue| {
        let (holder, lease) = (queue.hold().await, lease(&queue.client).await);
        let first = queue.enqueue(HEALTHY, lease, 1).await;
        let second = queue.enqueue(FOLLOWER, lease, 2).await;
        queue.pause(FOLLOWER).await;
        cancel(second).await;
        queue.client.lease_revoke(holder).await.unwrap();
        soon(first).await.unwrap().unwrap();
        queue.run_delayed_cleanup().await;
        queue.assert_held_by(lease).await;
    });
}

#[test]
fn waiter_key_is_deleted_only_after_both_call_and_retry_are_cancelled() {
    with_each_service(&async |queue| {
        let (_, lease) = (queue.hold().await, lease(&queue.client).await);
        let first = queue.enqueue(FOLLOWER, lease, 1).await;
        queue.pause(FOLLOWER).await;
        cancel(first).await;
        let retry = queue.enqueue(HEALTHY, lease, 2).await;
        queue.run_delayed_cleanup().await;
        let found = queue.client.get(queue.key(lease)).await.unwrap();
        assert_eq!(found.kvs.len(), 1, "the retry lost its position");
        cancel(retry).await;
        until(&queue.client, &queue.key(lease), false).await;
    });
}
