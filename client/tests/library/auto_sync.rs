//! Tests which endpoints `auto_sync` adopts and drops, against mock members and single real members.
//!
//! The `member_replacement` module replaces a whole cluster.

use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

use dipper_client::{Client, ClientBuilder, ConnectOptions, Tls, Writes, etcdserverpb as pb};
use proto::etcdserverpb::cluster_server::{self, ClusterServer};
use testkit::{Cluster, Kind, ca::Authority, ports::Port, proxy::Proxy, wait::Wait};
use tokio::{net::TcpListener, task::JoinSet};
use tokio_stream::wrappers::TcpListenerStream;
use tonic::{Request, Response, Status, transport::Server};

const CLUSTER_ID: u64 = 7;
const FOREIGN_CLUSTER_ID: u64 = 8;
const INTERVAL: Duration = Duration::from_millis(100);

/// Returns a builder with timeouts that suit a loaded machine.
pub fn builder<E: AsRef<str>>(endpoints: &[E]) -> ClientBuilder {
    Client::builder().endpoints(endpoints).options(options())
}

pub fn options() -> ConnectOptions {
    ConnectOptions {
        call_deadline: Duration::from_mins(1),
        connect_timeout: Duration::from_secs(10),
        keepalive_timeout: Duration::from_secs(30),
        ..ConnectOptions::default()
    }
}

pub async fn wait_for(what: &str, is_done: impl AsyncFnMut() -> bool) {
    Wait::up_to(Duration::from_mins(2)).until_async(what, is_done).await;
}

async fn await_endpoints(client: &Client, expected: &[&str]) {
    wait_for(&format!("{expected:?}"), async || client.active_endpoints() == expected).await;
}

#[derive(Default)]
struct MockState {
    header: pb::ResponseHeader,
    members: Vec<pb::Member>,
    /// Whether the member serves only local reads.
    is_partitioned: bool,
    requests: usize,
}

/// A mock member that serves only `MemberList`.
struct Mock {
    url: String,
    state: Arc<Mutex<MockState>>,
    forward: Proxy,
    _server: JoinSet<()>,
}

impl Mock {
    async fn start(cluster_id: u64, member_id: u64) -> Self {
        let state = Arc::new(Mutex::new(MockState {
            header: pb::ResponseHeader {
                cluster_id,
                member_id,
                ..Default::default()
            },
            ..MockState::default()
        }));
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let forward = Proxy::start(&listener.local_addr().unwrap().to_string(), Duration::ZERO);
        let router = Server::builder().add_service(ClusterServer::new(Service(Arc::clone(&state))));
        let mut server = JoinSet::new();
        server.spawn(async move {
            router
                .serve_with_incoming(TcpListenerStream::new(listener))
                .await
                .unwrap();
        });
        Self {
            url: forward.url(),
            state,
            forward,
            _server: server,
        }
    }

    /// Returns this member's entry in a member list.
    fn voter(&self) -> pb::Member {
        voter(self.state.lock().unwrap().header.member_id, &[&self.url])
    }

    fn set_list(&self, members: &[pb::Member]) {
        self.state.lock().unwrap().members = members.to_vec();
    }

    /// Waits for two more requests. The client has then finished with the response to the first.
    async fn await_full_sync(&self) {
        let requests = || self.state.lock().unwrap().requests;
        let before = requests();
        wait_for("two requests", async || requests() >= before + 2).await;
    }
}

fn voter(id: u64, urls: &[&str]) -> pb::Member {
    pb::Member {
        id,
        name: format!("m{id}"),
        client_ur_ls: urls.iter().map(|&url| url.to_owned()).collect(),
        ..Default::default()
    }
}

struct Service(Arc<Mutex<MockState>>);

type Reply<T> = Result<Response<T>, Status>;

#[tonic::async_trait]
impl cluster_server::Cluster for Service {
    async fn member_list(&self, request: Request<pb::MemberListRequest>) -> Reply<pb::MemberListResponse> {
        let mut state = self.0.lock().unwrap();
        state.requests += 1;
        if state.is_partitioned && request.get_ref().linearizable {
            return Err(Status::unavailable(proto::Error::Timeout.text()));
        }
        Ok(Response::new(pb::MemberListResponse {
            header: Some(state.header),
            members: state.members.clone(),
        }))
    }

    async fn member_add(&self, _: Request<pb::MemberAddRequest>) -> Reply<pb::MemberAddResponse> {
        Err(Status::unimplemented("mock"))
    }

    async fn member_remove(&self, _: Request<pb::MemberRemoveRequest>) -> Reply<pb::MemberRemoveResponse> {
        Err(Status::unimplemented("mock"))
    }

