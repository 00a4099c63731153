//! A program that follows the manual of the last release, 0.7.0, keeps working. This is such a program: it uses the items
//! of that manual with their full types, so a breaking change fails to compile.
//!
//! Change what it uses only where users gain from the break, and give the upgrade step in the changelog. After a
//! release, add its new items and delete those that its manual no longer has. Nothing is kept for older programs.
//!
//! At run time, the test checks only the requests that the builders produce. The `calls` module tests behaviour.

use std::{borrow::Cow, sync::Arc, time::Duration};

use bytes::{Bytes, BytesMut};
use dipper_client::{
    Batch, Client, ClientBuilder, Code, Compare, Comparison, ConnectOptions, Delete, Error, Get, IntoBytes, KeepAlive,
    KeepAliveState, Leaders, Pages, Place, Put, ServerError, Snapshot, Txn, Watch, Watcher, Writes,
    authpb::{Permission, permission::Type},
    etcdserverpb as pb, mvccpb, prefix_end,
};
use pb::{
    range_request::{SortOrder, SortTarget},
    request_op::Request,
    watch_create_request::FilterType,
};

/// Sets every field of `ConnectOptions`, so that adding a field breaks this test's build.
fn options() -> ConnectOptions {
    ConnectOptions {
        call_deadline: Duration::from_secs(5),
        connect_timeout: Duration::from_millis(500),
        hedge_after: Duration::from_millis(150),
        keepalive_interval: Duration::from_secs(6),
        keepalive_timeout: Duration::from_secs(2),
        writes: Writes::ToLeader,
        streams: false,
    }
}

/// Matches every variant and field of `Error`, so that adding either breaks this test's build.
fn kind(error: &Error) -> String {
    match error {
        Error::Server { code, text, row } => {
            let (code, row): (&Code, &Option<ServerError>) = (code, row);
            format!("{} {text} {row:?}", *code as i32)
        }
        Error::Compacted { compact_revision } => compact_revision.to_string(),
        Error::Unavailable { cause } | Error::Timeout { cause } | Error::UnknownOutcome { cause } => cause.clone(),
        Error::BadEndpoint { endpoint, cause } => format!("{endpoint} {cause}"),
    }
}

async fn backups(client: &Client) -> Result<(), Error> {
    let mut snapshot: Snapshot = client.snapshot().await?;
    let _: Option<Result<Bytes, Error>> = snapshot.next().await;
    let _: (Option<u64>, &str) = (snapshot.bytes_left(), snapshot.version());
    Ok(())
}

async fn pages(client: &Client) -> Result<(), Error> {
    let _: Bytes = client.page("/metrics").await?;
    Ok(())
}

async fn queues(client: &Client) -> Result<(), Error> {
    let mut place: Place = client.queue("name", "value", 10).await?;
    let _: () = place.wait().await?;
    let _: () = place.proclaim("value").await?;
    let _: (&Bytes, i64) = (place.key(), place.revision());
    let _: Error = place.lost().await;
    let _: () = place.leave().await?;
    let mut leaders: Leaders = client.leaders("name");
    let _: Option<mvccpb::KeyValue> = leaders.changed().await?;
    Ok(())
}

fn assert_thread_safe<T: Send + Sync + Unpin + std::fmt::Debug + 'static>() {}

async fn keys(client: &Client) -> Result<(), Error> {
    let put: Put<'_> = client.put("k", "v").lease(1).prev_kv().ignore_value().ignore_lease();
    let _: pb::PutResponse = put.clone().send().await?;
    let get: Get<'_> = client.get("k").prefix().from_key().range_end("z").limit(1).revision(1);
    let _: pb::RangeResponse = get.clone().send().await?;
    let mut pages: Pages<'_> = get.pages(100);
    let _: Option<Result<pb::RangeResponse, Error>> = pages.next().await;
    let delete: Delete<'_> = client.delete("k").prefix().from_key().range_end("z").prev_kv();
    let _: pb::DeleteRangeResponse = delete.clone().send().await?;
    let _: pb::CompactionResponse = client.compact(1).await?;
    let physical = pb::CompactionRequest {
        revision: 1,
        physical: true,
    };
    let _: pb::CompactionResponse = client.compact_with(physical).await?;
    let txn: Txn<'_> = client.txn();
    let _: pb::TxnResponse = txn.clone().send().await?;
    let _: pb::TxnResponse = client.txn_with(txn.clone().into_request()).await?;
    let _: (pb::PutResponse, pb::RangeResponse) = (put.await?, client.get("k").await?);
    let _: (pb::DeleteRangeResponse, pb::TxnResponse) = (delete.await?, txn.await?);
    Ok(())
}

