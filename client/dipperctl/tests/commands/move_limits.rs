//! `move` and `follow` at the limits of the two clusters: request sizes, quotas, history, and the users of an etcd.

use std::time::Duration;

use dipper_client::{
    Client, ServerError,
    etcdserverpb::{AlarmType, alarm_request::AlarmAction, request_op::Request},
};
use testkit::{
    Cluster, Kind,
    copies::{State, add_lease_and_user},
    request,
};

use super::{
    follow::{Following, fill},
    members::{dipperctl, refusal, reopen_moved, wait_for_async},
};

/// A cluster of one member.
pub struct Single {
    pub cluster: Cluster,
    pub client: Client,
    pub url: String,
}

impl Single {
    pub fn start(kind: Kind) -> Self {
        Self::of(Cluster::start(kind, 1, &[]))
    }

    pub fn of(cluster: Cluster) -> Self {
        let url = cluster.endpoints();
        let client = Client::builder().endpoints(cluster.client_urls()).lazy().unwrap();
        let client = client.with_deadline(Duration::from_mins(1));
        Self { cluster, client, url }
    }

    /// Starts a Dipper with `flags`, and fills it with `follow` and its `options`.
    pub fn standby(&self, flags: &[&str], options: &[&str]) -> Self {
        let standby = Self::of(Cluster::start(Kind::Dipper, 1, flags));
        fill(&[&["--endpoints", &self.url, &standby.url], options].concat());
        standby
    }

    /// Starts a standby of this cluster, or an etcd from its snapshot.
    pub fn destination(&self, kind: &Kind, flags: &[&str]) -> Self {
        let Kind::Etcd { binary } = kind else {
            return self.standby(flags, &[]);
        };
        let mut cluster = Cluster::prepare(&std::env::temp_dir(), kind, 1, flags);
        let file = cluster.directory().join("snapshot").display().to_string();
        dipperctl(&["--endpoints", &self.url, "snapshot", "save", &file]);
        cluster.restore_all(&binary.with_file_name("etcdutl"), &["snapshot", "restore", &file]);
        // The health checks fail under an alarm.
        cluster.start_all_and_probe("/version");
        Self::of(cluster)
    }

    pub async fn raise(&self, alarm: AlarmType, member_id: u64) {
        let request = request::alarm(AlarmAction::Activate, member_id, alarm);
        self.client.alarm_with(request).await.unwrap();
    }

    pub async fn revision(&self) -> i64 {
        self.client.get("any").await.unwrap().header.unwrap().revision
    }

    /// Reopens this cluster after a move, and checks that `destination` has its whole state.
    pub fn assert_moved_to(&self, destination: &Self) {
        reopen_moved(&self.url, None);
        State::of(&destination.url).assert_copies(&State::of(&self.url));
    }

    pub fn move_to(&self, destination: &Self) {
        dipperctl(&["--endpoints", &self.url, "move", "--max-pause=1m", &destination.url]);
        self.assert_moved_to(destination);
    }

    pub fn refused_move_to(&self, destination: &Self) -> String {
        refusal(&["--endpoints", &self.url, "move", &destination.url])
    }
}

/// Writes revisions that are valid with the default limits, but whose events are not a valid request.
async fn write_irregular_revisions(client: &Client) {
    // 5 MB of events from a request of about 100 bytes.
    let lease = client.lease_grant(600).await.unwrap().id;
    let mut attach = client.txn();
    for number in 0..5 {
        let key = format!("large/{number}");
        client.put(key.clone(), vec![number; 1 << 20]).await.unwrap();
        let put = client.put(key, "").ignore_value().lease(lease);
        attach = attach.then(Request::RequestPut(put.into_request()));
    }
    attach.await.unwrap();

    let mut outer = client.txn();
    for group in 0..30 {
        let inner = (0..50).fold(client.txn(), |txn, key| {
            txn.then_put(format!("nested/{group}/{key}"), "v")
        });
        outer = outer.then(Request::RequestTxn(inner.into_request()));
    }
    outer.await.unwrap();

    let put = Request::RequestTxn(client.txn().then_put("brief", "v").into_request());
    let delete = Request::RequestTxn(client.txn().then_delete("brief").into_request());
    client.txn().then(put).then(delete).await.unwrap();

    for key in ["z/1", "z/2", "z/3"] {
        client.put(key, "old").await.unwrap();
    }
    let delete = Request::RequestDeleteRange(client.delete("z/").from_key().into_request());
    client.txn().then(delete).then_put("z/2", "new").await.unwrap();

    // A request has no space for this key twice.
    client.put(vec![b'k'; 900 << 10], "v").await.unwrap();
}

async fn assert_moves_irregular_revisions(from: Kind, to: &Kind) {
    let source = Single::start(from);
    source.client.put("a", "1").await.unwrap();
    add_lease_and_user(&source.url, "app");
    let destination = source.destination(to, &[]);
    write_irregular_revisions(&source.client).await;
    let last = source.revision().await;
    source.move_to(&destination);
    assert_eq!(destination.revision().await, last);
}

#[tokio::test]
async fn move_to_dipper_copies_revisions_that_exceed_request_limits() {
    assert_moves_irregular_revisions(Kind::Dipper, &Kind::Dipper).await;
}

