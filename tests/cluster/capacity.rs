//! Holds 80% of the documented limits on connections, open requests, watches and leases at once, through a failover.
//!
//! ```text
//!   victim    the leader, at 80%   is killed
//!   loaded    at 80%               half of the victim's clients try it first, so it must refuse some and keep its own
//!   spare     empty                takes the rest
//! ```

mod client;

use std::{
    ops::Range,
    sync::{Arc, atomic::Ordering::Relaxed},
    time::{Duration, Instant},
};

use api::limits::OPEN_REQUEST_BYTES;
use testkit::{
    Cluster,
    files::{require_open_files, resident_bytes_peak},
    rpc::{Rpc, runtime},
    wait::Wait,
};
use tokio::task::JoinSet;

use self::client::{Client, KEYS, LAST_VALUE, Tally, Watch, key};
use crate::memory_limit::Cgroup;

/// The memory that a member charges for the headers of a typical request, and for a watch on a key of 30 bytes.
const HEADERS_BYTES: usize = 1 << 10;
const WATCH_BYTES: usize = 660;
/// Only one in this many clients has leases, so that each renews hundreds in a burst.
const CLIENTS_PER_LEASE_HOLDER: usize = 8;
/// Events per second for all watches together, which an unoptimized client can decode beside its renewals.
const EVENTS_PER_SECOND: usize = 2_400;
/// It covers the 812,000 grants of the larger test on two cores.
const WAIT: Wait = Wait::up_to(Duration::from_mins(10));

/// A row of the manual's examples of limits.
struct Documented {
    memory_bytes: u64,
    connections: usize,
    open_requests: usize,
    watches: usize,
    leases: usize,
}

#[test]
#[ignore = "make test-faults, alone: needs root for cgroups, and must renew 78,000 leases in time"]
fn documented_limits_hold_together_through_a_failover_in_256_mib() {
    let limits = Documented {
        memory_bytes: 256 << 20,
        connections: 768,
        open_requests: 4_000,
        watches: 38_000,
        leases: 98_304,
    };
    hold_through_a_failover(&limits, Duration::from_secs(20));
}

#[test]
#[ignore = "make test-full, alone: needs root for cgroups, and must renew 812,000 leases in time"]
fn documented_limits_hold_together_through_a_failover_in_2_gib() {
    let limits = Documented {
        memory_bytes: 2 << 30,
        connections: 7_936,
        open_requests: 42_000,
        watches: 390_000,
        leases: 1_015_808,
    };
    hold_through_a_failover(&limits, Duration::from_mins(2));
}

fn hold_through_a_failover(limits: &Documented, ttl: Duration) {
    // A member leaves half of its open files to other uses.
    require_open_files(2 * limits.connections as u64 + 1_024);
    let groups = [0, 1, 2].map(|member| Cgroup::new(member, limits.memory_bytes));
    let mut cluster = Cluster::prepare_dipper(3, &["--election-timeout=2000"]);
    for (i, group) in groups.iter().enumerate() {
        group.enclose(cluster.member_mut(i));
    }
    cluster.start_all();
    let victim = cluster.await_leader(Duration::from_secs(30));
    let [loaded, spare] = [(victim + 1) % 3, (victim + 2) % 3];
    assert_capacities(&cluster, loaded, limits);

    let (tally, began) = (Arc::new(Tally::default()), Instant::now());
    let mut writer = Writer {
        rpc: cluster.rpc(spare),
        tally: &tally,
        puts: 0,
        interval_ms: (1_000 * 2 * held(limits.watches) / KEYS / EVENTS_PER_SECOND) as u64,
    };
    let (per_member, mut tasks) = (held(limits.connections), JoinSet::new());
    for number in 0..2 * per_member {
        let members = match (number < per_member, number % 16 < 8) {
            (false, _) => vec![loaded],
            (true, true) => vec![victim, loaded, spare],
            (true, false) => vec![victim, spare, loaded],
        };
        let addresses = members.iter().map(|i| cluster.address(*i).to_owned()).collect();
        let run = plan(limits, number, ttl).run(addresses, Arc::clone(&tally));
        tasks.spawn_on(run, runtime().handle());
    }
    writer.write_until("all clients", || tally.served.load(Relaxed) == 2 * per_member);
    println!("all clients were served after {:.1?}", began.elapsed());
    for i in [victim, loaded] {
        assert!(limit(&cluster, i, "used", "connections") >= per_member);
    }

    tally.has_killed.store(true, Relaxed);
    cluster.kill(victim);
    let killed_at = Instant::now();
    writer.write_until("the reconnects", || tally.served.load(Relaxed) == 3 * per_member);
    println!("the victim's clients were served after {:.1?}", killed_at.elapsed());
    writer.write_until("one TTL", || killed_at.elapsed() > ttl);
    for number in 0..KEYS {
        WAIT.until_ok(|| writer.rpc.put(&key(number), LAST_VALUE));
    }
    WAIT.until("the last event of every watch", || {
        tally.assert_no_failure();
        tally.finished_watches.load(Relaxed) == 2 * held(limits.watches)
    });

    let refusals =
        ["connections", "open_requests", "watches"].map(|name| limit(&cluster, loaded, "refusals_total", name));
    assert_ne!(refusals, [0; 3], "the loaded member was not driven to its limits");
    for i in [loaded, spare] {
        assert_eq!(limit(&cluster, i, "used", "leases"), held(limits.leases));
        println!("member {i}: peak RSS {} MiB", resident_bytes_peak(cluster.pid(i)) >> 20);
    }
    tally.assert_no_failure();
}