    async fn member_update(&self, _: Request<pb::MemberUpdateRequest>) -> Reply<pb::MemberUpdateResponse> {
        Err(Status::unimplemented("mock"))
    }

    async fn member_promote(&self, _: Request<pb::MemberPromoteRequest>) -> Reply<pb::MemberPromoteResponse> {
        Err(Status::unimplemented("mock"))
    }
}

async fn mocks<const N: usize>() -> [Mock; N] {
    let started = futures_util::future::join_all((1..=N as u64).map(|id| Mock::start(CLUSTER_ID, id))).await;
    started.try_into().ok().unwrap()
}

#[tokio::test]
async fn only_started_voters_that_respond_as_this_cluster_are_adopted() {
    let [seed, second, learner, unstarted] = mocks().await;
    // Its member ID is in the list, so only its cluster ID gives it away.
    let foreign = Mock::start(FOREIGN_CLUSTER_ID, 5).await;
    let dead = Port::reserve();
    let mut list = [
        seed.voter(),
        voter(2, &["not a URL", &dead.url(), &foreign.url, &second.url]),
        learner.voter(),
        unstarted.voter(),
        foreign.voter(),
        voter(6, &[&dead.url()]),
        voter(7, &[&seed.url]),
        voter(8, &[&learner.url]),
    ];
    list[2].is_learner = true;
    list[3].name.clear();
    seed.set_list(&list);
    let client = builder(&[&seed.url]).auto_sync(INTERVAL).lazy().unwrap();
    seed.await_full_sync().await;
    assert_eq!(client.active_endpoints(), [&*seed.url, &second.url]);
    assert!(client.endpoints().eq([&*seed.url]));

    list[2].is_learner = false;
    seed.set_list(&list);
    await_endpoints(&client, &[&seed.url, &second.url, &learner.url]).await;
}

#[tokio::test]
async fn list_of_a_partitioned_removed_or_foreign_member_is_ignored() {
    let faults: [fn(&mut MockState); 3] = [
        |state| state.is_partitioned = true,
        |state| drop(state.members.remove(0)),
        |state| state.header.cluster_id = FOREIGN_CLUSTER_ID,
    ];
    for fault in faults {
        let [seed, second] = mocks().await;
        seed.set_list(&[seed.voter(), second.voter()]);
        second.state.lock().unwrap().is_partitioned = true;
        let client = builder(&[&seed.url]).auto_sync(INTERVAL).lazy().unwrap();
        await_endpoints(&client, &[&seed.url, &second.url]).await;
        // The client would drop the second member if it adopted this list.
        let wrong = vec![seed.voter()];
        {
            let mut state = seed.state.lock().unwrap();
            state.members = wrong;
            fault(&mut state);
        }
        seed.await_full_sync().await;
        assert_eq!(client.active_endpoints(), [&*seed.url, &second.url]);
    }
}

#[tokio::test]
async fn sync_continues_with_the_cluster_id_of_a_restore() {
    let [seed, second, added] = mocks().await;
    seed.set_list(&[seed.voter(), second.voter()]);
    let client = builder(&[&seed.url]).auto_sync(INTERVAL).lazy().unwrap();
    await_endpoints(&client, &[&seed.url, &second.url]).await;

    let restored = [seed.voter(), second.voter(), added.voter()];
    for mock in [&added, &second, &seed] {
        mock.state.lock().unwrap().header.cluster_id = FOREIGN_CLUSTER_ID;
        mock.set_list(&restored);
    }
    await_endpoints(&client, &[&seed.url, &second.url, &added.url]).await;
}

#[tokio::test]
async fn removed_members_are_disconnected_and_configured_ones_remain_a_fallback() {
    let [seed, second, third] = mocks().await;
    let set_lists = |members: &[pb::Member]| {
        for mock in [&seed, &second, &third] {
            mock.set_list(members);
        }
    };
    set_lists(&[seed.voter(), second.voter(), third.voter()]);
    let client = builder(&[&seed.url]).auto_sync(INTERVAL).lazy().unwrap();
    await_endpoints(&client, &[&seed.url, &second.url, &third.url]).await;
    let connections = || [&seed, &second].map(|mock| mock.forward.connections());
    assert_eq!(connections(), [1, 1]);

    set_lists(&[third.voter()]);
    await_endpoints(&client, &[&third.url, &seed.url]).await;
    wait_for("the connections to close", async || connections() == [0, 0]).await;

    // The only known member disappears, and a member returns at the configured address.
    set_lists(&[seed.voter(), second.voter()]);
    drop(third);
    await_endpoints(&client, &[&seed.url, &second.url]).await;
}

