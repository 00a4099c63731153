"""Workloads with pods of 10 to 20 KB, and the deletion of a large prefix."""

import concurrent.futures
import time
from collections.abc import Callable
from typing import Any

from cluster import Cluster
from load import PUT, Bench

Result = dict[str, Any]

PODS = 10_000
RATE = 600
# Long enough for 2 compactions, and for 27,000 samples at RATE.
SECONDS = 45
COMPACTION_INTERVAL_SECONDS = 20
# At the maximum rate, 40 s of history exceed the default quota.
FLAGS = ("--quota-backend-bytes", str(8 << 30))
# The members are idle if they use less CPU than this together. clientv3/monitor.go has the same limit.
IDLE_CORES = 0.05
DELETED_KEYS = 400_000
POD_BYTES_MEAN = 14_500


def update(rate: int, values: str = "pods", *, prev_kv: bool = False, aged: bool = False) -> Callable[[Bench], Result]:
    """Returns a workload that updates pods as an API server does. A rate of 0 is a closed loop of 100 clients.

    API servers before Kubernetes 1.38 watch with `prev_kv`.
    """
    def run(bench: Bench) -> Result:
        bench.clientv3("fill", *dataset(PODS, values))
        if aged:
            bench.clientv3("fill", *dataset(PODS, values))
            revision = bench.ctl("get", "!")["header"]["revision"]  # type: ignore[no-untyped-call]
            bench.run("compaction", "--physical", str(revision))  # type: ignore[no-untyped-call]
            bench.cluster.restart_cold()
        await_idle(bench.cluster)
        result: Result = bench.load(  # type: ignore[no-untyped-call]
            "renew", *dataset(PODS, values), "--rate", str(rate), "--clients", "1000" if rate else "100", "--conns", "3",
            "--watchers", "1", f"--prev-kv={prev_kv}", "--compact-seconds", str(COMPACTION_INTERVAL_SECONDS), client="clientv3")
        return result
    return run


def delete_prefix(bench: Bench) -> Result:
    """Measures the longest of 200 puts/s to other keys while one request deletes a large prefix."""
    bench.clientv3("fill", "--key-prefix", "/deleted/", "--key-space-size", str(DELETED_KEYS))
    await_idle(bench.cluster)
    with concurrent.futures.ThreadPoolExecutor() as pool:
        puts = pool.submit(bench.load, "put", "--rate", "200", "--clients", "1000", "--conns", "3", *PUT, seconds=10, client="clientv3")
        time.sleep(2)
        began = time.monotonic()
        deleted = bench.ctl("del", "/deleted/", "--prefix")["deleted"]  # type: ignore[no-untyped-call]
        elapsed = time.monotonic() - began
        if puts.done() or deleted != DELETED_KEYS:
            raise RuntimeError(f"deleted {deleted} of {DELETED_KEYS} keys in {elapsed:.1f} s, which must be while the puts run")
        result = puts.result()
    return {"client": "clientv3", "max_ms": result["max_us"] / 1000, "deleted_s": elapsed, "errors": result["errors"]}


def dataset(count: int, values: str = "pods") -> tuple[str, ...]:
    return "--values", values, "--key-space-size", str(count)


def await_idle(cluster: Cluster, seconds_max: int = 15) -> None:
    """Waits for the flushes and compactions that preloading caused, so that the measured phase does not pay for them."""
    for _ in range(seconds_max):
        before = cluster.cpu_seconds()  # type: ignore[no-untyped-call]
        time.sleep(1)
        if cluster.cpu_seconds() - before < IDLE_CORES:  # type: ignore[no-untyped-call]
            return
