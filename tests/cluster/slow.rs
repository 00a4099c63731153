//! Checks that a cluster keeps working with high-latency links, slow DNS, long heartbeat intervals, a hung flush or
//! a stalled apply thread.

use std::{
    process::{Child, Command, Stdio},
    time::{Duration, Instant},
};

use proto::etcdserverpb::{LeaseGrantRequest, LeaseKeepAliveRequest, LeaseTimeToLiveRequest, RangeRequest};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

use testkit::{
    Cluster, Kind, programs,
    proxy::Proxy,
    rpc::{Rpc, block_on, call},
    wait::Wait,
};

const READY_WITHIN: Duration = Duration::from_mins(1);

fn grant(rpc: &Rpc, id: i64, ttl: i64) {
    rpc.lease_grant(LeaseGrantRequest { ttl, id }).unwrap();
}

#[test]
fn every_member_serves_over_links_with_300_ms_delay() {
    let flags = ["--heartbeat-interval=300", "--election-timeout=3000"];
    let mut cluster = Cluster::prepare_dipper(3, &flags);
    let _proxies = [0, 1, 2].map(|i| Proxy::for_member(&mut cluster, i, Duration::from_millis(300)));
    cluster.start_all();
    grant(&cluster.rpc(0), 1, 60);
    for i in 0..3 {
        let mut rpc = cluster.rpc(i);
        rpc.put(b"key", &[i as u8]).unwrap();
        assert_eq!(rpc.get(b"key").unwrap().kvs[0].value[..], [i as u8]);
        let renewals = tokio_stream::once(LeaseKeepAliveRequest { id: 1 });
        let mut responses = call(rpc.lease.lease_keep_alive(renewals)).unwrap();
        assert_eq!(block_on(responses.message()).unwrap().unwrap().ttl, 60);
    }
}

#[test]
fn idle_cluster_with_long_heartbeat_interval_accepts_a_new_learner() {
    let cluster = Cluster::start(
        Kind::Dipper,
        3,
        &["--heartbeat-interval=300", "--election-timeout=1500"],
    );
    // A membership change needs a quorum that has been reachable for 5 s.
    std::thread::sleep(Duration::from_secs(6));
    cluster.rpc(0).member_add("http://127.0.0.1:9", true).unwrap();
}

const SLOW_RESOLVER: &str = r#"
#define _GNU_SOURCE
#include <dlfcn.h>
#include <netdb.h>
#include <unistd.h>
int getaddrinfo(const char *name, const char *service, const struct addrinfo *hints, struct addrinfo **found) {
    int (*real)(const char *, const char *, const struct addrinfo *, struct addrinfo **) = dlsym(RTLD_NEXT, "getaddrinfo");
    sleep(3);
    return real(name, service, hints, found);
}
"#;

#[test]
fn members_connect_when_dns_lookups_take_3_s() {
    let mut cluster = Cluster::prepare_dipper(3, &[]);
    cluster.advertise("127.0.0.1", "localhost");
    cluster.start_all();
    restart_with_library(&mut cluster, 3, SLOW_RESOLVER);
}

/// Once the file `$GATE` exists, deletes it and hangs in the next fsync of the state's directory that follows a new SST
/// file. RocksDB holds its mutex during that one.
const HANGING_DIRECTORY: &str = r#"
#define _GNU_SOURCE
#include <fnmatch.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/syscall.h>
#include <unistd.h>
static __thread int follows_sst;
static int matches(int fd, const char *pattern) {
    char link[64], path[4096] = "";
    sprintf(link, "/proc/self/fd/%d", fd);
    return readlink(link, path, sizeof path - 1) > 0 && fnmatch(pattern, path, 0) == 0;
}
int fdatasync(int fd) {
    follows_sst = matches(fd, "*.sst");
    return syscall(SYS_fdatasync, fd);
}
int fsync(int fd) {
    if (follows_sst && matches(fd, "*/kv/state-0") && unlink(getenv("GATE")) == 0)
        for (;;) pause();
    return syscall(SYS_fsync, fd);
}
"#;

#[test]
fn member_responds_while_a_flush_hangs_in_the_fsync_of_its_directory() {
    let mut cluster = Cluster::prepare_dipper(1, &["--snapshot-count=20"]);
    let gate = cluster.directory().join("gate");
    let variable = ("GATE".to_owned(), gate.display().to_string());
    cluster.member_mut(0).variables.push(variable);
    cluster.start_all();
    restart_with_library(&mut cluster, 1, HANGING_DIRECTORY);
    let mut rpc = cluster.rpc(0);
    rpc.get(b"key").unwrap();

    std::fs::write(&gate, "").unwrap();
    let writer = cluster.rpc(0);
    let writer = std::thread::spawn(move || while writer.put(b"key", b"value").is_ok() {});
    Wait::up_to(READY_WITHIN).until("a flush hangs", || !gate.exists());
    let read = RangeRequest {
        key: "key".into(),
        serializable: true,
        ..RangeRequest::default()
    };
    // The read may wait for the disk, but the thread that serves its connection must not.
    drop(block_on(async {
        tokio::time::timeout(Duration::from_millis(500), rpc.kv.range(read)).await
    }));
    rpc.local_member_list().unwrap();
    cluster.kill(0);
    writer.join().unwrap();
}

