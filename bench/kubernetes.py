"""What Kubernetes asks of its store: the objects, and the rows of `make bench` that use them."""

import collections, concurrent.futures, time
from collections.abc import Callable

from load import Bench, sized, sound

Kind = collections.namedtuple("Kind", "prefix bytes")
LEASE = Kind("/registry/leases/kube-node-lease/", 400)
NODE = Kind("/registry/minions/", 10 << 10)
POD = Kind("/registry/pods/default/", 4 << 10)
# Of the rows that renew in the background: each comes round again within seconds, with etcd too.
NODES = 20_000
# Number of keys in the rows that measure renewals.
LEASES = 100_000
# Pause after preloading, in which followers finish applying it.
PRELOAD_PAUSE_SECONDS = 2
# Resources that always have a consistent read waiting, and the writes/s to all of them together.
BUSY_RESOURCES = 60
BUSY_WRITES = 200


def objects(kind, count):
    return ["--key-prefix", kind.prefix, "--key-size", "16", "--val-size", str(kind.bytes), "--key-space-size", str(count)]


def renewals(nodes, rate=0, conns=100):
    return ["renew", "--clients", "1000", "--conns", str(conns), "--rate", str(rate), *objects(LEASE, nodes)]


def renew(bench):
    preload_leases(bench)
    return bench.load(*renewals(LEASES), "--watchers", "3", client="clientv3")


def renew_at(rate: int) -> Callable[[Bench], dict]:
    """Returns a workload that renews leases at a fixed rate."""
    def run(bench: Bench) -> dict:
        preload_leases(bench)
        result = offer_renewals(bench, rate)
        return {**result, "rss_now_mb": bench.cluster.rss_mb("VmRSS") / len(bench.cluster.pids())}
    return run


def renew_sweep(rates: list[int]) -> Callable[[Bench], dict]:
    """Returns a workload that offers each rate in turn to one cluster, until it is overloaded or a request fails."""
    def run(bench: Bench) -> dict:
        preload_leases(bench)
        steps = []
        for rate in sorted(rates):
            steps.append(offer_renewals(bench, rate))
            if steps[-1]["overloaded"] or steps[-1]["errors"]:
                break
        return {"steps": steps, "errors": steps[-1]["errors"]}
    return run


def preload_leases(bench: Bench) -> None:
    bench.clientv3("fill", *objects(LEASE, LEASES))
    time.sleep(PRELOAD_PAUSE_SECONDS)


def offer_renewals(bench: Bench, rate: int) -> dict:
    """Measures the load of three API servers, each with one connection for its renewals and one watch."""
    return bench.load(*renewals(LEASES, rate, conns=3), "--watchers", "3", client="clientv3")


def progress_reports(bench: Bench) -> dict:
    """Measures the CPU time that progress reports add, from the same writes and watches without and with requests for them."""
    load = ["put", "--clients", "1000", "--conns", "3", "--rate", str(BUSY_WRITES), *objects(LEASE, BUSY_RESOURCES),
            "--resources", str(BUSY_RESOURCES)]
    quiet = sound(bench.load(*load, client="clientv3"))
    busy = bench.load(*load, "--request-progress", client="clientv3")
    if not busy["progress_per_second"]:
        raise RuntimeError("no progress request was answered")
    return {
        "client": "clientv3",
        "progress_cpu_percent": max(0, 100 * (busy["server_cpu_cores"] - quiet["server_cpu_cores"])),
        "progress_client_cpu_percent": max(0, 100 * (busy["client_cpu_cores"] - quiet["client_cpu_cores"])),
        "progress_per_second": busy["progress_per_second"],
        "overloaded": quiet["overloaded"] or busy["overloaded"],
        "errors": busy["errors"],
    }


def pods(bench):
    return bench.load("lifecycle", "--clients", "100", "--conns", "10", *objects(POD, 100_000), "--watchers", "3", client="clientv3")


def first_list(bench):
    """A million small objects, written a hundred at a time: one by one etcd takes minutes."""
    small = POD._replace(bytes=512)
    bench.ctl("bench", "txn", "--ops", "100", "--total", "10000", "--clients", "10", *objects(small, 10**14))
    with bench.meanwhile(*renewals(NODES, 2000, 3), "--seconds", "600"):
        time.sleep(1)
        result = bench.load("list", POD.prefix, seconds=0)
    if result["operations"] != 1_000_000:
        raise RuntimeError(f"the list has {result['operations']} objects of a million")
    return result


def pages(bench):
    """All of 100,000 pods, as controllers read them: 500 at a time, while 2,000 a second change."""
    bench.fill(100_000, 1024)
    with bench.meanwhile("put", "--clients", "50", "--conns", "5", "--rate", "2000", "--seconds", "600", *sized("--val-size", "1024")):
        time.sleep(1)
        return bench.load("range", "--clients", "1", "--conns", "1", "--limit", "500", "--pages", "!", "~")


def first_minute(bench):
    """The memory of a member in each second, under a load that both systems can bear."""
    members, course = len(bench.cluster.pids()), []
    with concurrent.futures.ThreadPoolExecutor() as pool:
        load = pool.submit(bench.load, *renewals(NODES, 3000, 3), "--watchers", "3", seconds=60, client="clientv3")
        for _ in range(60):
            time.sleep(1)
            course.append(bench.cluster.rss_mb("VmRSS") / members)
    return {**load.result(), "rss_by_second_mb": course}