async fn watches(client: &Client) -> Result<(), Error> {
    let watch: Watch<'_> = client.watch("k").prefix().from_key().range_end("z");
    let watch = watch.start_revision(1).prev_kv().progress_notify();
    let _: Watcher = watch.clone().await?;
    let mut watcher: Watcher = watch.filter(FilterType::Noput).open().await?;
    watcher.request_progress();
    let _: (i64, pb::ResponseHeader) = (watcher.next_revision(), watcher.last_header());
    if let Some(batch) = watcher.next().await {
        let Batch { header, events } = batch?;
        let _: (pb::ResponseHeader, Vec<mvccpb::Event>) = (header, events);
    }
    Ok(())
}

async fn leases(client: &Client) -> Result<(), Error> {
    let granted: pb::LeaseGrantResponse = client.lease_grant(60).await?;
    let id = granted.id;
    let _: pb::LeaseGrantResponse = client.lease_grant_with(pb::LeaseGrantRequest { ttl: 60, id }).await?;
    let asked = pb::LeaseTimeToLiveRequest { id, keys: true };
    let _: pb::LeaseTimeToLiveResponse = client.lease_time_to_live(asked).await?;
    let _: pb::LeaseLeasesResponse = client.lease_list().await?;
    let _: pb::LeaseKeepAliveResponse = client.lease_keep_alive_once(id).await?;
    let mut kept: KeepAlive = client.lease_keep_alive(id);
    let _: KeepAliveState = kept.state();
    match kept.changed().await {
        Some(KeepAliveState::Starting) | None => {}
        Some(KeepAliveState::Alive(answer)) => assert_eq!(answer.id, id),
        Some(KeepAliveState::Lost(error)) => return Err(error),
    }
    kept.close().await;
    let _: pb::LeaseRevokeResponse = client.lease_revoke(id).await?;
    Ok(())
}

async fn members(client: &Client) -> Result<(), Error> {
    let _: pb::MemberListResponse = client.member_list().await?;
    let own = pb::MemberListRequest { linearizable: false };
    let _: pb::MemberListResponse = client.member_list_with(own).await?;
    let _: pb::StatusResponse = client.status().await?;
    let _: pb::HashKvResponse = client.hash_kv(0).await?;
    let _: pb::AlarmResponse = client.alarms().await?;
    let _: pb::MoveLeaderResponse = client.move_leader(1).await?;
    Ok(())
}

async fn membership_changes(client: &Client) -> Result<(), Error> {
    let added: pb::MemberAddResponse = client.member_add(["http://10.0.0.4:2380"], true).await?;
    let id = added.member.unwrap_or_default().id;
    let _: pb::MemberPromoteResponse = client.member_promote(id).await?;
    let _: pb::MemberUpdateResponse = client.member_update(id, ["http://10.0.0.5:2380"]).await?;
    let _: pb::MemberRemoveResponse = client.member_remove(id).await?;
    Ok(())
}

async fn users(client: &Client) -> Result<(), Error> {
    let _: pb::AuthUserAddResponse = client.user_add("a", "secret").await?;
    let _: pb::AuthUserAddResponse = client.user_add_without_password("b").await?;
    let _: pb::AuthUserChangePasswordResponse = client.user_change_password("a", "secret").await?;
    let _: (pb::AuthUserListResponse, pb::AuthUserGetResponse) =
        (client.user_list().await?, client.user_get("a").await?);
    let _: pb::AuthUserGrantRoleResponse = client.user_grant_role("a", "r").await?;
    let _: pb::AuthUserRevokeRoleResponse = client.user_revoke_role("a", "r").await?;
    let _: pb::AuthUserDeleteResponse = client.user_delete("a").await?;
    let _: pb::AuthRoleAddResponse = client.role_add("r").await?;
    let _: (pb::AuthRoleListResponse, pb::AuthRoleGetResponse) =
        (client.role_list().await?, client.role_get("r").await?);
    let permission = Permission {
        perm_type: Type::Readwrite.into(),
        key: "k".into(),
        range_end: prefix_end(b"k"),
    };
    let _: pb::AuthRoleGrantPermissionResponse = client.role_grant_permission("r", permission).await?;
    let _: pb::AuthRoleRevokePermissionResponse = client.role_revoke_permission("r", b"k", b"l").await?;
    let _: pb::AuthRoleDeleteResponse = client.role_delete("r").await?;
    let _: (pb::AuthEnableResponse, pb::AuthStatusResponse) =
        (client.auth_enable().await?, client.auth_status().await?);
    let _: pb::AuthDisableResponse = client.auth_disable().await?;
    Ok(())
}