#[tokio::test]
#[ignore = "make test-compat: needs etcd 3.7"]
async fn move_from_or_to_etcd_copies_revisions_that_exceed_request_limits() {
    assert_moves_irregular_revisions(Kind::etcd_37(), &Kind::Dipper).await;
    assert_moves_irregular_revisions(Kind::Dipper, &Kind::etcd_37()).await;
}

#[tokio::test]
#[ignore = "make test-compat: needs etcd 3.7"]
async fn move_fails_and_names_the_flag_to_raise_if_the_destination_request_limit_is_too_low() {
    let source = Single::start(Kind::Dipper);
    source.client.put("a", "1").await.unwrap();
    let destination = source.destination(&Kind::etcd_37(), &["--max-request-bytes=10000"]);
    source.client.put("a", vec![1; 20_000]).await.unwrap();
    let output = source.refused_move_to(&destination);
    assert!(output.contains("rejected revision 3"), "{output}");
    assert!(output.contains("--max-request-bytes=24"), "{output}");
    source.client.put("a", "2").await.unwrap();
}

async fn assert_nospace_stays_behind(to: &Kind) {
    let source = Single::start(Kind::Dipper);
    source.client.put("a", "1").await.unwrap();
    // A member would clear an alarm with its own ID, because it is not really full.
    source.raise(AlarmType::Nospace, 7).await;
    let destination = source.destination(to, &[]);
    let inherited = usize::from(matches!(to, Kind::Etcd { .. }));
    assert_eq!(destination.client.alarms().await.unwrap().alarms.len(), inherited);
    source.move_to(&destination);
    destination.client.put("a", "2").await.unwrap();
}

#[tokio::test]
async fn dipper_destination_accepts_writes_after_move_from_a_source_with_a_nospace_alarm() {
    assert_nospace_stays_behind(&Kind::Dipper).await;
}

#[tokio::test]
#[ignore = "make test-compat: needs etcd 3.7"]
async fn etcd_destination_accepts_writes_after_move_from_a_source_with_a_nospace_alarm() {
    assert_nospace_stays_behind(&Kind::etcd_37()).await;
}

#[tokio::test]
async fn move_to_a_full_destination_is_refused() {
    let source = Single::start(Kind::Dipper);
    let destination = source.destination(&Kind::Dipper, &["--quota-backend-bytes=100000"]);
    source.client.put("a", vec![1; 200_000]).await.unwrap();
    let output = source.refused_move_to(&destination);
    assert!(output.contains("the destination is out of space"), "{output}");
    assert!(output.contains("The source was not closed"), "{output}");
    source.client.put("a", "2").await.unwrap();
}

#[tokio::test]
#[ignore = "make test-compat: needs etcd 3.7"]
async fn move_to_etcd_fails_if_a_password_changed_after_the_snapshot() {
    let source = Single::start(Kind::Dipper);
    source.client.user_add("app", "leaked").await.unwrap();
    let destination = source.destination(&Kind::etcd_37(), &[]);
    source.client.user_change_password("app", "new").await.unwrap();
    let output = source.refused_move_to(&destination);
    assert!(output.contains("(a password"), "{output}");
    destination
        .client
        .user_change_password("app", "mistyped")
        .await
        .unwrap();
    assert!(source.refused_move_to(&destination).contains("--skip-check passwords"));
    let arguments = ["--endpoints", &source.url, "move", "--max-pause=1m", &destination.url];
    dipperctl(&[&arguments[..], &["--skip-check=passwords"]].concat());
}

async fn assert_compactions_are_followed(to: &Kind) {
    let source = Single::start(Kind::Dipper);
    source.client.put("a", "1").await.unwrap();
    let destination = source.destination(to, &[]);
    let mut following = Following::start(&["--endpoints", &source.url, &destination.url]);
    for _ in 0..20 {
        source.client.put("a", "2").await.unwrap();
    }
    following.wait_for_catch_up(&source.client, &destination.client).await;
    source.client.compact(15).await.unwrap();
    let read = async |revision| destination.client.get("a").revision(revision).await;
    wait_for_async("the compaction", async || {
        read(14)
            .await
            .is_err_and(|error| error.row() == Some(&ServerError::Compacted))
    })
    .await;
    read(15).await.unwrap();
    source.client.put("a", "3").await.unwrap();
    following.wait_for_catch_up(&source.client, &destination.client).await;
    State::of(&destination.url).assert_copies(&State::of(&source.url));
}

#[tokio::test]
async fn source_compactions_are_replicated_to_a_dipper_destination() {
    assert_compactions_are_followed(&Kind::Dipper).await;
}

#[tokio::test]
#[ignore = "make test-compat: needs etcd 3.7"]
async fn source_compactions_are_replicated_to_an_etcd_destination() {
    assert_compactions_are_followed(&Kind::etcd_37()).await;
}

#[tokio::test]
#[ignore = "make test-compat: needs etcd 3.7"]
async fn move_succeeds_even_if_source_history_exceeds_the_etcd_destination_quota() {
    let source = Single::start(Kind::Dipper);
    source.client.put("a", "1").await.unwrap();
    let destination = source.destination(&Kind::etcd_37(), &["--quota-backend-bytes=150000000"]);
    for _ in 0..1000 {
        source.client.put("a", vec![1; 200_000]).await.unwrap();
    }
    source.move_to(&destination);
    destination.client.put("a", "2").await.unwrap();
}
