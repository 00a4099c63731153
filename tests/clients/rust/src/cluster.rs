//! Tests the operator APIs: maintenance, membership and users.

use crate::{Outcome, assert_refused, connect, pairs, revision, urls};
use etcd_client::{
    AlarmAction, AlarmType, Client, ConnectOptions, Error, GetOptions, MemberAddOptions, MemberAddResponse, Permission,
    PermissionType, RoleRevokePermissionOptions,
};
use std::{collections::BTreeSet, time::Duration};

/// Returns one client per member.
async fn each() -> Result<Vec<Client>, Error> {
    let mut clients = Vec::new();
    for url in urls() {
        clients.push(Client::connect([url], None).await?);
    }
    Ok(clients)
}

pub async fn status_and_hashes(mut client: Client) -> Outcome {
    let latest = revision(client.put("hashed", "value", None).await?.header());
    let (mut leaders, mut hashes) = (BTreeSet::new(), BTreeSet::new());
    for mut member in each().await? {
        // The linearizable read ensures that the member has applied revision `latest` before it is asked for a hash.
        member.get("hashed", None).await?;
        let status = member.status().await?;
        assert!(status.version().starts_with("3.") && status.db_size() > 0, "{status:?}");
        assert!(
            status.raft_applied_index() > 0 && status.errors().is_empty(),
            "{status:?}"
        );
        leaders.insert(status.leader());
        hashes.insert(member.hash_kv(latest).await?.hash());
        member.defragment().await?;
    }
    assert_eq!((leaders.len(), hashes.len()), (1, 1));
    Ok(())
}

pub async fn alarms(mut client: Client) -> Outcome {
    assert!(
        client
            .alarm(AlarmAction::Get, AlarmType::None, None)
            .await?
            .alarms()
            .is_empty()
    );
    let raised = client.alarm(AlarmAction::Activate, AlarmType::Nospace, None).await?;
    assert_eq!(
        raised.alarms().iter().map(|member| member.alarm()).collect::<Vec<_>>(),
        [AlarmType::Nospace]
    );
    assert_refused(
        client.put("alarm", "value", None).await,
        "etcdserver: mvcc: database space exceeded",
    );
    client.alarm(AlarmAction::Deactivate, AlarmType::Nospace, None).await?;
    client.put("alarm", "value", None).await?;
    Ok(())
}

pub async fn snapshot(mut client: Client) -> Outcome {
    client.put("saved", "a value that the snapshot contains", None).await?;
    let mut stream = client.snapshot().await?;
    let (mut saved, mut remaining) = (Vec::new(), 0);
    while let Some(part) = stream.message().await? {
        saved.extend_from_slice(part.blob());
        remaining = part.remaining_bytes();
    }
    assert_eq!(remaining, 0);
    let value = b"a value that the snapshot contains";
    assert!(saved.windows(value.len()).any(|bytes| bytes == value));
    Ok(())
}

pub async fn another_leader(mut client: Client) -> Outcome {
    let leader = client.status().await?.leader();
    let members = client.member_list().await?;
    let follower = members
        .members()
        .iter()
        .find(|member| member.id() != leader)
        .expect("three members");
    for mut member in each().await? {
        let status = member.status().await?;
        if status.header().map(|header| header.member_id()) == Some(leader) {
            member.move_leader(follower.id()).await?;
            assert_eq!(member.status().await?.leader(), follower.id());
            assert_refused(member.move_leader(leader).await, "etcdserver: not leader");
            return Ok(());
        }
    }
    panic!("no member has the leader's id {leader}")
}

/// Adds and removes a learner that never starts. A learner has no vote, so the quorum is not affected.
pub async fn members(mut client: Client) -> Outcome {
    let listed = client.member_list().await?;
    let found: BTreeSet<_> = listed
        .members()
        .iter()
        .flat_map(|member| member.client_urls().to_vec())
        .collect();
    assert_eq!(found, urls().into_iter().collect());

    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await?;
    let peer = format!("http://{}", listener.local_addr()?);
    let added = add_learner(&mut client, &peer).await?;
    let learner = added.member().expect("the new member");
    assert!(learner.is_learner() && added.member_list().len() == 4, "{added:?}");
    let early = client.member_promote(learner.id()).await;
    assert_refused(
        early,
        "etcdserver: can only promote a learner member which is in sync with leader",
    );
    let updated = client
        .member_update(learner.id(), [peer.replace("127.0.0.1", "localhost")])
        .await?;
    assert!(
        updated
            .members()
            .iter()
            .any(|member| member.peer_urls()[0].contains("localhost"))
    );
    assert_eq!(client.member_remove(learner.id()).await?.members().len(), 3);
    Ok(())
}

/// Adds a learner, retrying on failure: a cluster rejects new members until all its members have been connected for 5
/// s.
async fn add_learner(client: &mut Client, peer: &str) -> Result<MemberAddResponse, Error> {
    loop {
        let options = MemberAddOptions::new().with_is_learner();
        match client.member_add([peer], Some(options)).await {
            Err(Error::GRpcStatus(status)) if status.message() == "etcdserver: unhealthy cluster" => {
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
            answer => return answer,
        }
    }
}

pub async fn users(mut client: Client) -> Outcome {
    client.role_add("root").await?;
    client.user_add("root", "secret", None).await?;
    client.user_grant_role("root", "root").await?;
    client.role_add("reader").await?;
    client
        .role_grant_permission("reader", Permission::read("open/").with_prefix())
        .await?;
    let permissions = client.role_get("reader").await?.permissions();
    assert!(permissions[0].is_prefix() && permissions[0].get_type() == PermissionType::Read as i32);
    client.user_add("anna", "wrong", None).await?;
    client.user_change_password("anna", "right").await?;
    client.user_grant_role("anna", "reader").await?;
    assert_eq!(client.user_get("anna").await?.roles(), ["reader"]);
    client.put("open/a", "value", None).await?;
    client.auth_enable().await?;

    let login = |name, password| connect(Some(ConnectOptions::new().with_user(name, password)));
    assert_refused(client.get("open/a", None).await, "etcdserver: user name is empty");
    let wrong = login("anna", "wrong").await.map(drop);
    assert_refused(wrong, "etcdserver: authentication failed, invalid user ID or password");
    let denied = "etcdserver: permission denied";
    let mut anna = login("anna", "right").await?;
    let found = anna.get("open/", Some(GetOptions::new().with_prefix())).await?;
    assert_eq!(pairs(found.kvs()), ["open/a=value"]);
    assert_refused(anna.put("open/a", "other", None).await, denied);
    assert_refused(anna.get("closed", None).await, denied);
    assert_refused(anna.auth_disable().await, denied);

    let mut root = login("root", "secret").await?;
    let prefix = RoleRevokePermissionOptions::new().with_prefix();
    root.role_revoke_permission("reader", "open/", Some(prefix)).await?;
    assert_refused(anna.get("open/a", None).await, denied);
    root.auth_disable().await?;

    client.user_revoke_role("anna", "reader").await?;
    for name in client.user_list().await?.users() {
        client.user_delete(name).await?;
    }
    for name in client.role_list().await?.roles() {
        client.role_delete(name).await?;
    }
    client.put("open/a", "anybody", None).await?;
    Ok(())
}
