"""Half load for an hour: whether memory stays flat; see `make bench NAME=soak`. Dipper alone.

The load writes and reads over calls and over streams, watches, lets leases expire, and compacts every minute, as
Kubernetes does. Prints each minute's resident memory of each member, and draws it; says why operations were slow. The members' logs,
the slow operations and what a bystander saw stay beside the picture.
"""

import argparse, json, os, pathlib, shutil, statistics, subprocess, sys, time
from concurrent.futures import ThreadPoolExecutor

from cluster import Cluster
from drawing import chart
from load import PUT, Bench, sound
from stalls import SLOW_MS, Bystander, explain

# What the last quarter may be above the second one: caches are full by then, a leak goes on.
FLAT = 1.05
# The loads that share the rate equally.
LOADS = (
    ["mix", "--clients", "100", "--conns", "10", "--reads", "50", *PUT],
    ["put", "--clients", "300", "--conns", "3", "--stream", *PUT],
    ["txn", "--clients", "300", "--conns", "5", "--val-size", "1024", "--key-space-size", "20000"],
)
CALIBRATION_SECONDS = 15


def resident_mb(pid):
    fields = pathlib.Path(f"/proc/{pid}/status").read_text().split()
    return int(fields[fields.index("VmRSS:") + 1]) / 1024


def half_load(dipper: str, load: str) -> int:
    """Returns the total rate at which each load runs half as fast as the slowest one does when none is throttled."""
    cluster = Cluster(dipper, [])
    try:
        bench = Bench(load, "dipper", cluster, 0)
        with ThreadPoolExecutor(len(LOADS)) as pool:
            results = pool.map(lambda one: bench.ctl("bench", *one, "--seconds", str(CALIBRATION_SECONDS)), LOADS)
            peaks = [sound(result)["ops_per_second"] for result in results]
    finally:
        cluster.stop()
    print("unthrottled: " + ", ".join(f"{one[0]} {peak:,.0f}/s" for one, peak in zip(LOADS, peaks)), flush=True)
    return int(min(peaks) / 2) * len(LOADS)


def mean_resident_mb(pids: list[int], until: float) -> list[float]:
    """Samples each process once per second, because a member's memory varies by about 10% between flushes."""
    samples = [[resident_mb(pid) for pid in pids]]
    while (left := until - time.monotonic()) > 0:
        time.sleep(min(left, 1))
        samples.append([resident_mb(pid) for pid in pids])
    return [statistics.fmean(of_one) for of_one in zip(*samples)]


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    for name in ("dipper", "load", "svg"):
        parser.add_argument(f"--{name}", required=True)
    parser.add_argument("--minutes", type=int, default=60)
    parser.add_argument("--rate", type=int, help="requests per second; by default, half of what this machine sustains")
    options = parser.parse_args()
    rate = options.rate or half_load(options.dipper, options.load)
    print(f"{rate:,} requests/s", flush=True)
    cluster = Cluster(options.dipper, ["--warning-unary-request-duration", f"{SLOW_MS // 2}ms"])
    running, bystander, kept = [], Bystander(cluster.directory), pathlib.Path(options.svg).parent
    try:
        bench = Bench(options.load, "dipper", cluster, 60)
        length = ["--seconds", str(60 * options.minutes)]

        def begin(*arguments):
            # In memory: a load that waits for the members' disk to tell of a slow operation makes its next ones slow.
            told = open(os.memfd_create("slow"), "w+")
            command = bench.command("bench", *arguments, *length)
            running.append((arguments[0], subprocess.Popen(command, text=True, stdout=subprocess.PIPE, stderr=told), told))
        for load in LOADS:
            begin(*load, "--rate", str(rate // len(LOADS)), "--slow", f"{SLOW_MS}ms")
        begin("watch", "--watchers", "200", "--streams", "20", "--rate", "10")
        # They have their threads by then.
        time.sleep(1)
        bystander.look_at([process.pid for _, process, _ in running], cluster.pids())
        curves = {f"member {i}": [] for i in range(3)}
        began = time.monotonic()
        revision = 0
        for minute in range(options.minutes + 1):
            for points, mb in zip(curves.values(), mean_resident_mb(cluster.pids(), began + 60 * minute)):
                points.append((minute, mb))
            print(f"minute {minute}: " + ", ".join(f"{points[-1][1]:,.0f}" for points in curves.values()) + " MB",
                  flush=True)
            if minute < options.minutes:
                bench.ctl("bench", "lease", "--leases", "500", "--ttl", "10")
                if revision:
                    bench.run("compaction", str(revision))
                revision = bench.ctl("get", "!")["header"]["revision"]
        failed = False
        for name, process, _ in running:
            text, _ = process.communicate(timeout=120)
            line = text.strip().splitlines()[-1] if text.strip() else "no result"
            print(f"{name}: {line}")
            failed |= process.returncode != 0 or '"errors":{}' not in line.replace(" ", "")
    finally:
        for name, process, told in running:
            process.kill()
            process.wait()
            with told:
                told.seek(0)
                (kept / f"soak-slow-{name}.log").write_text(told.read())
        bystander.stop()
        # Whoever wonders about a figure wants to read what the members said.
        for log in cluster.directory.glob("*.log"):
            shutil.copy(log, kept / f"soak-{log.name}")
        (kept / "soak-bystander.json").write_text(json.dumps(bystander.seen))
        cluster.stop()
    read = lambda names: "".join(path.read_text() for path in kept.glob(names))
    causes, is_explained = explain(read("soak-slow-*.log"), bystander, read("soak-m?.log"))
    print(causes)
    failed |= not is_explained
    pathlib.Path(options.svg).write_text(chart("Resident memory at half load, MB", curves, "minutes"))
    for name, points in curves.items():
        quarter = max(1, len(points) // 4)
        second = sum(mb for _, mb in points[quarter:2 * quarter]) / quarter
        last = sum(mb for _, mb in points[-quarter:]) / quarter
        verdict = "flat" if last <= FLAT * second else "NOT flat"
        failed |= last > FLAT * second
        print(f"{name}: {second:,.0f} MB in the second quarter, {last:,.0f} MB in the last: {verdict}")
    sys.exit(failed)


main()
