//! Following a live cluster or an archive, and the cases in which `follow` and `move` must fail.

use std::{
    io::{BufRead as _, BufReader},
    process::{Command, Stdio},
    time::{Duration, Instant},
};

use dipper_client::{Client, Code, Error, etcdserverpb::request_op::Request};
use rustix::process::{Pid, Signal, kill_process};
use testkit::{
    Kind,
    copies::{State, add_lease_and_user},
    process::KillOnDrop,
    proxy::Proxy,
};
use tokio::time::sleep;

use super::{
    archive::await_revision,
    members::{DIPPERCTL, Members, dipperctl, refusal, reopen_moved, wait_for_async},
    move_limits::Single,
};

/// Deadline of requests that may have to wait for a large revision or a password hash.
const TIMEOUT: Duration = Duration::from_mins(1);

/// A `dipperctl follow` process that is killed on drop.
pub struct Following(KillOnDrop);

impl Following {
    pub fn start(args: &[&str]) -> Self {
        let child = Command::new(DIPPERCTL).arg("follow").args(args).spawn().unwrap();
        Self(KillOnDrop(child))
    }

    pub fn has_failed(&mut self) -> bool {
        self.0.try_wait().unwrap().is_some_and(|status| !status.success())
    }

    /// Waits until the destination reaches the source's current revision, and returns that revision. Panics if the
    /// destination stops advancing.
    pub async fn wait_for_catch_up(&mut self, source: &Client, destination: &Client) -> i64 {
        let wanted = revision(source).await;
        let mut reached = 0;
        while reached < wanted {
            wait_for_async("the destination to advance", async || {
                assert_eq!(self.0.try_wait().unwrap(), None, "dipperctl follow exited");
                let before = std::mem::replace(&mut reached, revision(destination).await);
                reached > before
            })
            .await;
        }
        wanted
    }
}

pub async fn revision(client: &Client) -> i64 {
    client.get("any").await.unwrap().header.unwrap().revision
}

fn state_as_root(members: &Members) -> State {
    State::with_logins(&members.urls[0], &[("root", "secret"), ("root", "wrong")])
}

/// Writes revisions that delete too many keys to list in one request, and a put of nearly the maximum request size.
pub async fn write_large_revisions(client: &Client) {
    let lease = client.lease_grant(600).await.unwrap().id;
    let key = |number: usize| format!("many/{number:0200}");
    for first in (0..15_000).step_by(100) {
        let put = |number: usize| {
            client
                .put(key(number), "v")
                .lease(if number.is_multiple_of(5) { lease } else { 0 })
        };
        (first..first + 100)
            .fold(client.txn(), |txn, number| {
                txn.then(Request::RequestPut(put(number).into_request()))
            })
            .await
            .unwrap();
    }
    client.lease_revoke(lease).await.unwrap();
    let range = |from, to| client.delete(key(from)).range_end(key(to));
    let delete = |from, to| Request::RequestDeleteRange(range(from, to).into_request());
    // The put's key lies between the first two deleted ranges, and a key that is not deleted lies between the last two.
    let mixed = client
        .txn()
        .then_put(key(500), "between")
        .then(delete(0, 500))
        .then(delete(501, 1001))
        .then(delete(1002, 2500));
    mixed.await.unwrap();
    assert_eq!(range(2500, 15_000).await.unwrap().deleted, 10_000);
    client.put("large", vec![7; (3 << 19) - 200]).await.unwrap();
}

/// Runs `dipperctl follow` with `args` until it has filled its destination.
pub fn fill(args: &[&str]) {
    let mut command = Command::new("timeout");
    command.args(["20m", DIPPERCTL, "follow"]).args(args);
    let mut child = command.stderr(Stdio::piped()).spawn().unwrap();
    let mut messages = Vec::new();
    let mut lines = BufReader::new(child.stderr.take().unwrap()).lines().map(Result::unwrap);
    let is_filled = lines.any(|line| {
        messages.push(line.clone());
        line.starts_with("at revision")
    });
    // `timeout` passes the signal on, and waits for the command.
    kill_process(Pid::from_child(&child), Signal::TERM).unwrap();
    child.wait().unwrap();
    assert!(is_filled, "{args:?}: {messages:?}");
}

/// Starts three members, and fills them from the source that `args` select.
pub fn follower_of(args: &[&str]) -> Members {
    let destination = Members::of(&Kind::Dipper, &[]);
    fill(&[args, &[&destination.endpoints()]].concat());
    destination
}

