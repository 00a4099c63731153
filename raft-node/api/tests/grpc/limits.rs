//! The limits that follow from the memory budget: connections, open requests, watches, responses, leases, users and
//! roles.

use std::{
    io::{BufRead as _, BufReader, Read as _, Write as _},
    net::TcpStream,
};

use api::{
    client_limits::{Limit, refusals},
    limits::REQUEST_HEAD_TIMEOUT,
    member::{Limits, Member as _},
};
use host::resources::memory::MemoryBudget;
use proto::{
    Error,
    authpb::UserAddOptions,
    etcdserverpb::{
        AuthRoleAddRequest, AuthUserAddRequest, AuthUserDeleteRequest, LeaseGrantRequest, LeaseRevokeRequest,
        LeaseTimeToLiveRequest, WatchCancelRequest, WatchCreateRequest, WatchRequest, WatchResponse,
        auth_client::AuthClient, kv_client::KvClient, lease_client::LeaseClient, watch_client::WatchClient,
        watch_create_request::FilterType, watch_request::RequestUnion,
    },
    history::{RangeHistoryRequest, history_client::HistoryClient},
    node::{Command, command::Op},
};
use testkit::{
    http::ask,
    request::{self, PutExt, get, put},
};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Request, Status, Streaming, transport::Channel};

use crate::fake::{Served, limits, refusal, row};

const MEMORY: MemoryBudget = MemoryBudget::MIN;

fn start() -> Served {
    let limits = Limits {
        memory: MEMORY,
        connections_max: 16,
        ..limits()
    };
    Served::with(limits, 1 << 20)
}

type Watch = (mpsc::Sender<WatchRequest>, Streaming<WatchResponse>);

/// Opens a watch stream whose headers take `header_bytes`.
async fn open_stream(channel: Channel, header_bytes: usize) -> Result<Watch, Status> {
    let (requests, receiver) = mpsc::channel(1);
    let mut request = Request::new(ReceiverStream::new(receiver));
    let padding = "x".repeat(header_bytes).parse().unwrap();
    request.metadata_mut().insert("padding", padding);
    Ok((requests, WatchClient::new(channel).watch(request).await?.into_inner()))
}

