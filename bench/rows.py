"""The rows: what is prepared, what is run, what of it counts, and what we want of it.

Each row runs a function of (Bench) to a result: what the load generator printed, or a dictionary with figures of its own.
"""

import collections, json, subprocess, time

import kubernetes, pods
from load import PUT, Bench, sized, sound

RESTART_KEYS = 300_000
# Seconds in which memory that a fill took is given back: by Go's collector, and by our flush.
SETTLING = 10
CLIENTS_100 = ("--clients", "100", "--conns", "10", *PUT)


def load(*arguments):
    return lambda bench: bench.load(*arguments)


def put(clients, conns, *more):
    """Spread over all members, as etcd's own clients do by themselves."""
    return load("put", "--clients", str(clients), "--conns", str(conns), *sized(*more))


def put_leader(clients, conns):
    """All to the leader, as our own client does by itself."""
    arguments = ("put", "--clients", str(clients), "--conns", str(conns), *PUT)
    return lambda bench: bench.load(*arguments, at=bench.leader())


def clientv3_put_leader(bench: Bench) -> dict:
    return bench.load("put", *CLIENTS_100, at=bench.leader(), client="clientv3")


def put_memory(bench: Bench) -> dict:
    return bench.load("put", *CLIENTS_100, seconds=5, at=bench.leader(), client="clientv3")


def clientv3_put_all(bench: Bench) -> dict:
    return bench.load("put", *CLIENTS_100, client="clientv3")


def clientv3_put_64(bench: Bench) -> dict:
    return bench.load("put", "--clients", "64", "--conns", "3", *PUT, client="clientv3")


def fan_out(*arguments):
    """The latency of an event counts from its put's scheduled time, so it is an upper bound of the lag."""
    def run(bench: Bench) -> dict:
        result = bench.load("watch", *arguments)
        return {**result, "watch_lag_max_us": result["max_us"]}
    return run


def clientv3_range(bench: Bench) -> dict:
    bench.clientv3("fill", *PUT)
    time.sleep(kubernetes.PRELOAD_PAUSE_SECONDS)
    return bench.load("range", *CLIENTS_100, client="clientv3")


def put_stream(bench):
    """Each with as many clients as serve it best: ours over a stream, etcd, which has none, by calls."""
    if bench.system == "etcd":
        return bench.load("put", "--clients", "1000", "--conns", "100", *PUT)
    return bench.load("put", "--clients", "6000", "--conns", "1", "--stream", *PUT)


def as_user(run):
    """The same for somebody whose rights are looked at."""
    def run_as_user(bench):
        bench.become_user()
        return run(bench)
    return run_as_user


def filled(keys, value, *arguments):
    def run(bench):
        bench.fill(keys, value)
        return bench.load(*arguments)
    return run


def list_all(bench):
    """And how much memory it takes beyond what was there before."""
    bench.fill(10_000, 1024)
    time.sleep(SETTLING)
    before = bench.cluster.reset_peak()
    result = bench.load("range", "--clients", "1", "--conns", "1", "!", "~")
    result["rss_extra_mb"] = max(0, bench.cluster.rss_mb() - before)
    return result


def list_old(revisions):
    """A list of 10,000 as it was before so many of them were written again, in no order. Later lists profit from the first."""
    def run(bench):
        bench.fill(10_000, 256)
        revision = bench.ctl("get", "!")["header"]["revision"]
        sound(bench.ctl("bench", "put", "--clients", "512", "--total", str(revisions), *sized("--key-space-size", "10000")))
        listing = ("range", "--clients", "1", "--conns", "1", "--revision", str(revision), "!", "~")
        first = sound(bench.ctl("bench", *listing, "--total", "1"))
        return {**bench.load(*listing), "first_ms": first["max_us"] / 1000}
    return run


def memory(bench):
    bench.fill(1_000_000)
    time.sleep(SETTLING)
    return {"rss_now_mb": round(bench.cluster.rss_mb("VmRSS") / 3), "errors": {}}


def idle(bench):
    """Half a minute without any request."""
    time.sleep(5)
    length = 30
    with bench.cluster.syncs() as syncs:
        before = bench.cluster.cpu_seconds()
        time.sleep(length)
        used = bench.cluster.cpu_seconds() - before
    result = {"cpu_percent": round(100 * used / length, 2), "errors": {}}
    if syncs.count is not None:
        result["syncs_per_minute"] = syncs.count * 60 / length
    return result