fn assert_capacities(cluster: &Cluster, i: usize, limits: &Documented) {
    for (name, documented, unit) in [
        ("connections", limits.connections, 1),
        (
            "open_requests",
            limits.open_requests,
            OPEN_REQUEST_BYTES + HEADERS_BYTES,
        ),
        ("watches", limits.watches, WATCH_BYTES),
        ("leases", limits.leases, 1),
    ] {
        let capacity = limit(cluster, i, "capacity", name) / unit;
        assert!(capacity >= documented, "{name}: {capacity} instead of {documented}");
    }
}

/// Returns the metric `dipper_limit_{family}` of the limit `name`.
fn limit(cluster: &Cluster, i: usize, family: &str, name: &str) -> usize {
    cluster.metric(i, &format!("dipper_limit_{family}{{limit=\"{name}\"}}")) as usize
}

fn held(limit: usize) -> usize {
    limit * 4 / 5
}

/// Returns part `number` of `0..total`, divided into `parts`.
fn part(total: usize, parts: usize, number: usize) -> Range<usize> {
    total * number / parts..total * (number + 1) / parts
}

/// Returns the client `number` of both members. Leases are limited per cluster, and everything else per member.
fn plan(limits: &Documented, number: usize, ttl: Duration) -> Client {
    let clients = 2 * held(limits.connections);
    let holders = clients.div_ceil(CLIENTS_PER_LEASE_HOLDER);
    let has_leases = number.is_multiple_of(CLIENTS_PER_LEASE_HOLDER);
    let leases = part(held(limits.leases), holders, number / CLIENTS_PER_LEASE_HOLDER);
    let streams = part(2 * held(limits.open_requests), clients, number).len() - usize::from(has_leases);
    let watches = part(2 * held(limits.watches), clients, number);
    let stream = |stream| {
        let numbers = part(watches.len(), streams, stream);
        numbers.map(|at| Watch::new((watches.start + at) % KEYS)).collect()
    };
    Client {
        ungranted: leases.filter(|_| has_leases).map(|id| id as i64 + 1).collect(),
        granted: Vec::new(),
        ttl,
        streams: (0..streams).map(stream).collect(),
    }
}

/// Changes the watched keys in turn, on the test's thread.
struct Writer<'a> {
    rpc: Rpc,
    tally: &'a Tally,
    puts: usize,
    interval_ms: u64,
}

impl Writer<'_> {
    fn write_until(&mut self, what: &str, is_done: impl Fn() -> bool) {
        WAIT.every_ms(self.interval_ms).until(what, || {
            self.tally.assert_no_failure();
            // A put may fail during the election. The watches check versions, so its outcome does not matter.
            drop(self.rpc.put(&key(self.puts % KEYS), b"value"));
            self.puts += 1;
            is_done()
        });
    }
}
