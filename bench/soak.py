"""Half load for an hour: whether memory stays flat; see `make soak`. Dipper alone.

The load writes and reads over calls and over streams, watches, lets leases expire, and compacts every minute, as
Kubernetes does. Prints each minute's resident memory of each member, and draws it; says why operations were slow. The members' logs,
the slow operations and what a bystander saw stay beside the picture.
"""

import argparse, json, os, pathlib, shutil, subprocess, sys, time

from cluster import Cluster
from drawing import chart
from load import PUT, Bench
from stalls import SLOW_MS, Bystander, explain

# What the last quarter may be above the second one: caches are full by then, a leak goes on.
FLAT = 1.05


def resident_mb(pid):
    fields = pathlib.Path(f"/proc/{pid}/status").read_text().split()
    return int(fields[fields.index("VmRSS:") + 1]) / 1024


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    for name in ("dipper", "load", "svg"):
        parser.add_argument(f"--{name}", required=True)
    parser.add_argument("--minutes", type=int, default=60)
    parser.add_argument("--rate", type=int, default=6000, help="operations a second")
    options = parser.parse_args()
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
        third = ["--rate", str(options.rate // 3), "--slow", f"{SLOW_MS}ms"]
        begin("mix", "--clients", "100", "--conns", "10", "--reads", "50", *third, *PUT)
        begin("put", "--clients", "300", "--conns", "3", "--stream", *third, *PUT)
        begin("txn", "--clients", "300", "--conns", "5", *third, "--val-size", "1024", "--key-space-size", "20000")
        begin("watch", "--watchers", "200", "--streams", "20", "--rate", "10")
        # They have their threads by then.
        time.sleep(1)
        bystander.look_at([process.pid for _, process, _ in running], cluster.pids())
        curves = {f"member {i}": [] for i in range(3)}
        began = time.monotonic()
        revision = 0
        for minute in range(options.minutes + 1):
            time.sleep(max(0, began + 60 * minute - time.monotonic()))
            for i, pid in enumerate(cluster.pids()):
                curves[f"member {i}"].append((minute, resident_mb(pid)))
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
    causes, is_explained = explain(read("soak-slow-*.log"), bystander.seen, read("soak-m?.log"))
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
