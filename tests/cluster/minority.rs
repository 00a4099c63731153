//! Quorum loss: two of three members get SIGKILL or SIGSTOP, and the survivor is either the leader or a follower.
//!
//! Writes and linearizable reads must fail at their deadline. Serializable reads keep working, and streams
//! that require a leader are closed. Once the members return, requests succeed again and watches have missed no event.

use std::time::{Duration, Instant};

use proto::etcdserverpb::{LeaseGrantRequest, LeaseKeepAliveRequest};
use testkit::{
    Cluster, Kind,
    load::{Outcome, Watcher, Write, Writers, assert_dense, assert_hashes_equal, history, judge},
    request::{self, IntoOp, RangeExt},
    rpc::{Rpc, block_on, runtime},
    text::assert_contains,
};
use tokio::{sync::mpsc, task::JoinHandle};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Request, Status};

/// The server's timeout for a request without a deadline.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(7);
/// Time allowed after a deadline for the error to reach the client.
const GRACE: Duration = Duration::from_millis(500);
/// Time from the loss of the leader until the member closes the streams that require a leader.
const STREAM_END: Duration = Duration::from_secs(5);
const STREAM_GRACE: Duration = Duration::from_secs(1);
/// Maximum latency of a response that should be immediate.
const AT_ONCE: Duration = Duration::from_millis(250);
const NO_LEADER: &str = "etcdserver: no leader";
/// The error for a write that was in flight when the quorum was lost.
const TIMED_OUT: &str = "etcdserver: request timed out";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fault {
    Killed,
    Stopped,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Survivor {
    Leader,
    Follower,
}

/// Whether a run includes the timing-sensitive checks, which need an idle machine. They cover response latency and
/// short client deadlines, and require some writes to be in flight when the fault occurs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Timing {
    Checked,
    Unchecked,
}

#[test]
fn leader_without_quorum_rejects_requests_and_recovers() {
    one_member_left(Fault::Killed, Survivor::Leader, Timing::Unchecked);
}

#[test]
fn follower_without_quorum_rejects_requests_and_recovers() {
    one_member_left(Fault::Stopped, Survivor::Follower, Timing::Unchecked);
}

#[test]
#[ignore = "make test-faults, alone: asserts latency"]
fn follower_rejects_requests_after_peers_are_killed() {
    one_member_left(Fault::Killed, Survivor::Follower, Timing::Checked);
}

#[test]
#[ignore = "make test-faults, alone: asserts latency"]
fn leader_rejects_requests_after_peers_are_killed() {
    one_member_left(Fault::Killed, Survivor::Leader, Timing::Checked);
}

#[test]
#[ignore = "make test-faults, alone: asserts latency"]
fn follower_rejects_requests_after_peers_are_paused() {
    one_member_left(Fault::Stopped, Survivor::Follower, Timing::Checked);
}

#[test]
#[ignore = "make test-faults, alone: asserts latency"]
fn leader_rejects_requests_after_peers_are_paused() {
    one_member_left(Fault::Stopped, Survivor::Leader, Timing::Checked);
}

#[test]
fn member_restarted_without_quorum_reports_no_leader_to_readiness_probes() {
    let mut cluster = Cluster::start(Kind::Dipper, 2, &[]);
    cluster.kill(0);
    cluster.kill(1);
    cluster.restart(0);
    let is_live = |cluster: &Cluster| matches!(cluster.http(0, "/livez"), Ok((200, _)));
    let deadline = Instant::now() + Duration::from_secs(30);
    cluster.await_condition(0, deadline, is_live).unwrap();
    let (status, body) = cluster.http(0, "/readyz").unwrap();
    assert_eq!(status, 503);
    assert_contains(&body, &format!("linearizable_read failed: {NO_LEADER}"));
}