/// Needs a multi-threaded runtime, so that the lease is renewed while the test thread blocks on `dipperctl`.
#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn standby_cluster_rejects_writes_and_keeps_leases_until_promoted() {
    let source = Members::start();
    let lease = source.client().lease_grant(3).await.unwrap().id;
    let renewals = source.client().lease_keep_alive(lease);
    source.client().put("held", "1").lease(lease).await.unwrap();
    let destination = follower_of(&["--endpoints", &source.endpoints()]);
    drop((renewals, source));
    let client = destination.client();
    let writes = [
        client.put("a", "1").await.err(),
        client.delete("held").await.err(),
        client.txn().then_put("a", "1").await.err(),
        client.lease_grant(5).await.err(),
        client.lease_revoke(lease).await.err(),
    ];
    for refused in writes {
        assert!(
            matches!(
                refused,
                Some(Error::Server {
                    code: Code::FailedPrecondition,
                    ..
                })
            ),
            "{refused:?}"
        );
    }
    sleep(Duration::from_secs(4)).await;
    assert_eq!(client.get("held").await.unwrap().count, 1);

    let opened = Instant::now();
    assert!(dipperctl(&["follow", "--end", &destination.endpoints()]).contains("after revision 1000000002"));
    client.put("a", "1").await.unwrap();
    wait_for_async("the leased key to be deleted", async || {
        client.get("held").await.unwrap().count == 0
    })
    .await;
    assert!(
        opened.elapsed() >= Duration::from_millis(2900),
        "the lease restarts with its full TTL"
    );
}

#[tokio::test]
async fn standby_cluster_copies_users_and_change_authors_from_an_archive() {
    let directory = tempfile::tempdir().unwrap();
    let archive = directory.path().display().to_string();
    let flag: &'static str = format!("--backup-to={archive}").leak();
    let source = Members::start_with(|_| flag);
    let client = source.client().with_deadline(TIMEOUT);
    client.put("first", "1").await.unwrap();
    await_revision(&archive, 2);
    let destination = follower_of(&["--from", &archive]);
    let to = destination.endpoints();
    let follow = || Following::start(&["--from", &archive, &to, "--dest-user=root:secret"]);
    let mut following = follow();
    client.user_add("root", "secret").await.unwrap();
    write_large_revisions(&client).await;
    let at_destination = destination.client().with_deadline(TIMEOUT);
    following.wait_for_catch_up(&client, &at_destination).await;

    drop(following);
    client.user_grant_role("root", "root").await.unwrap();
    client.auth_enable().await.unwrap();
    let [root, root_at_destination] = [&source, &destination].map(|members| {
        Client::builder()
            .endpoints(&members.urls)
            .user("root", "secret")
            .lazy()
            .unwrap()
            .with_deadline(TIMEOUT)
    });
    let lease = root.lease_grant(600).await.unwrap().id;
    root.put("last", "1").await.unwrap();
    let mut following = follow();
    following.wait_for_catch_up(&root, &root_at_destination).await;
    root.put("last", "2").await.unwrap();
    following.wait_for_catch_up(&root, &root_at_destination).await;
    state_as_root(&destination).assert_copies(&state_as_root(&source));
    assert!(
        destination.client().get("last").await.is_err(),
        "authentication is enabled at the destination too"
    );
    let leases = root_at_destination.lease_list().await.unwrap().leases;
    assert_eq!(leases.iter().map(|lease| lease.id).collect::<Vec<_>>(), [lease]);
    for (key, count) in [("last", 2), ("large", 1)] {
        // The destination may also warn that it lacks the history before its snapshot.
        let changes = |at: &str| {
            let output = dipperctl(&["--endpoints", at, "--user=root:secret", "-w=json", "history", key]);
            let changes = output.lines().filter(|line| line.starts_with('{'));
            changes.map(str::to_owned).collect::<Vec<_>>()
        };
        let expected = changes(&source.endpoints());
        assert_eq!(expected.len(), count);
        assert!(changes(&to) == expected, "the history of {key} differs");
    }
}

#[tokio::test]
async fn failed_move_leaves_the_source_writable() {
    let (source, unrelated) = (Members::start(), Members::start());
    let (client, from) = (source.client(), source.endpoints());
    client.put("a", "1").await.unwrap();
    unrelated.client().put("a", "2").await.unwrap();
    let destination = follower_of(&["--endpoints", &from]);
    let to = destination.endpoints();
    let assert_move_fails = async |args: &[&str], words: &str| {
        let output = refusal(&[&["move", "--endpoints"], args].concat());
        assert!(output.contains(words), "{args:?}: {output}");
        client.put("b", "1").await.unwrap();
        assert!(destination.client().put("b", "2").await.is_err());
    };
    assert_move_fails(&[&from, &unrelated.endpoints()], "holds data").await;
    assert_move_fails(&[&unrelated.endpoints(), &to], "the clusters differ: both have \"a\"").await;
    assert_move_fails(&[&to, &to], "the same cluster").await;
    assert_move_fails(
        &[&from, &to, "--max-pause=0s"],
        "The move was aborted; the source accepts writes",
    )
    .await;
    client.put("c", "1").await.unwrap();
    client.compact(revision(&client).await).await.unwrap();
    assert_move_fails(&[&from, &to], "the source has compacted").await;
}

