//! Tests the Cluster, Maintenance and health services, unsupported RPCs, HTTP/1.1 on the gRPC port, and shutdown.

use crate::fake::{OTHER, OWN, Served, TERM, limits, refusal, row};
use api::{member::Limits, rpc::Rpc};
use proto::{
    Error,
    etcdserverpb::{
        AlarmRequest, DefragmentRequest, DowngradeRequest, HashKvRequest, HashRequest, MemberListRequest,
        MoveLeaderRequest, StatusRequest, auth_client::AuthClient, cluster_client::ClusterClient, kv_client::KvClient,
        maintenance_client::MaintenanceClient, watch_client::WatchClient,
    },
};
use std::{sync::atomic::Ordering, time::Duration};
use testkit::request;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tonic::Code;
use tonic_health::pb::{HealthCheckRequest, health_check_response::ServingStatus, health_client::HealthClient};

#[tokio::test(flavor = "multi_thread")]
async fn member_list_is_sorted_and_has_header_revision_zero() {
    let served = Served::start();
    let mut cluster = ClusterClient::new(served.channel.clone());
    let list = cluster
        .member_list(MemberListRequest { linearizable: true })
        .await
        .unwrap()
        .into_inner();
    let header = list.header.unwrap();
    assert_eq!((header.revision, header.raft_term, header.member_id), (0, TERM, OWN));
    let ids: Vec<u64> = list.members.iter().map(|member| member.id).collect();
    assert_eq!(ids, [OWN, OTHER]);
    assert_eq!(list.members[0].client_ur_ls, ["http://own:1"]);
    served.fake.leader.send_replace(0);
    let linearizable = cluster.member_list(MemberListRequest { linearizable: true }).await;
    assert_eq!(refusal(linearizable), row(&Error::Timeout));
    cluster
        .member_list(MemberListRequest { linearizable: false })
        .await
        .unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn maintenance_rpcs_return_expected_results() {
    let served = Served::start();
    let mut maintenance = MaintenanceClient::new(served.channel.clone());
    KvClient::new(served.channel.clone())
        .put(request::put("a", ""))
        .await
        .unwrap();
    let status = maintenance.status(StatusRequest {}).await.unwrap().into_inner();
    assert_eq!(
        (status.version.as_str(), status.storage_version.as_str()),
        ("3.7.1", "3.7.0")
    );
    assert_eq!(
        (
            status.leader,
            status.raft_term,
            status.raft_index,
            status.raft_applied_index
        ),
        (OWN, TERM, 1, 1)
    );
    assert_eq!(
        (status.db_size_quota, status.errors.len(), status.is_learner),
        (2 << 30, 0, false)
    );
    assert!(status.db_size > 0 && status.db_size_in_use > 0);

    let hash = maintenance
        .hash_kv(HashKvRequest { revision: 0 })
        .await
        .unwrap()
        .into_inner();
    assert_eq!(
        (hash.compact_revision, hash.hash_revision, hash.header.unwrap().revision),
        (-1, 2, 2)
    );
    assert_eq!(
        refusal(maintenance.hash_kv(HashKvRequest { revision: 9 }).await),
        row(&Error::FutureRev)
    );
    assert_eq!(
        maintenance
            .defragment(DefragmentRequest {})
            .await
            .unwrap()
            .into_inner()
            .header,
        None
    );

    let unknown = maintenance.move_leader(MoveLeaderRequest { target_id: 7 }).await;
    assert_eq!(refusal(unknown), row(&Error::BadLeaderTransferee));
    let moved = maintenance
        .move_leader(MoveLeaderRequest { target_id: OTHER })
        .await
        .unwrap()
        .into_inner();
    assert_eq!(
        (moved.header, served.fake.moved_to.load(Ordering::SeqCst)),
        (None, OTHER)
    );

    served.fake.leader.send_replace(0);
    let status = maintenance.status(StatusRequest {}).await.unwrap().into_inner();
    assert_eq!(
        (status.leader, status.errors),
        (0, vec!["etcdserver: no leader".to_owned()])
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn status_reports_quota_of_minus_one_when_the_quota_is_disabled() {
    let unlimited = Limits {
        quota_bytes: None,
        ..limits()
    };
    let served = Served::with(unlimited, 1 << 20);
    let mut maintenance = MaintenanceClient::new(served.channel.clone());
    let status = maintenance.status(StatusRequest {}).await.unwrap().into_inner();
    assert_eq!(status.db_size_quota, -1);
}

#[tokio::test(flavor = "multi_thread")]
async fn active_alarms_appear_in_alarm_list_and_status() {
    let served = Served::start();
    let mut maintenance = MaintenanceClient::new(served.channel.clone());
    let act = |action, alarm| AlarmRequest {
        action,
        member_id: OWN,
        alarm,
    };
    assert_eq!(maintenance.alarm(act(0, 0)).await.unwrap().into_inner().alarms, []);
    assert_eq!(maintenance.alarm(act(1, 0)).await.unwrap().into_inner().alarms, []);
    assert_eq!(maintenance.alarm(act(1, 1)).await.unwrap().into_inner().alarms.len(), 1);
    let status = maintenance.status(StatusRequest {}).await.unwrap().into_inner();
    assert_eq!(status.errors, [format!("memberID:{OWN} alarm:NOSPACE ")]);
    let other = AlarmRequest {
        member_id: OTHER,
        ..act(0, 0)
    };
    assert!(maintenance.alarm(other).await.unwrap().into_inner().alarms.is_empty());
    assert_eq!(
        maintenance.alarm(act(0, 1)).await.unwrap().into_inner().alarms[0].member_id,
        OWN
    );
    assert_eq!(maintenance.alarm(act(2, 1)).await.unwrap().into_inner().alarms.len(), 1);
    assert_eq!(maintenance.alarm(act(0, 0)).await.unwrap().into_inner().alarms, []);
    // A member without a leader cannot know which alarms are active.
    served.fake.leader.send_replace(0);
    assert_eq!(refusal(maintenance.alarm(act(0, 0)).await), row(&Error::Timeout));
}

#[tokio::test(flavor = "multi_thread")]
async fn unsupported_rpc_returns_an_explanation() {
    let served = Served::start();
    let channel = || served.channel.clone();
    let assert_explained = |result: (Code, String)| {
        assert_eq!(result.0, Code::Unimplemented);
        assert!(result.1.starts_with("dipper "), "{}", result.1);
    };
    let request = DowngradeRequest::default();
    assert_explained(refusal(MaintenanceClient::new(channel()).downgrade(request).await));
    assert_eq!(served.counters.handled(Rpc::Downgrade, Code::Unimplemented), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn hash_changes_with_the_keys_and_equals_hash_kv() {
    let served = Served::start();
    let mut maintenance = MaintenanceClient::new(served.channel.clone());
    let mut kv = KvClient::new(served.channel.clone());
    let mut earlier = vec![0];
    for value in ["1", "2", "3"] {
        let found = maintenance.hash(HashRequest {}).await.unwrap().into_inner();
        let scanned = maintenance.hash_kv(HashKvRequest { revision: 0 }).await.unwrap();
        let scanned = scanned.into_inner();
        assert_eq!((found.header, found.hash), (scanned.header, scanned.hash));
        assert!(!earlier.contains(&found.hash), "{} in {earlier:?}", found.hash);
        earlier.push(found.hash);
        kv.put(request::put("a", value)).await.unwrap();
    }
}

/// When etcd's Go client has a user name and password, it first requests a token. If it gets this error, it continues
/// without a token.
#[tokio::test(flavor = "multi_thread")]
async fn authenticate_reports_that_auth_is_disabled() {
    let served = Served::start();
    let mut auth = AuthClient::new(served.channel.clone());
    let request = proto::etcdserverpb::AuthenticateRequest {
        name: "root".into(),
        password: "secret".into(),
    };
    assert_eq!(refusal(auth.authenticate(request).await), row(&Error::AuthNotEnabled));
    let status = auth.auth_status(proto::etcdserverpb::AuthStatusRequest {});
    let status = status.await.unwrap().into_inner();
    assert_eq!((status.enabled, status.auth_revision), (false, 1));
    assert_eq!(status.header.unwrap().revision, 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn grpc_health_tracks_member_state() {
    let served = Served::start();
    let mut health = HealthClient::new(served.channel.clone());
    let mut updates = health.watch(HealthCheckRequest::default()).await.unwrap().into_inner();
    let mut until = async |wanted: ServingStatus| {
        while updates.message().await.unwrap().unwrap().status != wanted as i32 {}
    };
    until(ServingStatus::Serving).await;
    served.fake.serving.send_replace(false);
    until(ServingStatus::NotServing).await;
    served.fake.serving.send_replace(true);
    until(ServingStatus::Serving).await;
    served.fake.set_learner(true);
    until(ServingStatus::NotServing).await;
    served.fake.set_learner(false);
    until(ServingStatus::Serving).await;
    // A member without a leader stays `SERVING`, because its requests wait for the next leader.
    served.fake.leader.send_replace(0);
    let check = health.check(HealthCheckRequest::default()).await.unwrap().into_inner();
    assert_eq!(check.status, ServingStatus::Serving as i32);
    served.fake.lifecycle.close();
    until(ServingStatus::NotServing).await;
    let check = health.check(HealthCheckRequest::default()).await.unwrap().into_inner();
    assert_eq!(check.status, ServingStatus::NotServing as i32);
}

async fn http(served: &Served, request: &str) -> String {
    let mut stream = tokio::net::TcpStream::connect(served.address).await.unwrap();
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut reply = String::new();
    stream.read_to_string(&mut reply).await.unwrap();
    reply
}

#[tokio::test(flavor = "multi_thread")]
async fn http_1_is_served_on_the_same_port() {
    let served = Served::start();
    let get = |path: &str| format!("GET {path} HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\r\n");
    let health = http(&served, &get("/health")).await;
    assert!(
        health.starts_with("HTTP/1.1 200") && health.ends_with("{\"health\":\"true\"}"),
        "{health}"
    );
    let nothing = http(&served, &get("/nothing")).await;
    assert!(
        nothing.starts_with("HTTP/1.1 404") && nothing.ends_with("404 page not found\n"),
        "{nothing}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn server_accepts_client_bytes_briefly_after_closing_its_side_of_the_connection() {
    let served = Served::start();
    let mut stream = tokio::net::TcpStream::connect(served.address).await.unwrap();
    let request = "GET /health HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n";
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut reply = String::new();
    stream.read_to_string(&mut reply).await.unwrap();
    assert!(reply.contains("{\"health\":\"true\"}"), "{reply}");
    // The server has closed its write half. Had it closed the socket, the first write would trigger a reset and the
    // second would fail.
    for _ in 0..2 {
        stream.write_all(b"more").await.unwrap();
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    // The server lingers only for a limited time.
    let closed = async {
        while stream.write_all(b"more").await.is_ok() {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(5), closed).await.unwrap();
}

/// In an HTTP/2 rapid reset attack, a client opens and immediately resets streams, at a cost of two frames each.
/// Handling these streams must be just as cheap for the member.
#[tokio::test(flavor = "multi_thread")]
async fn rapid_reset_flood_does_not_block_other_clients() {
    put_during_rapid_reset_flood(Duration::from_secs(20)).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "make test-faults, alone: asserts latency"]
async fn put_latency_stays_below_1_s_during_rapid_reset_flood() {
    put_during_rapid_reset_flood(Duration::from_secs(1)).await;
}

async fn put_during_rapid_reset_flood(put_timeout: Duration) {
    let served = Served::start();
    let mut flood = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0".to_vec();
    for stream in (1_u32..100_000).step_by(2) {
        let id = stream.to_be_bytes();
        // An HPACK header block with `:method POST`, `:scheme http` and `:path /`, then a `RST_STREAM` frame.
        flood.extend([&[0, 0, 3, 1, 4], &id[..], &[0x83, 0x86, 0x84]].concat());
        flood.extend([&[0, 0, 4, 3, 0], &id[..], &[0, 0, 0, 8]].concat());
    }
    let address = served.address;
    let flooding = tokio::spawn(async move {
        let mut connections = 0;
        loop {
            let mut stream = tokio::net::TcpStream::connect(address).await.unwrap();
            // The member closes the connection long before the whole flood is written.
            let cut = stream.write_all(&flood).await;
            connections += 1;
            if cut.is_ok() {
                let mut rest = Vec::new();
                drop(tokio::time::timeout(Duration::from_millis(100), stream.read_to_end(&mut rest)).await);
            }
            if connections == 50 {
                return;
            }
        }
    });
    let mut kv = KvClient::new(served.channel.clone());
    let mut answers = 0;
    while !flooding.is_finished() || answers == 0 {
        let put = request::put("k", "");
        let answer = tokio::time::timeout(put_timeout, kv.put(put)).await;
        answer.expect("other clients must still be served").unwrap();
        answers += 1;
    }
    flooding.await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn shutdown_drops_open_streams_at_the_deadline() {
    let mut served = Served::start();
    let mut kv = KvClient::new(served.channel.clone());
    kv.put(request::put("a", "")).await.unwrap();
    // A stream that is still open at the deadline is dropped.
    let (requests, receive) = tokio::sync::mpsc::channel(1);
    let stream = tokio_stream::wrappers::ReceiverStream::new(receive);
    let mut watch = WatchClient::new(served.channel.clone())
        .watch(stream)
        .await
        .unwrap()
        .into_inner();
    let start = std::time::Instant::now();
    served.stop(Duration::from_millis(200));
    assert!(start.elapsed() >= Duration::from_millis(200) && start.elapsed() < Duration::from_secs(5));
    assert!(watch.message().await.is_err());
    assert!(tokio::net::TcpStream::connect(served.address).await.is_err());
    drop(requests);
}

#[tokio::test(flavor = "multi_thread")]
async fn client_that_reconnects_after_the_shutdown_goaway_is_refused() {
    const SETTINGS: u8 = 4;
    const GOAWAY: u8 = 7;
    async fn read_until_frame(stream: &mut tokio::net::TcpStream, kind: u8) {
        let mut header = [0; 9];
        while header[3] != kind {
            stream.read_exact(&mut header).await.unwrap();
            let length = u32::from_be_bytes([0, header[0], header[1], header[2]]);
            stream.read_exact(&mut vec![0; length as usize]).await.unwrap();
        }
    }
    let mut served = Served::start();
    let mut client = crate::drain::connect(&served).await;
    read_until_frame(&mut client, SETTINGS).await;

    let (fake, handle) = (served.fake.clone(), served.handle.take().unwrap());
    let stopping = std::thread::spawn(move || {
        let mut stop = None;
        // The accept thread reads `serving` whenever the leader changes, so holding this lock delays that thread.
        fake.serving.send_modify(|_| {
            fake.leader.send_replace(0);
            fake.lifecycle.close();
            std::thread::sleep(Duration::from_millis(100));
            let deadline = std::time::Instant::now() + Duration::from_secs(5);
            stop = Some(std::thread::spawn(move || handle.stop(deadline)));
            std::thread::sleep(Duration::from_millis(300));
        });
        stop.unwrap().join().unwrap();
    });
    read_until_frame(&mut client, GOAWAY).await;
    let reconnected = tokio::net::TcpStream::connect(served.address).await;
    drop(client);
    stopping.join().unwrap();
    assert_eq!(reconnected.unwrap_err().kind(), std::io::ErrorKind::ConnectionRefused);
}

/// etcdctl 3.4 sends a URL as `:authority` when it targets one member. These four commands fail unless the server
/// replaces that invalid header.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "make test-compat: needs etcdctl 3.4"]
async fn request_with_a_full_url_in_its_http2_authority_header_is_served() {
    let served = Served::start();
    for (command, answer) in [
        ("endpoint status", "3.7.1"),
        ("endpoint hashkv", "http://"),
        ("defrag", "Finished defragmenting"),
        ("move-leader b2", "Leadership transferred from a1 to b2"),
    ] {
        let mut etcdctl = std::process::Command::new(testkit::programs::etcdctl());
        etcdctl
            .env("ETCDCTL_API", "3")
            .arg(format!("--endpoints=http://{}", served.address))
            .args(command.split(' '));
        let output = tokio::task::block_in_place(|| etcdctl.output());
        let output = output.unwrap();
        let text = String::from_utf8_lossy(&output.stdout);
        assert!(
            text.contains(answer),
            "{command}: {text} {}",
            String::from_utf8_lossy(&output.stderr)
        );
    }
}