fn one_member_left(fault: Fault, survivor: Survivor, timing: Timing) {
    let mut cluster = Cluster::start(Kind::Dipper, 3, &[]);
    let leader = cluster.await_leader(Duration::from_secs(10));
    let left = if survivor == Survivor::Leader {
        leader
    } else {
        (leader + 1) % 3
    };
    let urls = cluster.client_urls();
    let rpc = Rpc::connect(&urls[left]);
    rpc.put(b"kept", b"value").expect("a put to a complete cluster");
    let watcher = Watcher::start(&urls[left], 3);
    let watch_ends = open_watch(&rpc);
    let keep_alive_ends = open_keep_alive(&rpc);
    let writers = Writers::start(&urls[left..=left], 16);
    std::thread::sleep(Duration::from_millis(300));

    let gone_at = Instant::now();
    for other in (0..3).filter(|i| *i != left) {
        match fault {
            Fault::Killed => cluster.kill(other),
            Fault::Stopped => cluster.pause(other),
        }
    }
    std::thread::sleep(Duration::from_millis(20));
    let writers = std::thread::spawn(move || writers.stop());
    await_leaderless(&rpc, gone_at, timing);
    let answers = ask_everything(&rpc, timing);
    let required = ask_requiring_leader(&rpc);
    check_stream(watch_ends, "watch", gone_at, timing);
    check_stream(keep_alive_ends, "keep-alive", gone_at, timing);
    check_immediate_responses(&rpc, timing);
    required.check(timing);
    for answer in answers {
        answer.check(timing);
    }
    let writes = writers.join().expect("the writers end");
    check_in_flight_writes(&writes, gone_at, survivor, timing);
    assert!(
        watcher.lock().breaks.is_empty(),
        "a watch without hasleader broke: {:?}",
        watcher.lock().breaks
    );

    for other in (0..3).filter(|i| *i != left) {
        match fault {
            Fault::Killed => cluster.restart(other),
            Fault::Stopped => cluster.resume(other),
        }
    }
    cluster
        .await_ready(Duration::from_mins(1))
        .expect("all members serve again");
    check_afterwards(&urls, left, &writes, watcher);
}

/// Checks that the watch continued, and that the history has all acknowledged writes and no rejected ones.
fn check_afterwards(urls: &[String], left: usize, writes: &[Write], watcher: Watcher) {
    let rpc = Rpc::connect(&urls[left]);
    let last = rpc.put(b"load/end", b"end").expect("a put to a complete cluster again");
    let last = last.header.expect("a header").revision;
    let mut events = history(&urls[(left + 1) % 3], 3, last);
    assert_dense(&events, 3, last, "the history");
    watcher.await_revision(last, Duration::from_secs(20));
    let log = watcher.stop();
    assert!(
        log.breaks.is_empty(),
        "a watch without hasleader broke: {:?}",
        log.breaks
    );
    assert_eq!(log.events, events, "the watch's events differ from the history");
    events.pop();
    println!("{:?}", judge(writes, &events));
    assert_hashes_equal(urls, last);
}

fn await_leaderless(rpc: &Rpc, gone_at: Instant, timing: Timing) {
    let within = match timing {
        Timing::Checked => Duration::from_secs(3),
        Timing::Unchecked => Duration::from_mins(1),
    };
    while rpc.status().expect("Status needs no leader").leader != 0 {
        assert!(gone_at.elapsed() < within, "the member still reports a leader");
        std::thread::sleep(Duration::from_millis(5));
    }
    println!("leaderless after {:?}", gone_at.elapsed());
}

/// A request in flight.
struct PendingRequest {
    what: &'static str,
    deadline: Duration,
    answer: JoinHandle<(Duration, Result<(), Status>)>,
}

impl PendingRequest {
    /// Asserts that the request failed with "no leader". With `Timing::Checked`, also asserts that the request first
    /// waited for a leader and then failed by its deadline.
    fn check(self, timing: Timing) {
        let (took, answer) = block_on(self.answer).expect("a call does not panic");
        let status = answer.expect_err(self.what);
        println!(
            "{} with {:?}: {:?} after {took:?}",
            self.what,
            self.deadline,
            status.message()
        );
        assert_eq!(
            (status.code(), status.message()),
            (Code::Unavailable, NO_LEADER),
            "{} with {:?}",
            self.what,
            self.deadline
        );
        if timing == Timing::Unchecked {
            return;
        }
        let end = self.deadline;
        assert!(took <= end + GRACE, "{}: {took:?} for {end:?}", self.what);
        assert!(took >= end / 2, "{} did not wait for a leader: {took:?}", self.what);
    }
}

fn ask_everything(rpc: &Rpc, timing: Timing) -> Vec<PendingRequest> {
    // Set client deadlines only on an idle machine. On a loaded machine, a deadline can expire before the member's
    // error arrives.
    let given = match timing {
        Timing::Checked => vec![Some(Duration::from_secs(1)), Some(Duration::from_secs(3)), None],
        Timing::Unchecked => vec![None],
    };
    given.into_iter().flat_map(|deadline| ask_with(rpc, deadline)).collect()
}