async fn send(watch: &mut Watch, request: RequestUnion) -> WatchResponse {
    let request_union = Some(request);
    watch.0.send(WatchRequest { request_union }).await.unwrap();
    watch.1.message().await.unwrap().unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn full_member_refuses_rpcs_on_new_connections_but_serves_probes() {
    let served = start();
    let mut streams = Vec::new();
    let refused = loop {
        match open_stream(served.another_channel(), 0).await {
            Ok(stream) => streams.push(stream),
            Err(status) => break status,
        }
        assert!(streams.len() < 16);
    };
    assert_eq!((refused.code(), streams.len()), (Code::Unavailable, 14));
    assert!(refused.message().contains("too many connections"), "{refused}");
    assert!(refusals().contains_key(&Limit::CONNECTIONS));

    let connect = |_| TcpStream::connect(served.address).unwrap();
    let mut idle: Vec<_> = (0..50).map(connect).collect();
    idle.last_mut().unwrap().write_all(b"GET /hea").unwrap();
    let address = served.address.to_string();
    assert_eq!(ask(&address, "GET", "/health", "", "", 1).status, 200);
    assert_eq!(ask(&address, "POST", "/v3/kv/range", "", "{}", 1).status, 503);
    for path in [
        "/v3/maintenance/status",
        "/v3/cluster/member/list",
        "/v3/auth/user/list",
    ] {
        assert_eq!(ask(&address, "POST", path, "", "{}", 1).status, 200, "{path}");
    }
    for stream in &mut streams {
        let create = RequestUnion::CreateRequest(WatchCreateRequest::default());
        assert!(send(stream, create).await.created);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn unused_connections_do_not_keep_a_client_out() {
    let served = start();
    let _idle: Vec<_> = (0..50).map(|_| TcpStream::connect(served.address).unwrap()).collect();
    KvClient::new(served.another_channel()).range(get("k")).await.unwrap();
}

#[test]
#[ignore = "make test-faults: waits for a timeout of 30 s"]
fn idle_connections_outlast_the_timeout_of_incomplete_headers() {
    const REQUEST: &[u8] = b"HEAD /health HTTP/1.1\r\nhost: 127.0.0.1\r\n\r\n";
    let _inside = testkit::rpc::runtime().enter();
    let served = start();
    let [unused, used, mut incomplete] = [(); 3].map(|()| TcpStream::connect(served.address).unwrap());
    let assert_served = |mut stream: &TcpStream| {
        stream.write_all(REQUEST).unwrap();
        let lines = BufReader::new(stream).lines().map(Result::unwrap);
        let head: Vec<_> = lines.take_while(|line| !line.is_empty()).collect();
        assert_eq!(head.first().map(String::as_str), Some("HTTP/1.1 200 OK"));
    };
    assert_served(&used);
    incomplete.write_all(&REQUEST[..30]).unwrap();
    incomplete.set_read_timeout(Some(3 * REQUEST_HEAD_TIMEOUT)).unwrap();
    assert_eq!(incomplete.read(&mut [0]).unwrap(), 0);
    assert!(refusals().contains_key(&Limit::REQUEST_HEADERS));
    assert_served(&unused);
    assert_served(&used);
}

#[tokio::test(flavor = "multi_thread")]
async fn streams_are_limited_by_their_memory_and_other_connections_are_still_served() {
    const HEADER_BYTES: usize = 32 << 10;
    let (served, mut streams) = (start(), Vec::new());
    let refused = loop {
        match open_stream(served.channel.clone(), HEADER_BYTES).await {
            Ok(stream) => streams.push(stream),
            refused => break refusal(refused),
        }
        assert!(streams.len() * HEADER_BYTES < MEMORY.open_request_bytes());
    };
    assert_eq!(refused, row(&Error::RequestTooManyRequests));
    assert!(refusals().contains_key(&Limit::OPEN_REQUESTS));
    assert!(streams.len() * HEADER_BYTES > MEMORY.open_request_bytes() / 2);
    // The same connection can still send a request that ends soon, such as the `Unlock` that its waiters need.
    let mut request = Request::new(get("k"));
    let padding = "x".repeat(HEADER_BYTES + 1_000).parse().unwrap();
    request.metadata_mut().insert("padding", padding);
    KvClient::new(served.channel.clone()).range(request).await.unwrap();
    KvClient::new(served.another_channel()).range(get("k")).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn watches_are_limited_by_their_memory_until_one_is_canceled() {
    const KEY_BYTES: usize = 100 << 10;
    let served = start();
    let mut watch = open_stream(served.channel.clone(), 0).await.unwrap();
    let create = RequestUnion::CreateRequest(request::watch(vec![1; KEY_BYTES]));
    let refused = loop {
        let response = send(&mut watch, create.clone()).await;
        if response.canceled {
            break response.cancel_reason;
        }
        assert!(served.fake.watchers().watches() * KEY_BYTES < MEMORY.watch_bytes());
    };
    assert_eq!(refused, Error::RequestTooManyRequests.text());
    KvClient::new(served.channel.clone()).range(get("k")).await.unwrap();
    let cancel = RequestUnion::CancelRequest(WatchCancelRequest { watch_id: 0 });
    assert!(send(&mut watch, cancel).await.canceled);
    assert!(!send(&mut watch, create).await.canceled);
}

/// Attaches 12 keys of `key_bytes` with values of `value_bytes` to lease 1, at revisions 2 to 13.
fn fill(served: &Served, key_bytes: usize, value_bytes: usize) {
    let apply = |op| drop(served.fake.apply(Command::from(op)).unwrap());
    apply(Op::LeaseGrant(LeaseGrantRequest { id: 1, ttl: 60 }));
    for byte in b'a'..=b'l' {
        apply(Op::Put(put(vec![byte; key_bytes], vec![byte; value_bytes]).lease(1)));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn revision_beyond_the_response_limit_ends_only_the_watches_that_need_all_of_it() {
    let served = start();
    fill(&served, 1, 5 << 19);
    let delete = Op::DeleteRange(request::delete_range("a", "z"));
    served.fake.apply(Command::from(delete)).unwrap();
    let (requests, receiver) = mpsc::channel(1);
    let mut client = WatchClient::new(served.channel.clone()).max_decoding_message_size(usize::MAX);
    let responses = client.watch(ReceiverStream::new(receiver)).await.unwrap();
    let mut watch = (requests, responses.into_inner());
    for (range_end, prev_kv, events) in [("z", true, 0), ("j", true, 9), ("z", false, 12)] {
        let create = RequestUnion::CreateRequest(WatchCreateRequest {
            start_revision: 14,
            prev_kv,
            ..request::watch_range("a", range_end)
        });
        assert!(send(&mut watch, create).await.created);
        let response = watch.1.message().await.unwrap().unwrap();
        assert_eq!((response.events.len(), response.canceled), (events, events == 0));
        assert_eq!(response.cancel_reason.contains("at or after 14"), events == 0);
    }
    let no_deletes = RequestUnion::CreateRequest(WatchCreateRequest {
        start_revision: 14,
        prev_kv: true,
        filters: vec![FilterType::Nodelete.into()],
        ..request::watch_range("a", "z")
    });
    assert!(send(&mut watch, no_deletes).await.created);
    served.fake.apply(Command::from(Op::Put(put("y", "1")))).unwrap();
    for _ in 0..2 {
        assert_eq!(watch.1.message().await.unwrap().unwrap().events.len(), 1);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn history_ends_its_page_before_a_revision_beyond_the_response_limit() {
    let served = start();
    fill(&served, 1, 1 << 20);
    let delete = request::delete_range("a", "z");
    for op in [Op::Put(put("y", "1")), Op::DeleteRange(delete)] {
        served.fake.apply(Command::from(op)).unwrap();
    }
    let mut client = HistoryClient::new(served.channel.clone());
    let request = |from_revision| RangeHistoryRequest {
        key: "a".into(),
        range_end: "z".into(),
        from_revision,
    };
    let page = client.range_history(request(14)).await.unwrap().into_inner();
    assert_eq!((page.changes.len(), page.next_revision), (1, 15));
    let (code, text) = refusal(client.range_history(request(15)).await);
    assert!(
        code == Code::ResourceExhausted && text.contains("narrower range"),
        "{text}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn lease_with_keys_beyond_the_response_limit_still_reports_its_ttl() {
    let served = start();
    fill(&served, 1 << 20, 1);
    let mut client = LeaseClient::new(served.channel.clone());
    let request = |keys| LeaseTimeToLiveRequest { id: 1, keys };
    let (code, text) = refusal(client.lease_time_to_live(request(true)).await);
    assert!(code == Code::ResourceExhausted && text.contains("omit them"), "{text}");
    let response = client.lease_time_to_live(request(false)).await.unwrap();
    assert_eq!(response.into_inner().granted_ttl, 60);
}

#[tokio::test(flavor = "multi_thread")]
async fn leases_beyond_the_limit_are_applied_but_not_proposed() {
    let (served, max) = (start(), MEMORY.leases_max() as i64);
    // Another member, with a larger budget or an earlier release, has proposed these.
    let command = |id| Command {
        op: Some(Op::LeaseGrant(LeaseGrantRequest { ttl: 60, id })),
        ..Command::default()
    };
    served.fake.apply_all((1..=max + 1).map(command).collect()).unwrap();
    let mut leases = LeaseClient::new(served.channel.clone());
    let grant = LeaseGrantRequest { ttl: 60, id: -1 };
    for id in [1, 2] {
        let (code, text) = refusal(leases.lease_grant(grant).await);
        assert_eq!(code, Code::ResourceExhausted);
        assert!(text.contains("too many leases"), "{text}");
        assert!(refusals().contains_key(&Limit::LEASES));
        leases.lease_revoke(LeaseRevokeRequest { id }).await.unwrap();
    }
    leases.lease_grant(grant).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn users_and_roles_are_limited_by_their_memory_and_can_still_be_secured() {
    const NAME_BYTES: usize = 100 << 10;
    let served = start();
    let mut auth = AuthClient::new(served.channel.clone());
    let name = |number: usize| number.to_string() + &"x".repeat(NAME_BYTES);
    let user = |number| AuthUserAddRequest {
        name: name(number),
        options: Some(UserAddOptions { no_password: true }),
        ..AuthUserAddRequest::default()
    };
    let mut added = 0;
    while auth.user_add(user(added)).await.is_ok() {
        added += 1;
        assert!(added * NAME_BYTES < MEMORY.auth_bytes());
    }
    let (code, text) = refusal(auth.role_add(AuthRoleAddRequest { name: name(0) }).await);
    assert_eq!(code, Code::ResourceExhausted);
    assert!(text.contains("too many users, roles and permissions"), "{text}");
    assert!(refusals().contains_key(&Limit::USERS));
    let change = request::change_password(&name(0), "new");
    auth.user_change_password(change).await.unwrap();
    auth.user_delete(AuthUserDeleteRequest { name: name(0) }).await.unwrap();
    auth.user_add(user(0)).await.unwrap();
}