/// Compiles the C source `code`, and restarts the first `count` members with it in `LD_PRELOAD`.
fn restart_with_library(cluster: &mut Cluster, count: usize, code: &str) {
    let (source, library) = (cluster.directory().join("slow.c"), cluster.directory().join("slow.so"));
    std::fs::write(&source, code).unwrap();
    let mut compiler = Command::new("cc");
    compiler
        .args(["-shared", "-fPIC", "-o"])
        .args([&library, &source])
        .arg("-ldl");
    assert!(compiler.status().unwrap().success());
    for i in 0..count {
        cluster.kill(i);
        let preload = ("LD_PRELOAD".to_owned(), library.display().to_string());
        cluster.member_mut(i).variables.push(preload);
    }
    cluster.start_all();
}

/// An strace process that blocks a member's apply thread in its next futex call. Dropping this value releases the
/// thread.
struct StalledApply(Child);

impl StalledApply {
    fn of(pid: u32) -> Self {
        let tasks = std::fs::read_dir(format!("/proc/{pid}/task")).unwrap().flatten();
        let mut tasks = tasks.map(|task| task.path());
        let is_apply = |task: &std::path::PathBuf| {
            std::fs::read_to_string(task.join("comm")).is_ok_and(|name| name.trim() == "apply")
        };
        let task = tasks.find(is_apply).unwrap();
        let strace = Command::new(programs::strace())
            .args(["-e", "trace=futex", "-e", "inject=futex:delay_exit=100000000", "-p"])
            .arg(task.file_name().unwrap())
            .stderr(Stdio::null())
            .spawn();
        Self(strace.unwrap())
    }
}

impl Drop for StalledApply {
    fn drop(&mut self) {
        self.0.kill().unwrap();
        self.0.wait().unwrap();
    }
}

#[test]
#[ignore = "make test-faults: needs strace"]
fn lease_renewals_succeed_while_the_leaders_apply_thread_is_stalled() {
    const KEPT: i64 = 1;
    const REVOKED: i64 = 2;
    const TTL_S: i64 = 3;
    let cluster = Cluster::start(Kind::Dipper, 3, &["--election-timeout=2000"]);
    let leader = cluster.await_leader(READY_WITHIN);
    let at_leader = cluster.rpc(leader);
    let mut rpc = cluster.rpc((leader + 1) % 3);
    grant(&at_leader, REVOKED, 600);
    grant(&at_leader, KEPT, TTL_S);
    let (requests, queued) = mpsc::channel(1024);
    let mut responses = call(rpc.lease.lease_keep_alive(ReceiverStream::new(queued))).unwrap();
    let mut next_response = || {
        let response = block_on(async { tokio::time::timeout(READY_WITHIN, responses.message()).await });
        let response = response.unwrap().unwrap().unwrap();
        (response.id, response.ttl)
    };
    let request = |id| requests.try_send(LeaseKeepAliveRequest { id }).unwrap();
    let revision_at_leader = || at_leader.status().unwrap().header.unwrap().revision;
    let leader_id = at_leader.status().unwrap().leader;
    let still_leads = || rpc.status().unwrap().leader == leader_id;

    let stall = StalledApply::of(cluster.pid(leader));
    let began = Instant::now();
    loop {
        let written = rpc.put(b"key", b"value").unwrap().header.unwrap().revision;
        request(KEPT);
        assert_eq!(next_response(), (KEPT, TTL_S));
        if written > revision_at_leader() + 20 {
            break;
        }
        assert!(began.elapsed() < READY_WITHIN, "strace does not stall the apply thread");
    }
    let stalled_at = revision_at_leader();
    rpc.lease_revoke(REVOKED).unwrap();
    let (began, mut owed) = (Instant::now(), 0);
    while began.elapsed() < Duration::from_secs(2 * TTL_S as u64) || still_leads() {
        assert!(began.elapsed() < READY_WITHIN, "the stalled leader does not hand over");
        request(REVOKED);
        request(KEPT);
        owed += 1;
        for response in std::iter::repeat_with(&mut next_response).take_while(|response| *response != (KEPT, TTL_S)) {
            // Only a successor has applied the revoke.
            assert_eq!((response, still_leads()), ((REVOKED, 0), false));
            owed -= 1;
        }
    }
    assert_eq!(revision_at_leader(), stalled_at);
    drop(stall);

    assert!(owed >= 0, "a renewal got several responses");
    for _ in 0..owed {
        assert_eq!(next_response(), (REVOKED, 0));
    }
    let request = LeaseTimeToLiveRequest { id: KEPT, keys: false };
    let found = rpc.lease_time_to_live(request).unwrap();
    assert_eq!(found.granted_ttl, TTL_S);
}