fn ask_with(rpc: &Rpc, deadline: Option<Duration>) -> Vec<PendingRequest> {
    let put = || request::put("refused", "");
    let range = request::get("kept");
    let delete = request::delete("kept");
    let txn = request::txn(vec![put().into_op()]);
    let compact = request::compact(2);
    let grant = LeaseGrantRequest { ttl: 60, id: 0 };
    let kv = || rpc.kv.clone();
    let lease = rpc.lease.clone();
    vec![
        start_request("put", deadline, put(), {
            let mut kv = kv();
            async move |r| kv.put(r).await.map(drop)
        }),
        start_request("range", deadline, range, {
            let mut kv = kv();
            async move |r| kv.range(r).await.map(drop)
        }),
        start_request("delete", deadline, delete, {
            let mut kv = kv();
            async move |r| kv.delete_range(r).await.map(drop)
        }),
        start_request("txn", deadline, txn, {
            let mut kv = kv();
            async move |r| kv.txn(r).await.map(drop)
        }),
        start_request("compact", deadline, compact, {
            let mut kv = kv();
            async move |r| kv.compact(r).await.map(drop)
        }),
        start_request("grant", deadline, grant, {
            let mut lease = lease;
            async move |r| lease.lease_grant(r).await.map(drop)
        }),
    ]
}

/// Sends a put with `hasleader` just after the leader was lost. etcd might not have noticed for another 2 s.
fn ask_requiring_leader(rpc: &Rpc) -> PendingRequest {
    let mut kv = rpc.kv.clone();
    let call = async move |put: Request<_>| kv.put(requiring_leader(put.into_inner())).await.map(drop);
    PendingRequest {
        deadline: Duration::from_secs(2),
        ..start_request("put with hasleader", None, request::put("refused", ""), call)
    }
}

