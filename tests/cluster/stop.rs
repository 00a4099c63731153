//! Graceful shutdown. No acknowledged write is lost, leadership is transferred, requests succeed or fail with a
//! retryable error, and the process exits within its time limit.

use std::{
    collections::BTreeMap,
    error::Error as _,
    fs,
    io::{self, Read as _, Write as _},
    net::TcpStream,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    thread,
    time::{Duration, Instant},
};

use proto::{Error, etcdserverpb::WatchResponse};
use rustix::{
    fs::{CWD, Mode, OFlags, mkfifoat},
    process::{Pid, Signal, getuid, kill_process},
};
use testkit::{
    Cluster, Kind, files, http_get,
    ports::Port,
    request::{self, WatchExt},
    rpc::{Rpc, block_on, runtime},
    text::{assert_contains, assert_lacks},
    wait::Wait,
};
use tonic::{Status, Streaming};

const LEADER_WITHIN: Duration = Duration::from_secs(20);
/// Time allowed beyond the shutdown limit for delivering the signal and reaping the process.
const SLACK: Duration = Duration::from_millis(500);
const WRITERS: usize = 16;

/// Closed-loop writers that record acknowledgements and errors until they are stopped. Each writer uses a single
/// member.
struct Load {
    stop: Arc<AtomicBool>,
    writers: Vec<thread::JoinHandle<Written>>,
}

/// One writer's results: acknowledged keys with their revisions, and errors.
type Written = (BTreeMap<String, i64>, Vec<Status>);

impl Load {
    fn on(cluster: &Cluster) -> Load {
        let stop = Arc::new(AtomicBool::new(false));
        let writers = (0..WRITERS)
            .map(|writer| {
                let (rpc, stop) = (cluster.rpc(writer % cluster.len()), Arc::clone(&stop));
                thread::spawn(move || write_until(&rpc, writer, &stop))
            })
            .collect();
        Load { stop, writers }
    }

    fn end(self) -> (BTreeMap<String, i64>, Vec<Status>) {
        self.stop.store(true, Ordering::Relaxed);
        let (mut acknowledged, mut failed) = (BTreeMap::new(), Vec::new());
        for writer in self.writers {
            let (own, errors) = writer.join().expect("a writer does not panic");
            acknowledged.extend(own);
            failed.extend(errors);
        }
        (acknowledged, failed)
    }
}

fn write_until(rpc: &Rpc, writer: usize, stop: &AtomicBool) -> (BTreeMap<String, i64>, Vec<Status>) {
    let (mut acknowledged, mut failed) = (BTreeMap::new(), Vec::new());
    for i in 0.. {
        if stop.load(Ordering::Relaxed) {
            break;
        }
        let key = format!("w{writer:02}-{i:06}");
        match rpc.put(key.as_bytes(), key.as_bytes()) {
            Ok(reply) => drop(acknowledged.insert(key, reply.header.map_or(0, |header| header.revision))),
            Err(status) => {
                failed.push(status);
                // Back off while the member is shutting down.
                thread::sleep(Duration::from_millis(20));
            }
        }
    }
    (acknowledged, failed)
}

fn assert_has_all(cluster: &Cluster, i: usize, acknowledged: &BTreeMap<String, i64>) {
    let all = request::range("w", "x");
    let reply = cluster.rpc(i).range(all).expect("a read of everything");
    let found: BTreeMap<String, i64> = reply
        .kvs
        .iter()
        .map(|kv| (String::from_utf8_lossy(&kv.key).into_owned(), kv.mod_revision))
        .collect();
    for (key, revision) in acknowledged {
        assert_eq!(found.get(key), Some(revision), "{key} was acknowledged");
    }
}