#[tokio::test]
async fn source_and_destination_use_separate_credentials() {
    let source = Members::start();
    let (client, from) = (source.client(), source.endpoints());
    client.user_add("root", "secret").await.unwrap();
    client.user_grant_role("root", "root").await.unwrap();
    add_lease_and_user(&source.urls[0], "app");
    client.auth_enable().await.unwrap();
    let as_root = ["--endpoints", &from, "--user=root:secret"];
    let destination = follower_of(&[&as_root[..], &["--dest-user=root:secret"]].concat());
    let to = destination.endpoints();
    for command in ["move", "make-mirror"] {
        let output = refusal(&[&[command, &to, "--dest-user=root:wrong"], &as_root[..]].concat());
        assert!(output.contains("authentication failed"), "{command}: {output}");
    }
    dipperctl(&[&["put", "a", "1"], &as_root[..]].concat());
    let output = dipperctl(
        &[
            &["move", &to, "--dest-user=root:secret", "--max-pause=1m"],
            &as_root[..],
        ]
        .concat(),
    );
    assert!(output.contains("moved at revision 2"), "{output}");
    reopen_moved(&source.urls[0], Some(("root", "secret")));
    state_as_root(&destination).assert_copies(&state_as_root(&source));
}

#[tokio::test(flavor = "multi_thread")]
async fn standby_that_stops_right_after_opening_archives_its_writes_or_says_that_it_cannot() {
    let archive = tempfile::tempdir().unwrap();
    let archive = archive.path().display().to_string();
    let mut standby = Single::start(Kind::Dipper).destination(&Kind::Dipper, &[&format!("--backup-to={archive}")]);
    dipperctl(&["follow", "--end", "--force", "--bump-revision=0", &standby.url]);
    standby.client.put("a", "1").await.unwrap();
    assert!(standby.cluster.stop(0, TIMEOUT).success());
    if !standby
        .cluster
        .member(0)
        .log_text()
        .contains("cannot archive the last writes")
    {
        await_revision(&archive, 2);
    }
}

#[tokio::test]
async fn follow_continues_when_writes_to_the_destination_take_longer_than_the_command_timeout() {
    let source = Single::start(Kind::Dipper);
    let destination = source.destination(&Kind::Dipper, &[]);
    let link = Proxy::start(destination.url.trim_start_matches("http://"), Duration::ZERO);
    let mut following = Following::start(&["--endpoints", &source.url, "--command-timeout=1s", &link.url()]);
    // A write that times out is still applied, so only the one after it shows whether `follow` went on.
    for (key, round_trip_ms) in [("a", 0), ("b", 1_200), ("c", 1_200)] {
        link.set_round_trip_ms(round_trip_ms);
        source.client.put(key, "1").await.unwrap();
        following.wait_for_catch_up(&source.client, &destination.client).await;
    }
    State::of(&destination.url).assert_copies(&State::of(&source.url));
}

#[tokio::test]
async fn printed_lag_includes_changes_that_follow_has_not_received() {
    let source = Single::start(Kind::Dipper);
    let destination = source.destination(&Kind::Dipper, &[]);
    let link = Proxy::start(destination.url.trim_start_matches("http://"), Duration::ZERO);
    let mut command = Command::new(DIPPERCTL);
    command.args(["follow", "--endpoints", &source.url, &link.url()]);
    let mut following = Following(KillOnDrop(command.stderr(Stdio::piped()).spawn().unwrap()));
    let lines = BufReader::new(following.0.stderr.take().unwrap()).lines();
    let mut reports = lines.take(20).filter_map(|line| {
        let line = line.unwrap();
        let figures = line.strip_prefix("at revision ")?.strip_suffix(" behind the source")?;
        let (revision, lag) = figures.split_once(", ")?;
        Some([revision, lag].map(|figure| figure.parse::<i64>().unwrap()))
    });
    let first = revision(&source.client).await;
    assert_eq!(reports.next(), Some([first, 0]));

    // Each value fills a batch, so `follow` stops reading its watch after the first one.
    link.set_cut(true);
    for _ in 0..10 {
        source.client.put("a", vec![7; 500 << 10]).await.unwrap();
    }
    // The outage lasts one reporting interval, so that a report follows the first batch.
    sleep(Duration::from_secs(10)).await;
    link.set_cut(false);
    let [reached, lag] = reports.find(|report| *report != [first, 0]).unwrap();
    assert_eq!(reached + lag, first + 10, "at revision {reached}, {lag} behind");
}
