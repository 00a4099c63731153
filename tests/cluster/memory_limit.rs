//! Members with a small memory budget, and in cgroups of 128 MiB.

use std::{
    fs,
    path::PathBuf,
    sync::atomic::{AtomicUsize, Ordering},
    thread,
    time::{Duration, Instant},
};

use bytes::Bytes;
use h2::{SendStream, client::ResponseFuture};
use proto::{Error, etcdserverpb::SnapshotRequest};
use testkit::{
    Cluster, Kind,
    files::{metric, resident_bytes_peak},
    load::assert_hashes_equal,
    request::{self, IntoOp},
    rpc::{Rpc, block_on, call},
    values::noise,
};

const LIMIT_BYTES: u64 = 128 << 20;
const WITHIN: Duration = Duration::from_mins(2);

#[test]
fn large_requests_beyond_the_budget_are_rejected_without_being_applied() {
    let cluster = Cluster::start(Kind::Dipper, 3, &["--memory-budget=64MiB", "--election-timeout=5000"]);
    let leader = cluster.await_leader(WITHIN);
    let followers = [(leader + 1) % 3, (leader + 2) % 3];
    let (rpc, rejected) = (cluster.rpc(leader), AtomicUsize::new(0));
    // Without a quorum, the admitted requests stay in memory.
    for i in followers {
        cluster.pause(i);
    }
    thread::scope(|scope| {
        for _ in 0..12 {
            scope.spawn(|| {
                if let Err(status) = rpc.put(b"key", &vec![0; 1 << 20]) {
                    assert_eq!(status.message(), Error::RequestTooManyRequests.text());
                    rejected.fetch_add(1, Ordering::Relaxed);
                }
            });
        }
        let began = Instant::now();
        while rejected.load(Ordering::Relaxed) < 4 && began.elapsed() < WITHIN {
            thread::sleep(Duration::from_millis(10));
        }
        for i in followers {
            cluster.resume(i);
        }
    });
    assert_eq!((rejected.into_inner(), rpc.get(b"key").unwrap().kvs[0].version), (4, 8));
    rpc.put(b"key", &vec![0; 1 << 20]).unwrap();
}

#[test]
fn announced_but_unsent_requests_use_none_of_the_budget() {
    let cluster = Cluster::start(Kind::Dipper, 1, &["--memory-budget=32MiB"]);
    let _uploads: Vec<_> = (0..20).map(|_| block_on(begin_put(&cluster, 1 << 20, 10))).collect();
    let rpc = cluster.rpc(0);
    rpc.put(b"key", &vec![0; 1 << 20]).unwrap();
}

#[test]
fn trickling_request_loses_its_memory_to_other_requests() {
    let flags = ["--memory-budget=32MiB", "--max-request-bytes=10000000"];
    let cluster = Cluster::start(Kind::Dipper, 1, &flags);
    let (response, mut upload) = block_on(begin_put(&cluster, 9 << 20, 8 << 20));
    let (rpc, began) = (cluster.rpc(0), Instant::now());
    // The upload first fills the budget, and is then rejected.
    for succeeds in [false, true] {
        while rpc.put(b"key", &vec![0; 100 << 10]).is_ok() != succeeds {
            assert!(began.elapsed() < WITHIN, "no put has succeeds = {succeeds}");
            drop(upload.send_data(vec![0].into(), false));
            thread::sleep(Duration::from_millis(50));
        }
    }
    let status = tonic::Status::from_header_map(block_on(response).unwrap().headers()).unwrap();
    assert_eq!(status.message(), Error::RequestTooManyRequests.text());
}