fn start_request<R, C, F>(what: &'static str, deadline: Option<Duration>, message: R, call: C) -> PendingRequest
where
    C: FnOnce(Request<R>) -> F,
    F: Future<Output = Result<(), Status>> + Send + 'static,
{
    let mut request = Request::new(message);
    if let Some(deadline) = deadline {
        request.set_timeout(deadline);
    }
    let response_future = call(request);
    let answer = runtime().spawn(async move {
        let began = Instant::now();
        let answer = response_future.await;
        (began.elapsed(), answer)
    });
    let deadline = deadline.unwrap_or(DEFAULT_TIMEOUT);
    PendingRequest { what, deadline, answer }
}

/// Checks that serializable reads succeed, and that requests with the `hasleader` metadata (which requires a leader)
/// are rejected immediately once the fault has outlasted a blip.
fn check_immediate_responses(rpc: &Rpc, timing: Timing) {
    let serializable = || request::get("kept").serializable();
    let began = Instant::now();
    let read = rpc.range(serializable()).expect("a serializable read needs no leader");
    assert_eq!(read.kvs.first().map(|kv| &kv.value[..]), Some(&b"value"[..]));
    let read_took = began.elapsed();

    let began = Instant::now();
    let (mut kv, mut watch, mut lease) = (rpc.kv.clone(), rpc.watch.clone(), rpc.lease.clone());
    let put = request::put("refused", "");
    let refused = [
        block_on(kv.put(requiring_leader(put))).map(drop),
        block_on(kv.range(requiring_leader(serializable()))).map(drop),
        block_on(watch.watch(requiring_leader(tokio_stream::pending()))).map(drop),
        block_on(lease.lease_keep_alive(requiring_leader(tokio_stream::pending()))).map(drop),
    ];
    for (answer, what) in refused
        .into_iter()
        .zip(["put", "serializable range", "watch", "keep-alive"])
    {
        let status = answer.expect_err("it requires a leader");
        assert_eq!(
            (status.code(), status.message()),
            (Code::Unavailable, NO_LEADER),
            "{what} with hasleader"
        );
    }
    if timing == Timing::Checked {
        let took = began.elapsed();
        assert!(read_took < AT_ONCE, "a serializable read took {read_took:?}");
        assert!(took < AT_ONCE, "refusals for hasleader took {took:?}");
    }
}

fn requiring_leader<T>(message: T) -> Request<T> {
    request::with_metadata(message, "hasleader", "true")
}

/// Task that returns the time and status with which a stream closed.
type End = JoinHandle<(Instant, Status)>;

fn open_watch(rpc: &Rpc) -> End {
    let mut client = rpc.watch.clone();
    let (requests, receiver) = mpsc::channel(1);
    let request = request::create_watch(request::watch("nothing"));
    let stream = block_on(async {
        requests.send(request).await.expect("the receiver lives");
        let mut stream = client
            .watch(requiring_leader(ReceiverStream::new(receiver)))
            .await?
            .into_inner();
        assert!(stream.message().await?.is_some_and(|response| response.created));
        Ok::<_, Status>(stream)
    });
    let mut stream = stream.expect("a watch on a complete cluster");
    runtime().spawn(async move {
        let _open = requests;
        loop {
            match stream.message().await {
                Ok(Some(_)) => {}
                Ok(None) => return (Instant::now(), Status::ok("ended without an error")),
                Err(status) => return (Instant::now(), status),
            }
        }
    })
}

fn open_keep_alive(rpc: &Rpc) -> End {
    let mut client = rpc.lease.clone();
    let (requests, receiver) = mpsc::channel(1);
    let stream = block_on(async {
        let id = client
            .lease_grant(LeaseGrantRequest { ttl: 60, id: 0 })
            .await?
            .into_inner()
            .id;
        requests
            .send(LeaseKeepAliveRequest { id })
            .await
            .expect("the receiver lives");
        let mut stream = client
            .lease_keep_alive(requiring_leader(ReceiverStream::new(receiver)))
            .await?
            .into_inner();
        assert!(stream.message().await?.is_some_and(|response| response.ttl == 60));
        Ok::<_, Status>(stream)
    });
    let mut stream = stream.expect("a keep-alive on a complete cluster");
    runtime().spawn(async move {
        let _open = requests;
        match stream.message().await {
            Ok(_) => (Instant::now(), Status::ok("ended without an error")),
            Err(status) => (Instant::now(), status),
        }
    })
}

/// Asserts that the stream was closed with "no leader" roughly `STREAM_END` after the quorum was lost.
fn check_stream(end: End, what: &str, gone_at: Instant, timing: Timing) {
    let (ended_at, status) = block_on(end).expect("the reader of a stream does not panic");
    let after = ended_at - gone_at;
    println!("{what} with hasleader ended after {after:?}: {}", status.message());
    assert_eq!(
        (status.code(), status.message()),
        (Code::Unavailable, NO_LEADER),
        "{what}"
    );
    if timing == Timing::Checked {
        assert!(after <= STREAM_END + STREAM_GRACE, "{what} ended after {after:?}");
    }
    assert!(after >= STREAM_END, "{what} closed too early: {after:?}");
}

/// Checks that every write was either acknowledged, or failed after the fault with an expected error. With
/// `Timing::Checked`, also checks that no write outlasted the server's timeout.
fn check_in_flight_writes(writes: &[Write], gone_at: Instant, survivor: Survivor, timing: Timing) {
    let mut outcome_counts = std::collections::BTreeMap::<&str, usize>::new();
    for write in writes {
        if timing == Timing::Checked {
            let took = write.ended - write.sent;
            assert!(took <= DEFAULT_TIMEOUT + GRACE, "{write:?} took {took:?}");
        }
        let text = match &write.outcome {
            Outcome::Acked(_) => "acknowledged",
            Outcome::Refused(text) | Outcome::Unknown(text) => text,
        };
        *outcome_counts.entry(text).or_default() += 1;
        let is_named = matches!(write.outcome, Outcome::Acked(_)) || text == NO_LEADER || text == TIMED_OUT;
        assert!(is_named, "unexpected error: {write:?}");
        assert!(
            write.ended > gone_at || matches!(write.outcome, Outcome::Acked(_)),
            "failed before the fault: {write:?}"
        );
    }
    println!("{survivor:?}: {outcome_counts:?}");
    if timing == Timing::Unchecked {
        return;
    }
    assert!(
        outcome_counts.len() > 1,
        "no write was in flight when the quorum was lost"
    );
    if survivor == Survivor::Leader {
        let sent = writes
            .iter()
            .filter(|write| matches!(write.outcome, Outcome::Unknown(_)))
            .count();
        assert!(
            sent > 0,
            "no write was in the leader's log when the quorum was lost: {outcome_counts:?}"
        );
    }
}
