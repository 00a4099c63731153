//! The users of a standby: it takes the source's, and a fill neither locks its command out nor disables authentication.

use std::fs;

use dipper_client::{Client, Reason, ServerError};
use testkit::{
    Cluster, Kind,
    copies::{State, add_lease_and_user},
    text::assert_contains,
};

use super::{
    archive::await_revision,
    follow::{Following, fill},
    members::{dipperctl, refusal, wait_for_async},
    move_limits::Single,
};

const FAST_HASHES: &str = "--bcrypt-cost=4";
const AS_ROOT: [&str; 2] = ["--user=root:secret", "--dest-user=root:secret"];
const LOGINS: [(&str, &str); 5] = [
    ("root", "secret"),
    ("app", "app"),
    ("app", "new"),
    ("app", "last"),
    ("gone", "gone"),
];

fn client(cluster: &Single, name: &str, password: &str) -> Client {
    let builder = Client::builder().endpoints([&cluster.url]).user(name, password);
    builder.lazy().unwrap().with_deadline(cluster.client.deadline())
}

async fn enable_auth(cluster: &Single, password: &str) -> Client {
    cluster.client.user_add("root", password).await.unwrap();
    cluster.client.user_grant_role("root", "root").await.unwrap();
    cluster.client.auth_enable().await.unwrap();
    client(cluster, "root", password)
}

async fn accepts(cluster: &Single, name: &str, password: &str) -> bool {
    cluster.client.authenticate(name, password).await.is_ok()
}

async fn assert_users_follow(kind: Kind) {
    let source = Single::of(Cluster::start(kind, 1, &[FAST_HASHES]));
    source.client.put("app", "1").await.unwrap();
    for name in ["app", "gone"] {
        add_lease_and_user(&source.url, name);
    }
    let standby = source.standby(&[FAST_HASHES], &[]);
    let following = Following::start(&[&["--endpoints", &source.url, &standby.url], &AS_ROOT[..]].concat());
    let root = enable_auth(&source, "secret").await;
    wait_for_async("authentication", async || accepts(&standby, "gone", "gone").await).await;
    let token = standby.client.authenticate("app", "app").await.unwrap().token;
    let holder = Client::builder()
        .endpoints([&standby.url])
        .token(&token)
        .lazy()
        .unwrap();
    holder.get("app").await.unwrap();

    root.user_change_password("app", "new").await.unwrap();
    wait_for_async("the password", async || accepts(&standby, "app", "new").await).await;
    holder.get("app").await.unwrap_err();
    root.user_delete("gone").await.unwrap();
    wait_for_async("the revocation", async || !accepts(&standby, "gone", "gone").await).await;
    drop(following);

    // Equal auth revisions must not hide different passwords.
    root.user_change_password("app", "last").await.unwrap();
    let standby_root = client(&standby, "root", "secret");
    standby_root.user_change_password("root", "secret").await.unwrap();
    let expected = State::with_logins(&source.url, &LOGINS);
    dipperctl(
        &[
            &["move", "--max-pause=1m", "--endpoints", &source.url, &standby.url],
            &AS_ROOT[..],
        ]
        .concat(),
    );
    State::with_logins(&standby.url, &LOGINS).assert_copies(&expected);
    assert!(accepts(&standby, "app", "last").await);
}

#[tokio::test]
async fn standby_follows_users_and_passwords() {
    assert_users_follow(Kind::Dipper).await;
}

#[tokio::test]
#[ignore = "make test-compat: needs etcd 3.4 and 3.7"]
async fn standby_follows_the_users_and_passwords_of_an_etcd() {
    for kind in [Kind::etcd(), Kind::etcd_37()] {
        assert_users_follow(kind).await;
    }
}