/// Opens a connection to member 0 and sends the first `sent` bytes of a put of `announced` bytes.
async fn begin_put(cluster: &Cluster, announced: u32, sent: usize) -> (ResponseFuture, SendStream<Bytes>) {
    let stream = tokio::net::TcpStream::connect(cluster.address(0)).await.unwrap();
    let (mut client, connection) = h2::client::handshake(stream).await.unwrap();
    tokio::spawn(connection);
    let url = format!("{}/etcdserverpb.KV/Put", cluster.client_url(0));
    let request = tonic::codegen::http::Request::post(url).header("content-type", "application/grpc");
    let (response, mut body) = client.send_request(request.body(()).unwrap(), false).unwrap();
    let begun = [&[0], &announced.to_be_bytes()[..], &vec![0; sent]].concat();
    body.send_data(begun.into(), false).unwrap();
    (response, body)
}

#[test]
#[ignore = "make test-faults, alone: needs root for cgroups"]
fn cluster_survives_load_restarts_and_catch_up_in_128_mib() {
    let groups = [0, 1, 2].map(|member| Cgroup::new(member, LIMIT_BYTES));
    let mut cluster = prepare_in(&groups, "--snapshot-catchup-entries=100");
    cluster.start_all();
    let budget = metric(&cluster.metrics(0), "dipper_memory_budget_bytes");
    assert_eq!(budget, Some((LIMIT_BYTES / 4) as f64));
    let leader = cluster.await_leader(WITHIN);
    let [follower, lagging] = [(leader + 1) % 3, (leader + 2) % 3];
    let rpcs = [leader, follower].map(|i| cluster.rpc(i));

    let mut keys = write(&rpcs, 16, 100, 100, &[7; 200]);
    cluster.kill(lagging);
    keys += write(&rpcs, 8, 100, 50, &[7; 4_000]);
    cluster.restart(lagging);
    keys += write(&rpcs, 100, 4, 1, &noise(0, 256 << 10));
    cluster.await_ready(WITHIN).unwrap();

    for i in 0..3 {
        assert_eq!(cluster.member_mut(i).exited(), None, "member {i}");
        println!("member {i}: peak RSS {} MiB", resident_bytes_peak(cluster.pid(i)) >> 20);
        cluster.kill(i);
    }
    cluster.start_all();

    let mut rpc = cluster.rpc(leader);
    let all = request::range("k/", "k0");
    assert_eq!(rpc.range(all.clone()).unwrap().kvs.len(), keys);
    let mut snapshot = call(rpc.maintenance.snapshot(SnapshotRequest {})).unwrap();
    while block_on(snapshot.message()).unwrap().is_some() {}
    let delete = request::delete_range(all.key, all.range_end);
    let deleted = block_on(rpc.kv.delete_range(patient(delete))).unwrap().into_inner();
    assert_eq!(deleted.deleted, keys as i64);

    cluster.await_ready(WITHIN).unwrap();
    let urls = [0, 1, 2].map(|i| cluster.client_url(i).to_owned());
    assert_hashes_equal(&urls, deleted.header.unwrap().revision);
}

#[test]
#[ignore = "make test-faults, alone: needs root for cgroups"]
fn flood_of_compressible_values_is_applied_and_replayed_in_128_mib() {
    let groups = [3, 4, 5].map(|member| Cgroup::new(member, LIMIT_BYTES));
    let mut cluster = prepare_in(&groups, "--snapshot-catchup-entries=5000");
    cluster.start_all();
    // Values are compressed from then on. The entries that the lagging member misses take 3 MiB, and expand to 640 MiB.
    cluster.await_version();
    let lagging = (cluster.await_leader(WITHIN) + 2) % 3;
    cluster.kill(lagging);
    flood_while_a_member_is_down(cluster, lagging);
}

/// The missing member holds back the cluster version. Values are then not compressed, and those of the first seconds are
/// stored within their rows.
#[test]
#[ignore = "make test-faults, alone: needs root for cgroups"]
fn new_cluster_with_a_late_member_survives_a_flood_in_128_mib() {
    let groups = [6, 7, 8].map(|member| Cgroup::new(member, LIMIT_BYTES));
    let mut cluster = prepare_in(&groups, "--snapshot-catchup-entries=5000");
    cluster.restart(0);
    cluster.restart_ready(1);
    cluster.await_member(0, Instant::now() + WITHIN).unwrap();
    flood_while_a_member_is_down(cluster, 2);
}