#[tokio::test]
async fn program_of_the_last_release_compiles_and_builds_the_same_requests() {
    assert_thread_safe::<(Client, Watcher, KeepAlive, Place, Leaders, Error)>();
    let brief = ConnectOptions {
        call_deadline: Duration::from_millis(100),
        writes: Writes::ToEndpoints,
        ..ConnectOptions::default()
    };
    assert_eq!(format!("{:?}", ConnectOptions::default()), format!("{:?}", options()));
    let builder: ClientBuilder = Client::builder().endpoints(["127.0.0.1:1"]).options(brief.clone());
    let _: Client = builder.clone().lazy().unwrap();
    let _: (ClientBuilder, ClientBuilder) = (builder.clone().user("a", "secret"), builder.clone().token("t"));
    assert!(builder.connect().await.is_err());
    let patient: Client = Client::lazy(["127.0.0.1:1"], options().for_dipper_only()).unwrap();
    assert_eq!(patient.endpoints().collect::<Vec<_>>(), ["127.0.0.1:1"]);

    let sort = patient.get("a").prefix().sort(SortTarget::Mod, SortOrder::Descend);
    let get: pb::RangeRequest = sort.serializable().keys_only().count_only().into_request();
    assert_eq!((get.key.as_ref(), get.range_end), (&b"a"[..], prefix_end(b"a")));
    assert!(get.serializable && get.keys_only && get.count_only);
    let get = patient
        .get("a")
        .mod_revisions(1, 2)
        .create_revisions(3, 4)
        .into_request();
    assert_eq!((get.min_mod_revision, get.max_create_revision), (1, 4));
    let put: pb::PutRequest = patient.put(vec![1], String::from("v")).into_request();
    let delete: pb::DeleteRangeRequest = patient.delete("a").into_request();
    assert_eq!((put.value, delete.key), ("v".into(), "a".into()));

    let version: Comparison<i64> = Compare::version("k");
    let conditions: [Compare; 5] = [
        version.equal(0),
        Compare::create_revision("k").greater(0),
        Compare::mod_revision("k").less(9),
        Compare::lease("k").not_equal(1).prefix(),
        Compare::value("k").equal("v").range_end("z"),
    ];
    let txn = conditions.into_iter().fold(patient.txn(), Txn::when);
    let txn = txn.then_put("k", "v").then_get("k").then_delete("k").or_else_get("k");
    let nested = Request::RequestTxn(txn.clone().into_request());
    let txn: pb::TxnRequest = txn.then(nested.clone()).or_else(nested).into_request();
    assert_eq!((txn.compare.len(), txn.success.len(), txn.failure.len()), (5, 4, 2));

    // Nothing listens on this port. Every call is type-checked, and the first call of each group fails.
    let client: Client = Client::lazy(["127.0.0.1:1"], brief.clone()).unwrap();
    let client = client.with_deadline(Duration::from_millis(50));
    let failures = [
        Client::connect(["127.0.0.1:1"], brief).await.map(drop),
        keys(&client).await,
        watches(&client).await,
        leases(&client).await,
        members(&client).await,
        membership_changes(&client).await,
        users(&client).await,
        backups(&client).await,
        pages(&client).await,
        queues(&client).await,
        client.disarm_alarms().await.map(drop),
        client.defragment().await.map(drop),
    ];
    for failure in failures {
        let error = failure.unwrap_err();
        assert!(!error.is_unknown_outcome() && error.row().is_none(), "{error}");
        assert!(!kind(&error).is_empty());
    }
}