def catch_up(bench):
    """A thousand watches that begin at revision 1, a thousand events behind."""
    result = bench.ctl("bench", "put", "--clients", "64", "--conns", "16", "--key-size", "11", "--key-space-size", "1",
                       "--total", "1000", "--val-size", "256")
    if result["errors"]:
        raise RuntimeError(f"filling failed: {result['errors']}")
    return bench.load("watch", "00000000000", "--watchers", "1000", "--streams", "100", "--catch-up", "1000", seconds=0)


def leases(bench):
    result = bench.load("lease", "--leases", "50000", "--ttl", "60", seconds=0)
    return {"late_s": result["p50_us"] / 1e6, "server_cpu_us_per_op": result["server_cpu_us_per_op"], "errors": {}}


def move_leader(bench):
    """An open loop of 2,000 put/s while leadership moves three times: the longest that a put took."""
    arguments = ["bench", "put", "--clients", "200", "--conns", "6", "--rate", "2000", "--seconds", "7", *PUT]
    load = subprocess.Popen(bench.command(*arguments), stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True)
    try:
        for _ in range(3):
            time.sleep(1.5)
            leader = bench.leader()
            others = (one for one in bench.ctl("endpoint", "status") if one["Endpoint"] != leader)
            bench.run("move-leader", f"{next(others)['Status']['header']['member_id']:x}", at=leader)
        text, _ = load.communicate(timeout=60)
    finally:
        load.kill()
    result = json.loads(text.strip().splitlines()[-1])
    return {"max_ms": result["max_us"] / 1000, "errors": result["errors"]}


def restart(bench):
    bench.fill(RESTART_KEYS, 1024)
    took = bench.cluster.restart_cold()
    missing = RESTART_KEYS - bench.count()
    return {"serving_s": took, "errors": {"keys missing": missing} if missing else {}}


RATES = ("ops_per_second", "p50_us", "p99_us", "p999_us", "server_cpu_us_per_op")
LATE = RATES[1:]
STEADY = ("p99_us", "p50_us", "p999_us", "ops_per_second", "server_cpu_us_per_op", "server_cpu_cores", "member_rss_mb",
          "rss_now_mb")

# name; what it is; how it runs; what of it is printed, each with (floor, aim) where we have set one: how many times
# better, or ("at most", floor, aim) in its own unit; whether --quick has it; whether the null service is asked too;
# rounds at most, of rows that take minutes; "https" for TLS between all; its default for --steady-seconds, or 0 if it
# runs for --seconds; the members' flags
Row = collections.namedtuple("Row", "name what run targets quick limit rounds scheme steady flags",
                             defaults=(False, False, 100, "http", 0, ()))


def row(name, what, run, measures, targets=None, **more):
    return Row(name, what, run, {measure: (targets or {}).get(measure) for measure in measures}, **more)


PUT_100 = {"ops_per_second": (2.5, 5), "server_cpu_us_per_op": (3, 5)}
PUT_1000 = {"ops_per_second": (2.5, 5), "p99_us": (3, 10)}
PUT_LARGE = {"ops_per_second": (1.3, 2)}
POD_COSTS = ("p99_us", "p50_us", "server_cpu_us_per_op", "disk_bytes_per_op", "member_rss_mb")
POD_RATES = ("ops_per_second", "events_per_second", *POD_COSTS)
POD_MAX = {"ops_per_second": (3, 4), "events_per_second": (3, 3), "server_cpu_us_per_op": (4, 4), "member_rss_mb": (1, 1)}
POD_ROW = {"steady": pods.SECONDS, "flags": pods.FLAGS}

