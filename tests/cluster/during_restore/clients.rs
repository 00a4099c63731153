//! Caches, leases, locks, elections and registrations, of `dipper-client` and of the server.

use std::{thread, time::Duration};

use dipper_client::{Error, RegistrationState, ServerError};
use proto::v3lockpb::{LockRequest, lock_client::LockClient};
use testkit::{http::ask, rpc::runtime, site::WITHIN};

use super::*;

fn within<F: IntoFuture>(future: F) -> F::Output {
    block_on(async { tokio::time::timeout(WITHIN, future).await.expect("timed out") })
}

#[test]
fn helpers_of_the_client_recover_from_a_restore() {
    let site = Site::new(3, &[]).start();
    // These calls time out while the cluster is closed.
    let client = &site.client(0).with_deadline(Duration::from_secs(3));
    fill(&site, 0, "saved");
    let released = within(client.lock("released").ttl(3)).unwrap();
    let early = within(client.register("services/early", "1").ttl(30)).unwrap();
    let backup = save(&site);
    within(released.unlock()).unwrap();
    fill(&site, 0, "lost");
    let cache = within(client.cache("only/")).unwrap();
    let idle = within(client.cache("idle/")).unwrap();
    let lock = within(client.lock("lock").ttl(9)).unwrap();
    let election = client.election("election").ttl(9);
    let leadership = within(election.campaign("lost")).unwrap();
    let mut leaders = election.observe();
    assert!(within(leaders.changed()).unwrap().is_some());
    let late = within(client.register("services/late", "2").ttl(30)).unwrap();

    restore(&site, &format!("{backup} --lock-wait 1s"));

    for lost in [within(lock.lost()), within(leadership.lost())] {
        assert_eq!(lost.row(), Some(&ServerError::LeaseNotFound));
    }
    let revision = within(client.restores()).unwrap()[0].revision;
    within(cache.wait_for(revision));
    within(idle.wait_for(revision));
    let keys: Vec<_> = cache.view().entries().map(|kv| kv.key.clone()).collect();
    assert_eq!(keys, ["only/saved"]);
    while within(leaders.changed()).unwrap().is_some() {}
    let next = within(client.lock("lock")).unwrap();
    assert!(next.fencing_token() > lock.fencing_token());
    assert!(!within(client.txn().when(lock.is_owner())).unwrap().succeeded);
    assert_eq!(within(client.get("released/").prefix()).unwrap().count, 0);
    for (key, registration) in [("services/early", early), ("services/late", late)] {
        wait_for(key, || {
            let lease_id = within(client.get(key)).unwrap().kvs.first().map_or(0, |kv| kv.lease);
            registration.state() == RegistrationState::Registered { lease_id }
        });
    }
}

#[test]
fn kept_lock_stays_held_and_no_lease_expires_while_closed() {
    let site = Site::new(1, &[]).start();
    let client = site.client(0);
    let lock = within(client.lock("lock").ttl(10)).unwrap();
    let backup = save(&site);
    let unrenewed = within(client.lease_grant(3)).unwrap().id;
    within(client.put("leased", "").lease(unrenewed)).unwrap();
    let stalled = Stalled::close(&site);
    thread::sleep(Duration::from_secs(4));
    assert_eq!(within(client.get("leased")).unwrap().count, 1);
    stalled.take(Step::Abandon(true));
    wait_for("the expiry", || within(client.get("leased")).unwrap().count == 0);

    restore(&site, &format!("{backup} --short-leases keep"));
    within(client.lease_keep_alive_once(lock.lease_id())).unwrap();
    assert!(within(client.txn().when(lock.is_owner())).unwrap().succeeded);
    within(lock.unlock()).unwrap();
}

#[test]
fn ended_lock_is_not_renewed_and_blocks_others_until_it_expires() {
    let site = Site::new(3, &[]).start();
    let client = site.client(1);
    fill(&site, 0, "saved");
    let backup = save(&site);
    let lease = within(client.lease_grant(6)).unwrap().id;
    within(client.put(format!("name/{lease:x}"), "").lease(lease)).unwrap();
    restore(&site, &backup);
    assert_eq!(within(client.get("name/").prefix()).unwrap().count, 1);
    // A client that ignores the refusal must not keep its lock for ever.
    wait_for("the expiry", || {
        let refused = within(client.lease_keep_alive_once(lease)).unwrap_err();
        assert_eq!(refused.row(), Some(&ServerError::LeaseNotFound));
        within(client.get("name/").prefix()).unwrap().count == 0
    });
}

#[test]
fn watch_ends_only_when_a_list_works() {
    let site = Site::new(1, &[]).start();
    fill(&site, 0, "saved");
    let backup = save(&site);
    fill(&site, 0, "lost");
    let mut watcher = within(site.client(0).watch("key").open()).unwrap();
    let _command = restore_slowly(&site, &backup, 3);
    assert!(matches!(within(watcher.next()), Some(Err(Error::Compacted { .. }))));
    assert_eq!(site.cluster.rpc(0).get(b"key").unwrap().kvs[0].value, "saved");
}

/// Starts a `Lock` call with the credentials `token`, and waits until it is second in the queue.
fn spawn_waiter(site: &Site, token: Option<String>) -> tokio::task::JoinHandle<tonic::Status> {
    let client = site.client(0);
    let lease = within(client.lease_grant(600)).unwrap().id;
    let url = site.cluster.client_url(0).to_owned();
    let waiter = runtime().spawn(async move {
        let channel = tonic::transport::Channel::from_shared(url).unwrap().connect().await;
        let name = "name".into();
        let mut request = tonic::Request::new(LockRequest { name, lease });
        if let Some(token) = token {
            request.metadata_mut().insert("token", token.parse().unwrap());
        }
        LockClient::new(channel.unwrap()).lock(request).await.unwrap_err()
    });
    await_queue(site, 2);
    waiter
}

fn await_queue(site: &Site, length: i64) {
    wait_for("the length of the queue", || {
        within(site.client(0).get("name/").prefix()).unwrap().count == length
    });
}

#[test]
fn lock_call_that_a_restore_has_ended_leaves_the_queue() {
    let site = Site::new(1, &[]).start();
    let _held = within(site.client(0).lock("name").ttl(600)).unwrap();
    let waiter = spawn_waiter(&site, None);
    restore(&site, &format!("{} --lock-wait 1s", save(&site)));
    within(waiter).unwrap();
    await_queue(&site, 1);
}

#[test]
fn lock_call_whose_login_has_ended_leaves_the_queue() {
    let site = Site::new(1, &[]).with_auth().start();
    site.run(0, "user add waiter:secret");
    site.run(0, "user grant-role waiter root");
    let held = within(site.client(0).lock("name").ttl(600)).unwrap();
    let login = r#"{"name":"waiter","password":"secret"}"#;
    let response = ask(
        site.cluster.client_url(0),
        "POST",
        "/v3/auth/authenticate",
        "",
        login,
        1,
    );
    let response: serde_json::Value = serde_json::from_str(&response.lines.concat()).unwrap();
    let waiter = spawn_waiter(&site, Some(response["token"].as_str().unwrap().to_owned()));
    within(site.client(0).user_change_password("waiter", "new")).unwrap();
    within(held.unlock()).unwrap();
    within(waiter).unwrap();
    await_queue(&site, 0);
}