#[tokio::test]
async fn standby_refuses_changes_of_users_except_those_that_let_follow_log_in() {
    let source = Single::of(Cluster::start(Kind::Dipper, 1, &[FAST_HASHES]));
    source.client.put("app", "1").await.unwrap();
    add_lease_and_user(&source.url, "app");
    enable_auth(&source, "secret").await;
    let standby = source.standby(&[FAST_HASHES], &AS_ROOT);
    let root = client(&standby, "root", "secret");
    for result in [
        root.role_add("new").await.map(drop),
        root.user_add("new", "new").await.map(drop),
        root.user_grant_role("app", "root").await.map(drop),
        root.user_change_password("app", "new").await.map(drop),
        root.user_delete("app").await.map(drop),
    ] {
        assert_eq!(result.unwrap_err().reason(), Some(Reason::ReadOnly));
    }
    root.auth_disable().await.unwrap();
    standby.client.user_change_password("root", "rotated").await.unwrap();
    standby.client.auth_enable().await.unwrap();

    dipperctl(&["follow", "--end", "--force", "--dest-user=root:rotated", &standby.url]);
    client(&standby, "root", "rotated").role_add("new").await.unwrap();
}

#[tokio::test]
async fn fill_that_would_lock_its_command_out_is_refused() {
    let directory = tempfile::tempdir().unwrap();
    let archive = directory.path().display().to_string();
    let source = Single::of(Cluster::start(
        Kind::Dipper,
        1,
        &[FAST_HASHES, &format!("--backup-to={archive}")],
    ));
    add_lease_and_user(&source.url, "app");
    enable_auth(&source, "secret").await.put("a", "1").await.unwrap();
    await_revision(&archive, 2);
    let [open, secured] = [(); 2].map(|()| Single::of(Cluster::start(Kind::Dipper, 1, &[FAST_HASHES])));
    let own_root = enable_auth(&secured, "own").await;
    for from in [["--endpoints", &source.url], ["--from", &archive]] {
        for (destination, option, reason) in [
            (&open, "--refill", "Add --dest-user"),
            (&open, "--dest-user=root:wrong", "lock this command out"),
            (&open, "--dest-user=app:app", "lock this command out"),
            (&open, "--dest-user=absent:any", "lock this command out"),
            (&secured, "--dest-user=root:own", "lock this command out"),
        ] {
            let output = refusal(&[&["follow", AS_ROOT[0], option, &destination.url], &from[..]].concat());
            assert_contains(&output, reason);
            assert!(
                !output.contains("Downloading") && !output.contains("Loading"),
                "{output}"
            );
        }
    }
    own_root.user_change_password("root", "secret").await.unwrap();
    let expected = State::with_logins(&source.url, &LOGINS);
    for (destination, from) in [(&open, ["--from", &archive]), (&secured, ["--endpoints", &source.url])] {
        fill(&[&from[..], &AS_ROOT, &[&destination.url]].concat());
        State::with_logins(&destination.url, &LOGINS).assert_copies(&expected);
    }
}

#[tokio::test]
async fn initial_root_user_is_created_again_after_a_move_from_a_source_without_users() {
    let source = Single::start(Kind::Dipper);
    source.client.put("a", "1").await.unwrap();
    let file = source.cluster.directory().join("password");
    fs::write(&file, "a-long-password").unwrap();
    let flag = format!("--initial-root-password-file={}", file.display());
    let mut cluster = Cluster::prepare_dipper(1, &[FAST_HASHES, &flag]);
    cluster.start_all_and_probe("/readyz");
    let destination = Single::of(cluster);
    let root = client(&destination, "root", "a-long-password");
    root.auth_disable().await.unwrap();
    dipperctl(&["--endpoints", &source.url, "move", "--max-pause=1m", &destination.url]);
    wait_for_async("the root user", async || {
        accepts(&destination, "root", "a-long-password").await
    })
    .await;
    let refused = destination.client.get("a").await.unwrap_err();
    assert_eq!(refused.row(), Some(&ServerError::UserEmpty));
    assert_eq!(root.get("a").await.unwrap().count, 1);
}
