"""The store of a large Kubernetes: see `make bench NAME=nodes`. Dipper alone, each member in 4 GB of memory.

Makes so many nodes, pods and leases in no order, kills the members, lists everything, and then renews the leases at the highest
rate whose p99 stays below 50 ms, while three API servers watch and history is compacted each minute.
"""

import argparse, concurrent.futures, contextlib, sys, threading

from cluster import Cluster
from kubernetes import LEASE, NODE, POD, objects, renewals
from load import Bench, sound
from report import tell
from stalls import Bystander

MEMORY_BYTES = 4 * 10**9
P99_MAX_US = 50_000
# Of the rate that clients reach who never pause, tried in this order.
SHARES = (0.7, 0.55, 0.4, 0.3, 0.2, 0.1)
TRIAL_SECONDS = 30
KINDS = {"nodes": NODE, "pods": POD, "leases": LEASE}


@contextlib.contextmanager
def compacting(bench):
    """Each minute as of the one before. A watch that lags by more ends, and the run with it."""
    over = threading.Event()

    def compact():
        while (revision := bench.ctl("get", "!")["header"]["revision"]) and not over.wait(60):
            bench.run("compaction", str(revision))
    with concurrent.futures.ThreadPoolExecutor() as pool:
        running = pool.submit(compact)
        try:
            yield
        finally:
            over.set()
        running.result()


def store(bench, nodes):
    with compacting(bench):
        for name, kind in KINDS.items():
            made = sound(bench.load("renew", "--clients", "300", "--conns", "3", *objects(kind, nodes), "--total", str(nodes), seconds=0))
            tell(f"creating {name}", f"{made['seconds']:.0f} s, p99 {made['p99_us'] / 1000:.0f} ms")
    files = sum(one["Status"]["dbSize"] for one in bench.ctl("endpoint", "status")) / len(bench.cluster.pids())
    tell("size of a member's state", f"{files / 1e9:.1f} GB")


def list_all(bench, nodes):
    for name, kind in KINDS.items():
        listed = bench.load("list", kind.prefix, seconds=0)
        if listed["operations"] != nodes:
            raise RuntimeError(f"there are {listed['operations']} {name} of {nodes}")
        tell(f"list of all {name}, from the disk", f"{listed['seconds']:.1f} s")


def renew(bench, nodes, rate, seconds):
    bystander = Bystander(bench.cluster.directory)
    try:
        done = sound(bench.load(*renewals(nodes, rate, 3), seconds=seconds))
    finally:
        bystander.stop()
    # From 1 % on, the disk alone is too slow for the p99 that is wanted.
    disk = f"a bystander's sync was late {bystander.late_ms(P99_MAX_US / 1000) / (1000 * seconds):.1%} of the time"
    late = ", ".join(f"{name} {done[f'{name}_us'] / 1000:,.1f}" for name in ("p50", "p99", "max"))
    threads = ", ".join(f"{name} {us:.1f}" for name, us in sorted(done["threads"].items()) if us >= 0.5)
    cost = f"{done['server_cpu_us_per_op']:.1f} us ({threads})"
    tell(f"renewals for {seconds} s", f"{done['ops_per_second']:,.0f}/s, {late} ms, {cost}; {disk}")
    return done


def renew_steadily(bench, nodes, seconds):
    """Whether there is a rate that holds for so long."""
    with bench.watched(LEASE.prefix), compacting(bench):
        # Until then members that have just started read what each renewal replaces from their files.
        first = sound(bench.load(*renewals(nodes, 0, 3), "--total", str(3 * nodes), seconds=0))
        tell("the first three renewals of each", f"{first['ops_per_second']:,.0f}/s, {first['server_cpu_us_per_op']:.1f} us")
        most = renew(bench, nodes, 0, TRIAL_SECONDS)["ops_per_second"]
        rates = (int(round(share * most, -2)) for share in SHARES)
        holds = lambda rate, seconds: renew(bench, nodes, rate, seconds)["p99_us"] < P99_MAX_US
        return any(holds(rate, TRIAL_SECONDS) and holds(rate, seconds) for rate in rates)


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    for name in ("dipper", "load"):
        parser.add_argument(f"--{name}", required=True)
    parser.add_argument("--nodes", type=int, required=True)
    parser.add_argument("--members", type=int, default=3)
    parser.add_argument("--minutes", type=int, default=10)
    options = parser.parse_args()
    print(f"| {options.nodes:,} nodes, members: {options.members} | |\n|---|---|", flush=True)
    cluster = Cluster(options.dipper, ["--quota-backend-bytes", "-1", "--memory-budget", "3GiB"], options.members, memory_bytes=MEMORY_BYTES)
    try:
        bench = Bench(options.load, "dipper", cluster, 0)
        store(bench, options.nodes)
        tell("peak RSS of a member until then", f"{cluster.rss_mb() / options.members:,.0f} MB")
        tell("all killed, cold: until all serve", f"{cluster.restart_cold():.1f} s")
        list_all(bench, options.nodes)
        is_steady = renew_steadily(bench, options.nodes, 60 * options.minutes)
        tell("peak RSS of a member since", f"{cluster.rss_mb() / options.members:,.0f} MB")
    finally:
        cluster.stop()
    sys.exit(0 if is_steady else "at no rate did p99 stay below 50 ms")


main()