fn flood_while_a_member_is_down(mut cluster: Cluster, lagging: usize) {
    let rpcs = [1, 2].map(|offset| cluster.rpc((lagging + offset) % 3));
    let urls = [0, 1, 2].map(|i| cluster.client_url(i).to_owned());

    let keys = write(&rpcs, 32, 20, 1, &vec![7; 1 << 20]);
    cluster.restart_ready(lagging);
    for i in 0..3 {
        assert_eq!(cluster.member_mut(i).exited(), None, "member {i}");
        println!("member {i}: peak RSS {} MiB", resident_bytes_peak(cluster.pid(i)) >> 20);
        cluster.kill(i);
    }
    cluster.start_all();
    assert_hashes_equal(&urls, keys as i64 + 1);
}

/// Prepares a cluster with one member in each of `groups`.
fn prepare_in(groups: &[Cgroup], flag: &str) -> Cluster {
    // The members share one disk, and its stalls must not cause elections.
    let flags = ["--election-timeout=5000", flag];
    let mut cluster = Cluster::prepare_dipper(groups.len(), &flags);
    for (i, group) in groups.iter().enumerate() {
        group.enclose(cluster.member_mut(i));
    }
    cluster
}

/// Has each client write `txns` transactions of new keys, and returns the number of keys. A client repeats only the
/// requests that backpressure rejected.
fn write(rpcs: &[Rpc], clients: usize, txns: usize, puts: usize, value: &[u8]) -> usize {
    let (value_bytes, value, began) = (value.len(), Bytes::copy_from_slice(value), Instant::now());
    let run = |client: usize| {
        let mut kv = rpcs[client % rpcs.len()].kv.clone();
        for txn in 0..txns {
            let put = |put| request::put(format!("k/{value_bytes}/{client}/{txn}/{put}"), &value).into_op();
            let request = request::txn((0..puts).map(put).collect());
            while let Err(status) = block_on(kv.txn(patient(request.clone()))) {
                assert_eq!(status.message(), Error::RequestTooManyRequests.text());
                assert!(began.elapsed() < WITHIN, "the writes make no progress");
                thread::sleep(Duration::from_millis(100));
            }
        }
    };
    thread::scope(|scope| {
        for client in 0..clients {
            scope.spawn(move || run(client));
        }
    });
    println!("values of {value_bytes} bytes took {:?}", began.elapsed());
    clients * txns * puts
}

/// Returns a request whose deadline allows for a loaded machine.
fn patient<T>(message: T) -> tonic::Request<T> {
    request::with_timeout(message, WITHIN)
}

/// A cgroup with a memory limit, removed on drop.
pub struct Cgroup(PathBuf);

impl Cgroup {
    pub fn new(member: usize, limit_bytes: u64) -> Self {
        let own = fs::read_to_string("/proc/self/cgroup").unwrap();
        // In cgroup v2, a group with processes cannot have children with limits, so use the root there.
        let (parent, file) = match own.lines().find_map(|line| line.split_once(":memory:")) {
            Some((_, path)) => (format!("/sys/fs/cgroup/memory{path}"), "memory.limit_in_bytes"),
            None => ("/sys/fs/cgroup".to_owned(), "memory.max"),
        };
        let group = Self(format!("{parent}/dipper-test-{}-{member}", std::process::id()).into());
        fs::create_dir(&group.0).unwrap();
        fs::write(group.0.join(file), limit_bytes.to_string()).unwrap();
        group
    }

    /// Makes `member` start inside this cgroup.
    pub fn enclose(&self, member: &mut testkit::member::Member) {
        let binary = std::mem::replace(&mut member.binary, "sh".into());
        let enter = format!("echo $$ > {}/cgroup.procs && exec \"$0\" \"$@\"", self.0.display());
        member
            .arguments
            .splice(..0, ["-c".to_owned(), enter, binary.display().to_string()]);
    }
}

impl Drop for Cgroup {
    fn drop(&mut self) {
        drop(fs::remove_dir(&self.0));
    }
}