ROWS = [
    row("pod-600", "600 updates/s of 10,000 pods of 10 to 20 KB", pods.update(pods.RATE), POD_COSTS,
        {"p99_us": ("at most", 10, 10), "server_cpu_us_per_op": (2, 2), "disk_bytes_per_op": (3, 3), "member_rss_mb": (2, 2)},
        quick=True, **POD_ROW),
    row("pod-max", "update of 10,000 pods of 10 to 20 KB, 100 clients", pods.update(0), POD_RATES, POD_MAX, quick=True, **POD_ROW),
    row("pod-600-prev", "600 pod updates/s, watched with prev_kv", pods.update(pods.RATE, prev_kv=True), POD_COSTS, **POD_ROW),
    row("pod-max-prev", "pod update, 100 clients, watched with prev_kv", pods.update(0, prev_kv=True), POD_RATES, POD_MAX, **POD_ROW),
    row("pod-600-aged", "600 pod updates/s, aged store", pods.update(pods.RATE, aged=True), POD_COSTS, **POD_ROW),
    row("pod-max-aged", "pod update, 100 clients, aged store", pods.update(0, aged=True), POD_RATES, POD_MAX, **POD_ROW),
    row("pod-encrypted", "600 updates/s of 10,000 incompressible values of 10 to 20 KB",
        pods.update(pods.RATE, "encrypted-pods"), POD_COSTS, quick=True, **POD_ROW),
    row("progress", "progress reports for 60 busy resources, at 200 writes/s", kubernetes.progress_reports,
        ("progress_cpu_percent", "progress_client_cpu_percent", "progress_per_second"),
        {"progress_cpu_percent": ("at most", 5, 5)}, steady=20),
    row("put-memory", "5 s of puts of 256 B, 100 clients", put_memory, ("member_rss_mb",), {"member_rss_mb": (1, 1)}, quick=True),
    row("delete-prefix", "the longest of 200 puts/s while 400,000 other keys are deleted", pods.delete_prefix,
        ("max_ms", "deleted_s"), {"max_ms": ("at most", 1000, 1000)}),
    row("put-1", "put, 1 client", put_leader(1, 1), RATES, {"p50_us": (1.6, 2.5)}, quick=True, limit=True),
    row("put-64", "put, 64 clients on 16 connections, all members", put(64, 16), RATES, quick=True, limit=True),
    row("put-64-all", "put, 64 clients on one connection per member", clientv3_put_64, RATES, {"ops_per_second": (3, 3)}),
    row("put-100", "put, 100 clients on 10 connections", clientv3_put_leader, RATES, PUT_100, limit=True),
    row("put-100-ctl", "put, 100 clients on 10 connections", put_leader(100, 10), RATES, PUT_100),
    row("put-tls", "put, 100 clients, over TLS", put_leader(100, 10), RATES, scheme="https"),
    row("put-user", "put, 100 clients, over TLS, as a user", as_user(put_leader(100, 10)), RATES, scheme="https"),
    row("put-100-all", "put, 100 clients on 10 connections, all members", clientv3_put_all, RATES, PUT_100),
    row("put-1000", "put, 1,000 clients on 100 connections", put_leader(1000, 100), RATES, PUT_1000, limit=True),
    row("put-1000-all", "put, 1,000 clients on 100 connections, all members", put(1000, 100), RATES, PUT_1000),
    row("put-stream", "put over one stream, 6,000 clients; etcd: calls of 1,000", put_stream, RATES,
        {"ops_per_second": (8, 16)}, quick=True, limit=True),
    row("put-rate", "put, open loop of 3,000/s", put(300, 30, "--rate", "3000"), LATE),
    row("put-rate-5k", "put, open loop of 5,000/s", put(300, 30, "--rate", "5000"), LATE),
    row("put-hot", "put of one key, 100 clients", put(100, 10, "--key-space-size", "1"), RATES),
    row("put-big", "put of 100 KiB, 10 clients", put(10, 10, "--val-size", "102400", "--key-space-size", "1000"), RATES,
        PUT_LARGE),
    row("put-huge", "put of 1 MiB, 4 clients", put(4, 4, "--val-size", "1048576", "--key-space-size", "100"), RATES,
        PUT_LARGE),
    row("txn-100", "transaction of 100 puts, 10 clients",
        load("txn", "--clients", "10", "--conns", "10", "--ops", "100", *PUT), RATES),
    row("k8s-txn", "compare and put of 1 KiB, 100 clients",
        load("txn", "--clients", "100", "--conns", "10", "--val-size", "1024", "--key-space-size", "20000"), RATES,
        {"ops_per_second": (2.5, 5)}, limit=True),
    row("renew", "renewal of a node's lease, 400 B, 1,000 clients and three watches", kubernetes.renew, RATES,
        {"ops_per_second": (4, 8), "server_cpu_us_per_op": (6, 8)}),
    row("renew-2k", "2,000 renewals/s over 100,000 keys, three watches", kubernetes.renew_at(2_000), STEADY,
        {"p99_us": ("at most", 19, 19), "server_cpu_cores": (3, 3), "member_rss_mb": (1, 1)}, steady=30),
    row("renew-10k", "10,000 renewals/s over 100,000 keys, three watches", kubernetes.renew_at(10_000), STEADY,
        {"p99_us": ("at most", 30, 30)}, steady=30),
    row("pods", "pod of 4 KiB created, bound or deleted, 100 clients and three watches", kubernetes.pods, RATES),
    row("first-list", "object of a RangeStream over 1 M of 512 B, beside 2,000 renewals/s", kubernetes.first_list,
        ("ops_per_second", "server_cpu_us_per_op")),
    row("first-minute", "the first minute of 3,000 renewals/s", kubernetes.first_minute, ()),
    row("node-status", "status of a node, 10 KiB, 100 clients",
        load("txn", "--clients", "100", "--conns", "10", *sized("--val-size", "10240", "--key-space-size", "10000")), RATES),
    row("mix-50", "half reads, half writes, 100 clients",
        filled(100_000, 256, "mix", "--clients", "100", "--conns", "10", "--reads", "50", *PUT), RATES),
    row("mix-95", "95 % reads, 100 clients",
        filled(100_000, 256, "mix", "--clients", "100", "--conns", "10", "--reads", "95", *PUT), RATES),
    row("range-1", "range of one key, linearizable, 1 client",
        filled(100_000, 256, "range", "--clients", "1", "--conns", "1"), RATES, limit=True),
    row("range-l", "range of one key, linearizable, 100 clients", clientv3_range, RATES,
        {"server_cpu_us_per_op": (2, 4)}, quick=True, limit=True),
    row("range-l-ctl", "range of one key, linearizable, 100 clients",
        filled(100_000, 256, "range", "--clients", "100", "--conns", "10"), RATES, {"server_cpu_us_per_op": (2, 4)}),
    row("range-tls", "range of one key, linearizable, 100 clients, over TLS",
        filled(100_000, 256, "range", "--clients", "100", "--conns", "10"), RATES, scheme="https"),
    row("range-user", "range of one key, linearizable, 100 clients, over TLS, as a user",
        as_user(filled(100_000, 256, "range", "--clients", "100", "--conns", "10")), RATES, scheme="https"),
    row("range-s", "range of one key, serializable, 100 clients",
        filled(100_000, 256, "range", "--clients", "100", "--conns", "10", "--serializable"), RATES,
        {"server_cpu_us_per_op": (2, 4)}, quick=True, limit=True),
    row("page", "page of 500 in 150,000 of 1 KiB",
        filled(150_000, 1024, "range", "--clients", "4", "--conns", "4", "--limit", "500", "!", "~"), RATES,
        {"ops_per_second": (10, 50)}, quick=True),
    row("count", "count of 150,000",
        filled(150_000, 64, "range", "--clients", "4", "--conns", "4", "--count-only", "!", "~"), RATES,
        {"ops_per_second": (100, 1000)}),
    row("page-large", "page of 1,000 in 10,000 of 10 KiB",
        filled(10_000, 10240, "range", "--clients", "1", "--conns", "1", "--limit", "1000", "!", "~"), RATES),
    row("list-keys", "list of 10,000 of 1 KiB, keys only",
        filled(10_000, 1024, "range", "--clients", "1", "--conns", "1", "--keys-only", "!", "~"), RATES),
    row("list-10k", "list of 10,000 of 1 KiB", list_all, RATES + ("rss_extra_mb",),
        {"p50_us": (2, 5), "rss_extra_mb": (3, 10)}),
    row("list-old-1k", "list of 10,000 of 256 B, 1,000 revisions ago", list_old(1_000), RATES + ("first_ms",)),
    row("list-old", "list of 10,000 of 256 B, 100,000 revisions ago", list_old(100_000), RATES + ("first_ms",)),
    row("pages", "100,000 of 1 KiB in pages of 500, while 2,000/s change", kubernetes.pages, RATES),
    row("watch-fanout", "an event for 10,000 watches, 10/s",
        fan_out("--watchers", "10000", "--streams", "100", "--conns", "10", "--rate", "10"),
        ("p50_us", "p99_us", "server_cpu_us_per_op"), {"server_cpu_us_per_op": (3, 10)}, quick=True),
    row("watch-latency", "an event for 1,000 watches, 20/s",
        fan_out("--watchers", "1000", "--streams", "100", "--conns", "10", "--rate", "20"),
        ("p50_us", "p99_us", "server_cpu_us_per_op"), {"p99_us": (1.5, 3)}),
    row("watch-catch-up", "1,000 watches, 1,000 events behind", catch_up,
        ("ops_per_second", "p99_us", "server_cpu_us_per_op")),
    row("keep-alive", "lease keep-alive, 100 streams",
        load("keep-alive", "--clients", "100", "--conns", "10"), RATES),
    row("lease-expire", "50,000 leases that end together: the last key is gone late by", leases,
        ("late_s", "server_cpu_us_per_op"), {"late_s": (10, 50)}),
    row("memory", "1 M keys of 256 B", memory, ("rss_now_mb",), {"rss_now_mb": (3, 6)}),
    row("restart", "300,000 keys of 1 KiB, all members killed, cold: until all serve", restart, ("serving_s",)),
    row("idle", "no request", idle, ("cpu_percent", "syncs_per_minute"),
        {"cpu_percent": (2, 10), "syncs_per_minute": (2, 10)}),
    row("move-leader", "leadership moves under 2,000 put/s: the longest put", move_leader, ("max_ms",),
        {"max_ms": ("at most", 100, 20)}),
]
