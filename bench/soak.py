"""A fixed load for an hour; see `make bench NAME=soak`. Dipper alone.

The load writes and reads over calls and over streams, watches, lets leases expire, and compacts every minute, as
Kubernetes does. soak_verdict.py describes the logs and computes the verdict from them.
"""

import argparse, json, os, pathlib, shutil, signal, subprocess, sys, tempfile, time
from concurrent.futures import ThreadPoolExecutor

from cluster import Cluster
from drawing import chart
from load import PUT, Bench, sound
from soak_verdict import GROWTH_MAX, MEMBERS, report
from stalls import Bystander
from usage import allocated_bytes

WATCHERS = 200
# Every request is logged, so that the verdict can detect an incomplete log.
CLIENTS = ["--clients", "50", "--slow", "0s"]
# The requests/s and the flags of each load. The transactions have created all their keys within the first quarter of an hour.
LOADS = {
    "mix": (100, [*CLIENTS, "--conns", "10", "--reads", "50", *PUT]),
    "put": (50, [*CLIENTS, "--conns", "3", "--stream", *PUT]),
    "txn": (50, [*CLIENTS, "--conns", "5", "--key-prefix", "txn/", "--val-size", "1024", "--key-space-size", "2000"]),
    "watch": (10, ["--watchers", str(WATCHERS), "--streams", "20"]),
}


def resident_mb(pid):
    fields = pathlib.Path(f"/proc/{pid}/status").read_text().split()
    return int(fields[fields.index("VmRSS:") + 1]) / 1024


class Load:
    """A running load generator. It logs to memory, because waiting for the members' disk would delay its requests."""

    def __init__(self, bench: Bench, name: str, logs: pathlib.Path) -> None:
        rate, flags = LOADS[name]
        command = bench.command("bench", name, *flags, "--rate", str(rate), "--total", str(rate * bench.seconds))
        self.name, self.log, self.buffer = name, logs / f"{name}.log", tempfile.TemporaryFile(dir="/dev/shm")
        with open(logs / f"{name}.json", "w") as summary:
            self.process = subprocess.Popen(command, stdout=summary, stderr=self.buffer)

    def save_log(self) -> None:
        with self.log.open("ab") as log:
            buffer = self.buffer.fileno()
            log.write(os.pread(buffer, os.fstat(buffer).st_size - log.tell(), log.tell()))


def soak(bench: Bench, logs: pathlib.Path) -> None:
    """Runs the loads, and saves the logs every second. A failed operation is recorded and does not end the run."""
    cluster, errors, loads, revisions = bench.cluster, [], [], []

    def compact_and_expire() -> None:
        try:
            revisions.append(bench.ctl("get", "!")["header"]["revision"])
            if len(revisions) > 1:
                bench.run("compaction", str(revisions[-2]))
            sound(bench.ctl("bench", "lease", "--leases", "500", "--ttl", "10"))
        except Exception as error:
            errors.append(repr(error))

    def record() -> dict:
        cluster.check_running()
        sample = {"time": time.time(), "memory_mb": [resident_mb(pid) for pid in cluster.pids()],
                  "disk_mb": [allocated_bytes(cluster.directory / member.name) / 2**20 for member in cluster.members],
                  "probe": drain(bystander.seen), "errors": drain(errors)}
        with open(logs / "samples.jsonl", "a") as samples:
            print(json.dumps(sample), file=samples)
        for load in loads:
            load.save_log()
        for error in sample["errors"]:
            print(error, flush=True)
        return sample

    bystander, pool = Bystander(cluster.directory), ThreadPoolExecutor(1)
    try:
        loads.extend(Load(bench, name, logs) for name in LOADS)
        began, cpu = time.monotonic(), cluster.cpu_seconds()
        for second in range(1, bench.seconds + 1):
            if second % 60 == 1:
                pool.submit(compact_and_expire)
            time.sleep(max(0, began + second - time.monotonic()))
            sample = record()
            if second % 60 == 0 or second in (10, bench.seconds):
                sizes = "; ".join(f"{key} {[round(mb) for mb in sample[key]]}" for key in GROWTH_MAX)
                failed = "".join(f"; {load.name} FAILED" for load in loads if load.process.poll())
                print(f"{second} of {bench.seconds} s: {sizes}; {(cluster.cpu_seconds() - cpu) / second:.2f} cores{failed}", flush=True)
        pool.shutdown()
        errors.extend(f"{load.name} exited with {status}" for load in loads if (status := load.process.wait(120)))
        record()
    finally:
        pool.shutdown(wait=False, cancel_futures=True)
        bystander.stop()
        for load in loads:
            load.process.kill()
            load.process.wait()
            load.save_log()


def drain(items: list) -> list:
    """Removes and returns the items of a list to which other threads append."""
    return [items.pop(0) for _ in range(len(items))]


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    for name in ("dipper", "load"):
        parser.add_argument(f"--{name}", required=True)
    parser.add_argument("--logs", type=pathlib.Path, required=True, help="a new directory for the logs and plots")
    parser.add_argument("--seconds", type=int, default=3600)
    options = parser.parse_args()
    logs = options.logs
    if logs.exists() or options.seconds < 4:
        parser.error("--logs must not exist yet, and --seconds must be at least 4")
    logs.mkdir(parents=True)
    rates = {name: rate * (WATCHERS if name == "watch" else 1) for name, (rate, _) in LOADS.items()}
    (logs / "run.json").write_text(json.dumps({"seconds": options.seconds, "rates": rates}))
    print(f"logs in {logs}; operations/s: {rates}", flush=True)
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    cluster = Cluster(options.dipper, ["--warning-unary-request-duration", "50ms"])
    try:
        bench = Bench(options.load, "dipper", cluster, options.seconds)
        bench.fill(100_000)
        soak(bench, logs)
    finally:
        cluster.kill()
        # Whoever wonders about a figure wants to read what the members said.
        for log in cluster.directory.glob("*.log"):
            shutil.copy(log, logs)
        cluster.stop()
    status = report(logs)
    samples = [json.loads(line) for line in (logs / "samples.jsonl").read_text().splitlines()]
    for key in GROWTH_MAX:
        curves = {f"m{i}": [(second / 60, sample[key][i]) for second, sample in enumerate(samples)] for i in range(MEMBERS)}
        (logs / f"{key}.svg").write_text(chart(key, curves, "minutes"))
    sys.exit(status)


main()
