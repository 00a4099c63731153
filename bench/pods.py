"""Workloads with pods of 10 to 20 KB, and the deletion of a large prefix."""

import concurrent.futures
import contextlib
import json
import shutil
import sys
import time
from collections.abc import Callable
from pathlib import Path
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
# The history of 5 minutes at RATE, which is the default interval of an API server's compactions.
COMPACTED_REVISIONS = 180_000
# The load of a large store stops before it fills the disk.
FREE_BYTES_MIN = 2 << 30


def update(rate: int, values: str = "pods", *, prev_kv: bool = True, aged: bool = False) -> Callable[[Bench], Result]:
    """Returns a workload that updates pods as an API server does. A rate of 0 is a closed loop of 100 clients."""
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


def large_store(gigabytes: float) -> Callable[[Bench], Result]:
    """Returns a workload that loads one member with pods, restarts it, lists the pods, and compacts during updates."""
    count = max(1, int(gigabytes * 1e9 / POD_BYTES_MEAN))
    rewritten = min(count, COMPACTED_REVISIONS)

    def run(bench: Bench) -> Result:
        cluster, began = bench.cluster, time.monotonic()
        figures: Result = {}

        def record(key: str, value: float) -> None:
            figures[key] = value
            print(f"{time.monotonic() - began:4.0f} s  {bench.system}: {key} {value:,.1f}", file=sys.stderr)

        fill_within_disk(bench, count)
        record("loaded_s", time.monotonic() - began)
        await_idle(cluster)
        record("disk_gb", allocated_bytes(cluster.directory) / 1e9)
        record("loading_rss_mb", cluster.rss_mb())
        record("serving_s", cluster.restart_cold())
        listed = json.loads(bench.clientv3("list", *dataset(count)))
        if listed["operations"] != count:
            raise RuntimeError(f"the list has {listed['operations']} of {count} pods")
        record("listed_s", listed["seconds"])
        fill_within_disk(bench, rewritten)
        await_idle(cluster)
        result = bench.load(  # type: ignore[no-untyped-call]
            "renew", *dataset(rewritten), "--rate", str(RATE), "--clients", "1000", "--conns", "1", "--watchers", "1",
            "--compact-once", seconds=10, client="clientv3")
        record("member_rss_mb", max(figures["loading_rss_mb"], cluster.rss_mb()))
        return {**result, **figures, "max_ms": result["max_us"] / 1000}
    return run


def dataset(count: int, values: str = "pods") -> tuple[str, ...]:
    return "--values", values, "--key-space-size", str(count)


def fill_within_disk(bench: Bench, count: int) -> None:
    """Writes the first `count` pods. Kills the member if the disk is about to fill up."""
    with concurrent.futures.ThreadPoolExecutor() as pool:
        fill = pool.submit(bench.clientv3, "fill", *dataset(count))
        while concurrent.futures.wait([fill], timeout=1).not_done:
            if shutil.disk_usage(bench.cluster.directory).free < FREE_BYTES_MIN:
                bench.cluster.kill()
                raise RuntimeError(f"the disk of {bench.cluster.directory} is almost full. Pass a smaller GB")
        fill.result()


def allocated_bytes(directory: Path) -> int:
    total = 0
    for path in directory.rglob("*"):
        # The member may delete a file meanwhile.
        with contextlib.suppress(FileNotFoundError):
            total += path.stat().st_blocks * 512
    return total


def await_idle(cluster: Cluster, seconds_max: int = 15) -> None:
    """Waits for the flushes and compactions that preloading caused, so that the measured phase does not pay for them."""
    for _ in range(seconds_max):
        before = cluster.cpu_seconds()  # type: ignore[no-untyped-call]
        time.sleep(1)
        if cluster.cpu_seconds() - before < IDLE_CORES:  # type: ignore[no-untyped-call]
            return