#[test]
fn leader_stopped_under_load_transfers_leadership_and_loses_no_writes() {
    let mut cluster = Cluster::start(Kind::Dipper, 3, &[]);
    cluster.await_leader(LEADER_WITHIN);
    let load = Load::on(&cluster);
    let mut terms = Vec::new();
    for _round in 0..2 {
        thread::sleep(Duration::from_millis(700));
        let leader = cluster.await_leader(LEADER_WITHIN);
        let from = cluster.member(leader).log_text().len();
        let began = Instant::now();
        cluster.member(leader).signal(Signal::TERM);
        let exit = cluster
            .member_mut(leader)
            .await_exit(raft_node::limits::STOP_MAX + SLACK);
        let took = began.elapsed();
        assert_eq!(exit.code(), Some(0), "{}", cluster.member(leader).log_tail());
        let output_text = files::log_from(cluster.member(leader), from);
        assert_contains(&output_text, "leadership handed over");
        assert_contains(&output_text, r#""msg":"stopped""#);
        let next = cluster.await_leader(LEADER_WITHIN);
        assert_ne!(next, leader);
        terms.push((took, began.elapsed()));
        cluster.restart_ready(leader);
    }
    let (acknowledged, failed) = load.end();
    println!(
        "stopped (and a leader known) after {terms:?}; {} writes, {} failed",
        acknowledged.len(),
        failed.len()
    );
    let mut texts: BTreeMap<String, usize> = BTreeMap::new();
    for status in &failed {
        *texts
            .entry(format!("{:?}: {}", status.code(), status.message()))
            .or_default() += 1;
    }
    println!("{texts:#?}");
    assert!(acknowledged.len() > 100, "hardly any load: {}", acknowledged.len());
    // Requests to the stopped member may fail with a connection error, or with hyper's cancellation error if the
    // connection closes just before they are sent. The leadership transfer must not cause any other failure.
    let is_local = |status: &Status| status.message() == "operation was canceled" || is_unprocessed(status);
    let elsewhere = failed
        .iter()
        .find(|status| status.code() != tonic::Code::Unavailable && !is_local(status));
    assert!(elsewhere.is_none(), "{elsewhere:?}");
    for i in 0..3 {
        assert_has_all(&cluster, i, &acknowledged);
    }
}

/// Returns whether the server's final HTTP/2 GOAWAY frame reported the request as unprocessed. tonic has no status code
/// for this case, so the error chain is searched.
fn is_unprocessed(status: &Status) -> bool {
    let sources = std::iter::successors(status.source(), |&error| error.source());
    sources
        .map(|error| format!("{error:?}"))
        .any(|error| error.contains("GoAway(b\"\", NO_ERROR, Remote)"))
}

#[test]
fn stopping_the_leader_fails_no_request_on_other_members() {
    let mut cluster = Cluster::start(Kind::Dipper, 3, &[]);
    let leader = cluster.await_leader(LEADER_WITHIN);
    let others = [(leader + 1) % 3, (leader + 2) % 3];
    let stop = Arc::new(AtomicBool::new(false));
    let writers: Vec<_> = (0..8)
        .map(|writer| {
            let (rpc, stop) = (cluster.rpc(others[writer % 2]), Arc::clone(&stop));
            thread::spawn(move || write_until(&rpc, writer, &stop))
        })
        .collect();
    thread::sleep(Duration::from_millis(500));
    assert!(cluster.stop(leader, raft_node::limits::STOP_MAX + SLACK).success());
    thread::sleep(Duration::from_millis(500));
    stop.store(true, Ordering::Relaxed);
    for writer in writers {
        let (acknowledged, failed) = writer.join().expect("a writer does not panic");
        assert!(
            failed.is_empty(),
            "{} writes succeeded, these failed: {failed:?}",
            acknowledged.len()
        );
        assert_has_all(&cluster, others[0], &acknowledged);
    }
}

#[test]
fn every_metrics_port_passes_livez_until_the_last_request_has_finished() {
    let ports = [Port::reserve(), Port::reserve()];
    let flag = format!("--listen-metrics-urls={},{}", ports[0].url(), ports[1].url());
    let mut cluster = Cluster::start(Kind::Dipper, 1, &[&flag]);
    // The interim response shows that the member is waiting for the body.
    let body = r#"{"key":"aw=="}"#;
    let mut put = TcpStream::connect(cluster.address(0)).unwrap();
    put.set_read_timeout(Some(LEADER_WITHIN)).unwrap();
    let head = "POST /v3/kv/put HTTP/1.1\r\nHost: localhost\r\nExpect: 100-continue";
    write!(put, "{head}\r\nContent-Length: {}\r\n\r\n", body.len()).unwrap();
    put.read_exact(&mut [0; "HTTP/1.1 100 Continue\r\n\r\n".len()]).unwrap();

    cluster.member(0).signal(Signal::TERM);
    Wait::up_to(LEADER_WITHIN)
        .every_ms(20)
        .until("the client port closes", || {
            TcpStream::connect(cluster.address(0)).is_err()
        });
    for port in &ports {
        let codes = ["/livez", "/readyz"].map(|path| http_get(&port.address(), path).unwrap().0);
        assert_eq!(codes, [200, 503]);
    }
    put.write_all(body.as_bytes()).unwrap();
    assert_contains(&io::read_to_string(put).unwrap(), "HTTP/1.1 200");
    assert!(cluster.member_mut(0).await_exit(LEADER_WITHIN).success());
}

/// Watches the prefix "w" from `start_revision`.
fn watch(rpc: &Rpc, start_revision: i64) -> Result<Streaming<WatchResponse>, Status> {
    rpc.open_watch(request::watch_range("w", "x").start_revision(start_revision))
}

/// Reads events into `seen`. Returns `None` once an event for the key `until` arrives, or the error if the stream
/// closes first.
async fn read_events(
    replies: &mut Streaming<WatchResponse>,
    seen: &mut Vec<(i64, String)>,
    until: Option<&str>,
) -> Option<Status> {
    loop {
        let reply = match tokio::time::timeout(Duration::from_secs(30), replies.message())
            .await
            .expect("an event in time")
        {
            Ok(Some(reply)) => reply,
            Ok(None) => panic!("a watch ended without an error"),
            Err(status) => return Some(status),
        };
        for event in reply.events {
            let kv = event.kv.expect("an event has a key");
            seen.push((kv.mod_revision, String::from_utf8_lossy(&kv.key).into_owned()));
        }
        if until.is_some_and(|until| seen.last().is_some_and(|(_, key)| key == until)) {
            return None;
        }
    }
}

#[test]
fn watch_closed_by_shutdown_resumes_on_another_member_without_gaps() {
    let mut cluster = Cluster::start(Kind::Dipper, 3, &[]);
    let stopped = cluster.await_leader(LEADER_WITHIN);
    let survivor = (stopped + 1) % 3;
    let rpc = cluster.rpc(stopped);
    let other = cluster.rpc(survivor);
    let mut replies = watch(&rpc, 1).expect("a watch");
    let writer = {
        let other = other.clone();
        thread::spawn(move || {
            let mut acknowledged = Vec::new();
            for i in 0..600 {
                let key = format!("w-{i:04}");
                if let Ok(reply) = other.put(key.as_bytes(), b"v") {
                    acknowledged.push((reply.header.map_or(0, |header| header.revision), key));
                }
            }
            other.put(b"w-end", b"v").expect("the last write");
            acknowledged
        })
    };
    let watcher = thread::spawn(move || {
        let mut seen = Vec::new();
        let ended = block_on(read_events(&mut replies, &mut seen, None)).expect("it ends with the member");
        (seen, ended)
    });
    thread::sleep(Duration::from_millis(200));
    assert!(cluster.stop(stopped, raft_node::limits::STOP_MAX + SLACK).success());
    let (mut seen, ended) = watcher.join().expect("a watcher does not panic");
    assert_eq!(
        (ended.code() as i32, ended.message()),
        (Error::Stopped.code() as i32, Error::Stopped.text())
    );
    let resumed_at = seen.last().map_or(1, |(revision, _)| revision + 1);
    let mut replies = watch(&other, resumed_at).expect("a watch elsewhere");
    block_on(read_events(&mut replies, &mut seen, Some("w-end")));
    let acknowledged = writer.join().expect("a writer does not panic");
    println!("{} events, resumed at {resumed_at} of {:?}", seen.len(), seen.last());
    assert!(
        seen.windows(2).all(|pair| pair[0].0 < pair[1].0),
        "repeated or out of order: {seen:?}"
    );
    for write in &acknowledged {
        assert!(
            seen.binary_search(write).is_ok(),
            "{write:?} was acknowledged and not seen"
        );
    }
}

#[test]
#[ignore = "make test-faults, alone: asserts latency"]
fn second_signal_forces_an_immediate_exit() {
    // Give the graceful shutdown something to wait for: a write that cannot commit.
    let mut cluster = Cluster::start(Kind::Dipper, 3, &[]);
    let alone = cluster.await_leader(LEADER_WITHIN);
    cluster.kill((alone + 1) % 3);
    cluster.kill((alone + 2) % 3);
    let mut kv = cluster.rpc(alone).kv;
    let write = runtime().spawn(async move {
        let request = request::with_timeout(request::put("never", ""), Duration::from_mins(1));
        kv.put(request).await
    });
    thread::sleep(Duration::from_millis(300));
    cluster.member(alone).signal(Signal::TERM);
    thread::sleep(Duration::from_millis(100));
    let began = Instant::now();
    cluster.member(alone).signal(Signal::TERM);
    let exit = cluster.member_mut(alone).await_exit(Duration::from_secs(1));
    println!("gone {:?} after the second signal: {exit}", began.elapsed());
    assert_contains(&cluster.member(alone).log_text(), "received a second stop signal");
    assert_lacks(&cluster.member(alone).log_text(), "panicked");
    assert!(block_on(write).expect("the call does not panic").is_err());
    // The cluster recovers after the forced exit.
    for i in 0..3 {
        cluster.restart(i);
    }
    cluster.await_ready(Duration::from_mins(1)).expect("they come back");
}

#[test]
#[ignore = "make test-faults, alone: asserts latency"]
fn member_without_quorum_stops_within_the_time_limit() {
    let mut cluster = Cluster::start(Kind::Dipper, 3, &[]);
    let alone = cluster.await_leader(LEADER_WITHIN);
    let rpc = cluster.rpc(alone);
    rpc.put(b"acknowledged", b"v").expect("a put");
    cluster.kill((alone + 1) % 3);
    cluster.kill((alone + 2) % 3);
    let open: Vec<_> = (0..20)
        .map(|i| {
            let mut kv = rpc.kv.clone();
            runtime().spawn(async move {
                let request = request::with_timeout(request::put(format!("open-{i}"), ""), Duration::from_mins(1));
                kv.put(request).await
            })
        })
        .collect();
    let mut replies = watch(&rpc, 0).expect("a watch");
    thread::sleep(Duration::from_millis(400));
    let began = Instant::now();
    let exit = cluster.stop(alone, raft_node::limits::STOP_MAX + SLACK);
    println!("stopped after {:?}", began.elapsed());
    assert_eq!(exit.code(), Some(0), "{}", cluster.member(alone).log_tail());
    for write in open {
        let status = block_on(write)
            .expect("the call does not panic")
            .expect_err("there is no quorum to commit it");
        assert_eq!(status.code(), tonic::Code::Unavailable, "{status:?}");
    }
    let ended = block_on(read_events(&mut replies, &mut Vec::new(), None)).expect("it ends");
    assert_eq!(ended.message(), Error::Stopped.text());
    for i in 0..3 {
        cluster.restart(i);
    }
    cluster.await_ready(Duration::from_mins(1)).expect("they come back");
    assert_eq!(rpc.get(b"acknowledged").expect("a read").kvs.len(), 1);
}

#[test]
fn single_member_keeps_acknowledged_writes_across_a_stop() {
    let mut cluster = Cluster::start(Kind::Dipper, 1, &[]);
    let load = Load::on(&cluster);
    thread::sleep(Duration::from_millis(500));
    let began = Instant::now();
    let exit = cluster.stop(0, raft_node::limits::STOP_MAX + SLACK);
    println!("stopped after {:?}", began.elapsed());
    assert_eq!(exit.code(), Some(0), "{}", cluster.member(0).log_tail());
    let (acknowledged, _) = load.end();
    assert!(!acknowledged.is_empty());
    cluster.restart_ready(0);
    assert_has_all(&cluster, 0, &acknowledged);
}

#[test]
fn sigterm_right_after_winning_an_election_exits_with_code_0() {
    let mut cluster = Cluster::start(Kind::Dipper, 1, &[]);
    for round in 0..10 {
        cluster.kill(0);
        let from = cluster.member(0).log_text().len();
        cluster.restart(0);
        let began = Instant::now();
        while !files::log_from(cluster.member(0), from).contains("became leader") {
            assert!(began.elapsed() < LEADER_WITHIN, "{}", cluster.member(0).log_tail());
        }
        let exit = cluster.stop(0, raft_node::limits::STOP_MAX + SLACK);
        assert_eq!(
            exit.code(),
            Some(0),
            "round {round}, {exit}: {}",
            cluster.member(0).log_tail()
        );
    }
}

/// Starts member 0 as PID 1 of a new PID namespace. Sends `signal` once `is_waiting` returns true for the member's log,
/// and returns the exit code.
fn signal_as_pid_1(mut cluster: Cluster, signal: Signal, mut is_waiting: impl FnMut(&str) -> bool) -> Option<i32> {
    let member = cluster.member_mut(0);
    let binary = std::mem::replace(&mut member.binary, "unshare".into());
    let namespaces = if getuid().is_root() { "-p" } else { "-rp" };
    let wrapper = [namespaces, "--kill-child", binary.to_str().unwrap()];
    member.arguments.splice(0..0, wrapper.map(str::to_owned));
    member.spawn();
    let began = Instant::now();
    while !is_waiting(&member.log_text()) {
        assert!(began.elapsed() < LEADER_WITHIN, "{}", member.log_tail());
        thread::sleep(Duration::from_millis(10));
    }
    let parent = format!("\nPPid:\t{}\n", member.pid());
    let child = fs::read_dir("/proc").unwrap().find_map(|entry| {
        let entry = entry.ok()?;
        let pid = Pid::from_raw(entry.file_name().to_str()?.parse().ok()?)?;
        let status = fs::read_to_string(entry.path().join("status")).ok()?;
        status.contains(&parent).then_some(pid)
    });
    kill_process(child.expect("unshare has a child"), signal).unwrap();
    // This timeout is shorter than the 30 s after which a joining member gives up, so the exit must be due to the
    // signal.
    member.await_exit(LEADER_WITHIN).code()
}

#[test]
#[ignore = "make test-faults: needs a PID namespace"]
fn member_as_pid_1_exits_on_signal_while_waiting_to_join() {
    for signal in [Signal::TERM, Signal::INT] {
        let mut cluster = Cluster::prepare_dipper(2, &[]);
        let arguments = &mut cluster.member_mut(0).arguments;
        arguments.push("--initial-cluster-state=existing".to_owned());
        let code = signal_as_pid_1(cluster, signal, |log| log.contains("cannot join the cluster yet"));
        assert_eq!(code, Some(0), "{signal:?}");
    }
}

/// Reading a FIFO simulates any system call that blocks, such as a DNS lookup or a read from a slow disk.
#[test]
#[ignore = "make test-faults: needs a PID namespace"]
fn member_as_pid_1_exits_on_signal_while_blocked_on_a_file_read() {
    for (file, expected) in [("config.yaml", 128 + Signal::TERM.as_raw()), ("m0/FORMAT", 0)] {
        let mut cluster = Cluster::prepare_dipper(1, &[]);
        fs::create_dir(&cluster.member(0).data_dir).unwrap();
        let fifo = cluster.directory().join(file);
        mkfifoat(CWD, &fifo, Mode::RUSR | Mode::WUSR).unwrap();
        if file == "config.yaml" {
            cluster.member_mut(0).arguments = vec![format!("--config-file={}", fifo.display())];
        }
        // A non-blocking open for writing succeeds once the member has opened the FIFO. The member's read then blocks
        // for as long as `writer` stays open.
        let mut writer = None;
        let code = signal_as_pid_1(cluster, Signal::TERM, |_| {
            writer = rustix::fs::open(
                &fifo,
                OFlags::WRONLY | OFlags::NONBLOCK | OFlags::CLOEXEC,
                Mode::empty(),
            )
            .ok();
            writer.is_some()
        });
        assert_eq!(code, Some(expected), "{file}");
    }
}