#[expect(dead_code, reason = "this only has to compile")]
async fn locks_elections_and_namespaces(client: &Client) -> Result<(), Error> {
    use dipper_client::{Election, Leadership, Lock, LockGuard};

    let client: Client = client.namespace("prefix/");
    let lock: Lock<'_> = client.lock("name").ttl(10);
    let _: LockGuard = lock.clone().acquire().await?;
    let guard: LockGuard = lock.await?;
    let _: (Compare, &Bytes) = (guard.is_owner(), guard.key());
    let _: (i64, i64, Error) = (guard.fencing_token(), guard.lease_id(), guard.lost().await);
    let _: () = guard.unlock().await?;

    let election: Election = client.election("name").ttl(10);
    let _: (Option<mvccpb::KeyValue>, Leaders) = (election.leader().await?, election.observe());
    let leader: Leadership = election.campaign("value").await?;
    let _: () = leader.proclaim("value").await?;
    let _: (Compare, &Bytes) = (leader.is_leader(), leader.key());
    let _: (i64, i64, Error) = (leader.fencing_token(), leader.lease_id(), leader.lost().await);
    leader.resign().await
}

#[expect(dead_code, reason = "this only has to compile")]
fn auto_sync(builder: ClientBuilder) -> Result<Vec<String>, Error> {
    let builder: ClientBuilder = builder.auto_sync(Duration::from_secs(30));
    Ok(builder.lazy()?.active_endpoints())
}

#[expect(dead_code, reason = "this only has to compile")]
async fn zones(client: &Client) -> Result<(), Error> {
    use dipper_client::cluster::{ZoneListRequest, ZoneListResponse, ZoneMember};

    let _: Vec<ZoneMember> = client.zone_list().await?.members;
    let _: ZoneListResponse = client.zone_list_with(ZoneListRequest::default()).await?;
    let _: ZoneListResponse = client.zone_prefer(["a", "b"]).await?;
    let _: ZoneListResponse = client.zone_drain("a").await?;
    let _: ZoneListResponse = client.zone_undrain("a").await?;
    Ok(())
}

/// Checks that the futures of calls can be spawned.
#[expect(dead_code, reason = "this only has to compile")]
fn calls_are_send(client: Client, key: String) {
    use dipper_client::{Cache, CacheView, Registration, TestCluster, TestServer};

    assert_thread_safe::<(Cache, CacheView, Registration, TestCluster, TestServer)>();
    tokio::spawn(TestServer::start());
    tokio::spawn(async move {
        client.cache(&key).await?.wait_for(1).await;
        client.register(&key, b"v").await?.deregister().await?;
        client.update(&key, |old| old.map(<[u8]>::to_vec)).await?;
        client.update("k", |_| Some("v")).await?;
        client.txn().then(client.put(&key, "v")).await?;
        client.election("name").campaign("v").await?.proclaim("v").await?;
        client.queue("name", "v", 1).await?.proclaim("v").await?;
        client.connection_state().await;
        client.try_lock(&key).await?;
        let key = &key;
        let registration = client.register(key, "v").wait_for_ready().await?;
        registration.set_value(key, "w").await?;
        client.election("name").observe().changed().await?;
        let update = client.stm().when(Compare::value(key).equal(key));
        update.run(|keys| async move { keys.get(key).await }).await?;
        client.put(key, "v").if_value("old").await
    });
}

/// Matches every variant of the other exhaustive enums, so that adding one breaks this test's build.
#[expect(dead_code, reason = "this only has to compile")]
fn enums(event: &dipper_client::CacheEvent, swap: &dipper_client::Swap) {
    use dipper_client::{CacheEvent, Swap};

    let (CacheEvent::Reset(_) | CacheEvent::Changed(_)) = event;
    let (Swap::Written(_) | Swap::Conflict(_)) = swap;
}

#[test]
#[allow(
    clippy::needless_borrows_for_generic_args,
    reason = "the manual shows these references"
)]
fn every_documented_type_of_key_gives_the_same_comparison() {
    fn compare(key: impl IntoBytes + Clone) -> Compare {
        Compare::value(key.clone()).equal(key)
    }
    let owned = String::from("k");
    let borrowed: &str = &owned;
    for found in [
        compare(owned.clone()),
        compare(vec![b'k']),
        compare(Box::<[u8]>::from(*b"k")),
        compare(Bytes::from("k")),
        compare(BytesMut::from("k")),
        compare(b"k"),
        compare(&b"k"[..]),
        compare(&owned),
        compare(&borrowed),
        compare(&borrowed.as_bytes()),
        compare(&Box::<str>::from("k")),
        compare(&Arc::<str>::from("k")),
        compare(&Cow::from("k")),
        compare(&vec![b'k']),
        compare(&Bytes::from("k")),
    ] {
        assert_eq!(found, compare("k"));
        assert_ne!(found, compare("other"));
    }
    assert_eq!(Compare::version("k").less(1_u8), Compare::version("k").less(1_i64));
}