#[tokio::test]
async fn endpoint_failure_triggers_a_sync_before_the_interval_ends() {
    let [seed, second, third] = mocks().await;
    seed.set_list(&[seed.voter(), second.voter()]);
    let client = builder(&[&seed.url]).auto_sync(Duration::MAX).lazy().unwrap();
    await_endpoints(&client, &[&seed.url, &second.url]).await;
    second.set_list(&[second.voter(), third.voter()]);
    seed.state.lock().unwrap().is_partitioned = true;
    wait_for("the new list", async || {
        client.member_list().await.unwrap();
        client.active_endpoints() == [&*second.url, &third.url, &seed.url]
    })
    .await;
}

#[tokio::test]
async fn sync_runs_until_the_last_clone_is_dropped() {
    let [seed] = mocks().await;
    seed.set_list(&[seed.voter()]);
    let client = builder(&[&seed.url]).auto_sync(INTERVAL).lazy().unwrap();
    let clone = client.namespace("a/").with_deadline(Duration::from_secs(1));
    drop(client);
    seed.await_full_sync().await;
    assert_eq!(seed.forward.connections(), 1);
    drop(clone);
    wait_for("the connection to close", async || seed.forward.connections() == 0).await;
}

#[tokio::test]
async fn dropping_the_client_closes_its_operation_streams() {
    let cluster = Cluster::start(Kind::Dipper, 1, &[]);
    let forward = Proxy::start(cluster.address(0), Duration::ZERO);
    let options = ConnectOptions {
        streams: true,
        writes: Writes::ToEndpoints,
        ..options()
    };
    let client = Client::lazy([forward.url()], options).unwrap();
    client.put("k", "v").await.unwrap();
    assert_eq!(forward.connections(), 1);
    drop(client);
    wait_for("the connection to close", async || forward.connections() == 0).await;
}

/// Starts one member. Each of `flags` replaces the default flag of the same name.
fn start_with(flags: impl FnOnce(&str) -> Vec<String>) -> Cluster {
    let mut cluster = Cluster::prepare_dipper(1, &[]);
    let member = cluster.member_mut(0);
    for flag in flags(&member.client_url) {
        let name = flag.split('=').next();
        member.arguments.retain(|other| other.split('=').next() != name);
        member.arguments.push(flag);
    }
    cluster.start_all();
    cluster
}

#[tokio::test]
async fn writes_do_not_follow_an_advertised_url_into_another_cluster() {
    let other = Cluster::start(Kind::Dipper, 1, &[]);
    let cluster = start_with(|_| vec![format!("--advertise-client-urls={}", other.client_url(0))]);
    let client = builder(&[cluster.client_url(0)]).auto_sync(INTERVAL);
    let client = client.connect().await.unwrap();
    for number in 0..20 {
        client.put(format!("k{number}"), "v").await.unwrap();
        // Spread the writes over several syncs and leader lookups.
        tokio::time::sleep(INTERVAL / 2).await;
    }
    assert_eq!(client.get("k").prefix().await.unwrap().count, 20);
    assert_eq!(client.active_endpoints(), [cluster.client_url(0)]);
}

#[tokio::test]
async fn sync_keeps_tls_and_renews_its_token() {
    let directory = tempfile::tempdir().unwrap();
    let authority = Authority::new(directory.path(), "ca");
    let files = authority.certify("member", 1);
    let (listening, advertised) = (Port::reserve(), Port::reserve());
    let [configured, secure] = [&listening, &advertised].map(|port| format!("https://{}", port.address()));
    let cluster = start_with(|plain| {
        vec![
            format!("--listen-client-urls={plain},{configured}"),
            format!("--advertise-client-urls={plain},{secure}"),
            format!("--cert-file={}", files.certificate.display()),
            format!("--key-file={}", files.key.display()),
            "--bcrypt-cost=4".to_owned(),
        ]
    });
    let root = builder(&[cluster.client_url(0)]).user("root", "secret").lazy().unwrap();
    root.user_add("root", "secret").await.unwrap();
    root.user_grant_role("root", "root").await.unwrap();
    root.user_add("ann", "secret").await.unwrap();
    root.auth_enable().await.unwrap();

    let tls = Tls::signed_by(authority.pem().as_bytes()).unwrap();
    let client = builder(&[&configured]).tls(tls).user("ann", "secret");
    let client = client.auto_sync(INTERVAL).connect().await.unwrap();
    // This invalidates the token. From here on, only the background task uses the client.
    root.user_change_password("ann", "secret").await.unwrap();
    // Until now, the plaintext URL was the only advertised one that worked.
    let _forward = Proxy::listen(advertised, &[&listening.address()]);
    await_endpoints(&client, &[&secure, &configured]).await;
}
