"""Measures pod updates and a watch while three large members compact, list, fail over, replace a member and back up.

Prints one Markdown table per store and size. Fails if the watch, the list, the replaced member or the backup is
incomplete. The data goes to TMPDIR.
"""

import argparse
import contextlib
import json
import math
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path

import pods  # Also puts `lib` on the module path.
from lib.common import REPOSITORY, TARGET, Failure, Json, check, require, run, wait_for
from lib.members import Member, Members, on_loopback, reserved_ports
from usage import Monitor, Usage

# Peak disk space of a run in GB: a part per GB of pods, and a fixed part. It covers three members, the history and the backup.
DISK_GB = {"dipper": (3.0, 3.0), "etcd": (10.0, 10.0)}
# The share of the pods that is written twice, as history to compact. At 30 GB, that is about 5 minutes of updates.
HISTORY_SHARE = 0.1
# etcd keeps its last 5,000 entries in memory, so large transactions would distort its memory use.
FILL = ("--fill-keys", "4", "--fill-clients", "64", "--conns", "3")
UNDISTURBED_SECONDS = 20
# A shorter phase is measured for this long, to have 3,000 samples at the default rate.
PHASE_SECONDS_MIN = 5
PAUSE_SECONDS = 2
# Time limit of an operation: a part per GB of pods, and a fixed part. A member may never catch up under load.
OPERATION_SECONDS_MAX = (100, 200)


@dataclass
class Run:
    """A loaded cluster, and the programs that act on it."""

    cluster: Members[Member]
    dipperctl: str
    clientv3: str
    pod_count: int
    # The watch's revision at the start of the current phase.
    revision: int = 0
    # The lowest revision that the backup may have.
    backup_revision: int = 0

    @property
    def backup(self) -> Path:
        return self.cluster.directory / "backup.db"

    @property
    def timeout(self) -> float:
        per_gb, fixed = OPERATION_SECONDS_MAX
        return fixed + per_gb * self.pod_count * pods.POD_BYTES_MEAN / 1e9

    def leader(self) -> Member:
        def find() -> Member:
            leaders = [member for member in self.cluster.processes if member.is_leader()]
            require(len(leaders) == 1, f"{len(leaders)} members are leaders")
            return leaders[0]

        return wait_for("a leader", find, 60, interval=0.1)

    def follower(self) -> Member:
        leader = self.leader()
        return next(member for member in self.cluster.processes if member is not leader)

    def generator(self, workload: str, count: int, *members: Member) -> list[str]:
        """Returns the command of a clientv3 workload on the first `count` pods."""
        return [self.clientv3, workload, *pods.dataset(count), "--endpoints", ",".join(member.client_url for member in members)]


@dataclass
class Result:
    """The figures of one phase."""

    phase: str
    seconds: float
    updates: Json
    usage: Usage
    # Why the phase's operation failed, if it did.
    failure: str | None


def main() -> None:
    options = arguments()
    # Exit through the `finally` blocks, which stop the members and delete their data.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    clientv3 = str(TARGET / "bench-clientv3")
    run("env", "CGO_ENABLED=0", "go", "build", "-C", REPOSITORY / "bench/clientv3", "-buildvcs=false", "-o", clientv3, ".")
    has_failed = False
    for store in options.stores:
        for wanted in options.gb if store == "dipper" else options.etcd_gb:
            try:
                gigabytes = fitting_size(store, wanted)
                measure(options, clientv3, store, gigabytes)
            except (Failure, subprocess.SubprocessError) as failure:
                print(f"{store} with {wanted:g} GB of pods FAILED: {failure}\n", flush=True)
                has_failed = True
    sys.exit(1 if has_failed else 0)


def arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--dipper", required=True, help="path of dipper")
    parser.add_argument("--load", required=True, help="path of dipperctl")
    parser.add_argument("--etcd", help="path of etcd")
    parser.add_argument("--stores", nargs="+", choices=DISK_GB, default=list(DISK_GB), help="default: both")
    parser.add_argument("--gb", nargs="+", type=float, default=[3, 30], help="GB of pods in Dipper (default: 3 30)")
    parser.add_argument("--etcd-gb", nargs="+", type=float, default=[3], help="GB of pods in etcd (default: 3)")
    parser.add_argument("--phases", nargs="+", choices=PHASES, default=[name for name in PHASES if name != "copy"],
                        help="the phases in order, which may repeat (default: all except copy)")
    parser.add_argument("--rate", type=int, default=pods.RATE, help="updates/s (default: %(default)s)")
    parser.add_argument("--threads", action="store_true", help="print the busiest threads of each phase")
    options = parser.parse_args()
    if not all(0.01 <= size <= 200 for size in options.gb + options.etcd_gb):
        parser.error("--gb and --etcd-gb must be from 0.01 to 200")
    if options.rate < 1:
        parser.error("--rate must be at least 1")
    for flag in ("load", *options.stores):
        if not shutil.which(getattr(options, flag) or ""):
            parser.error(f"--{flag} must name an executable file")
    return options


def fitting_size(store: str, wanted: float) -> float:
    """Returns `wanted`, or the most GB of pods that the disk holds."""
    per_gb, fixed = DISK_GB[store]
    directory = tempfile.gettempdir()
    free = shutil.disk_usage(directory).free / 1e9
    needed = fixed + per_gb * wanted
    if needed <= free:
        return wanted
    most = math.floor((free - fixed) / per_gb)
    shortage = f"{wanted:g} GB of pods in {store} need {needed:.0f} GB of disk, and {directory} has {free:.0f} GB free"
    check(most >= 1, f"{shortage}. Set TMPDIR to a larger disk")
    print(f"{shortage}. Measuring {most} GB instead.\n", flush=True)
    return most


def measure(options: argparse.Namespace, clientv3: str, store: str, gigabytes: float) -> None:
    """Runs all phases on a new cluster, prints the table, and verifies the data."""
    binary, began = getattr(options, store), time.monotonic()

    def progress(text: str) -> None:
        print(f"{time.monotonic() - began:5.0f} s  {store} {gigabytes:g} GB: {text}", file=sys.stderr, flush=True)

    with new_cluster(binary) as cluster, Monitor(cluster) as monitor:
        bench = Run(cluster, options.load, clientv3, int(gigabytes * 1e9 / pods.POD_BYTES_MEAN))
        progress(f"loading {bench.pod_count:,} pods")
        fill(bench, bench.pod_count)
        loaded_seconds = time.monotonic() - began
        fill(bench, int(bench.pod_count * HISTORY_SHARE))
        progress("waiting for the members to be idle")
        for member in cluster.members:
            await_current(bench, member)
        monitor.await_idle()
        results = []
        with steady_load(bench, options.rate) as ask:
            for phase in options.phases:
                progress(phase)
                results.append(run_phase(bench, monitor, ask, phase))
                progress(row(results[-1], gigabytes))
                if errors := results[-1].updates["errors"]:
                    progress(f"failed updates: {errors}")
                if options.threads:
                    progress(f"cores by thread: {results[-1].usage.busiest_threads()}")
        version = run(binary, "--version").splitlines()[0].replace(" Version:", "")
        print(f"{version}, {gigabytes:g} GB in {bench.pod_count:,} pods, {options.rate} updates/s. Loading took {loaded_seconds:.0f} s, "
              f"and the run used up to {monitor.disk_bytes_max / 1e9:.1f} GB of disk.\n")
        print(HEADER, *(row(result, gigabytes) for result in results), "", sep="\n", flush=True)
        failures = [result.failure for result in results if result.failure]
        check(not failures, "; ".join(failures))
        progress("verifying")
        verify_members(bench)
        if "backup" in options.phases:
            verify_backup(bench)
        progress("all checks passed")


@contextlib.contextmanager
def new_cluster(binary: str) -> Iterator[Members[Member]]:
    with tempfile.TemporaryDirectory(prefix="dipper-bench-") as directory, reserved_ports(6) as ports:
        cluster = Members(on_loopback([binary, f"--quota-backend-bytes={1 << 40}"], ports), Path(directory))
        with cluster.running():
            yield cluster


def fill(bench: Run, count: int) -> None:
    subprocess.run([*bench.generator("fill", count, *bench.cluster.members), *FILL], check=True)


@contextlib.contextmanager
def steady_load(bench: Run, rate: int) -> Iterator[Callable[[str], Json]]:
    """Runs the updates and the watch. Yields a function that sends a command of clientv3/steady.go."""
    command = [*bench.generator("steady", bench.pod_count, *bench.cluster.members), f"--rate={rate}", "--clients=1000"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0) as process:

        def ask(request: str) -> Json:
            assert process.stdin and process.stdout
            with contextlib.suppress(BrokenPipeError):
                process.stdin.write(f"{request}\n".encode())
            response = process.stdout.readline()
            check(response, "the load generator exited: see its message above")
            return json.loads(response)

        try:
            # The first response comes once the updates have started.
            ask("begin")
            yield ask
        finally:
            process.kill()


def run_phase(bench: Run, monitor: Monitor, ask: Callable[[str], Json], phase: str) -> Result:
    operation = PHASES[phase](bench)
    time.sleep(PAUSE_SECONDS)
    bench.revision = ask("begin")["watch_revision"]
    monitor.begin()
    began, failure = time.monotonic(), None
    try:
        operation()
    except (Failure, subprocess.SubprocessError) as error:
        # Loading takes long, so the other phases are still measured.
        failure = f"{phase}: {error}"
    seconds = time.monotonic() - began
    time.sleep(max(0, PHASE_SECONDS_MIN - seconds))
    usage = monitor.end()
    bench.cluster.check_running()
    return Result(phase, seconds, ask("end"), usage, failure)


# A phase's function prepares it, and returns the operation to measure.
Operation = Callable[[], object]


def undisturbed(_: Run) -> Operation:
    return lambda: time.sleep(UNDISTURBED_SECONDS)


def compact(bench: Run) -> Operation:
    leader = bench.leader()
    return lambda: leader.call("kv/compaction", bench.timeout, revision=bench.revision, physical=True)


def list_warm(bench: Run) -> Operation:
    """Lists from a follower that has just served the same list."""
    operation = list_pods(bench, bench.follower())
    operation()
    return operation


def list_cold(bench: Run) -> Operation:
    """Lists from a follower whose files are not in the page cache. The kernel keeps the pages that etcd has mapped."""
    member = bench.follower()
    for path in (bench.cluster.directory / member.name).rglob("*"):
        with contextlib.suppress(FileNotFoundError, IsADirectoryError), path.open("rb") as file:
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
    return list_pods(bench, member)


def list_pods(bench: Run, member: Member) -> Operation:
    command = bench.generator("list", bench.pod_count, member)

    def operation() -> None:
        listed = json.loads(subprocess.run(command, stdout=subprocess.PIPE, check=True, timeout=bench.timeout).stdout)["operations"]
        check(listed == bench.pod_count, f"the list has {listed} of {bench.pod_count} pods")

    return operation


def fail_over(bench: Run) -> Operation:
    """Kills the leader, and restarts it once there is another."""
    leader = bench.leader()

    def operation() -> None:
        kill(bench, leader)
        bench.leader()
        bench.cluster.start(leader)
        await_current(bench, leader)

    return operation


def replace(bench: Run) -> Operation:
    """Replaces a follower that has lost its disk, with the requests that both stores have."""
    leader, lost = bench.leader(), bench.follower()
    lost_id = lost.member_id()
    kill(bench, lost)
    shutil.rmtree(bench.cluster.directory / lost.name)

    def change(method: str, **fields: object) -> Json:
        # etcd refuses changes for 5 s after a member has connected, and both stores refuse to promote a lagging learner.
        def attempt() -> Json:
            bench.cluster.check_running()
            return leader.call(f"cluster/member/{method}", 30, **fields)

        return wait_for(f"member {method}", attempt, bench.timeout, interval=0.2)

    def operation() -> None:
        change("remove", ID=lost_id)
        learner = change("add", peerURLs=[lost.peer_url], isLearner=True)["member"]
        bench.cluster.initial_state = "existing"
        bench.cluster.start(lost)
        change("promote", ID=learner["ID"])
        await_current(bench, lost)

    return operation


def back_up(bench: Run) -> Operation:
    bench.backup.unlink(missing_ok=True)
    endpoint = bench.follower().client_url

    def operation() -> None:
        bench.backup_revision = bench.revision
        run(bench.dipperctl, "--endpoints", endpoint, "snapshot", "save", bench.backup, timeout=bench.timeout)

    return operation


def copy(bench: Run) -> Operation:
    """A control for `replace`: copies a member's files without the store's help, to show what the shared disk causes."""
    source = bench.cluster.directory / bench.leader().name

    def operation() -> None:
        with tempfile.TemporaryFile(dir=bench.cluster.directory) as target:
            for path in [path for path in source.rglob("*") if path.is_file()]:
                # The member may delete a file meanwhile.
                with contextlib.suppress(FileNotFoundError), path.open("rb") as file:
                    shutil.copyfileobj(file, target, 1 << 20)
                    os.fdatasync(target.fileno())

    return operation


PHASES: dict[str, Callable[[Run], Operation]] = {
    "undisturbed": undisturbed,
    "compact": compact,
    "list-warm": list_warm,
    "list-cold": list_cold,
    "failover": fail_over,
    "replace": replace,
    "backup": back_up,
    "copy": copy,
}


def kill(bench: Run, member: Member) -> None:
    bench.cluster.send(member, how=signal.SIGKILL)
    bench.cluster.await_exit(member)


def await_current(bench: Run, member: Member) -> None:
    """Waits until the member serves a linearizable read, so it has caught up."""

    def attempt() -> None:
        bench.cluster.check_running()
        member.call("kv/range", key=b"!")

    wait_for(f"{member.name} to catch up", attempt, bench.timeout, interval=0.1)


def verify_members(bench: Run) -> None:
    """Checks that each member, including a replaced one, has all pods and the same hash of its keys and history."""
    members = bench.cluster.members
    revision = bench.leader().call("kv/range", 60, key=b"!")["header"]["revision"]
    hashes = {}
    for member in members:
        await_current(bench, member)
        found = member.call("kv/range", bench.timeout, key=b"\0", range_end=b"\0", count_only=True, serializable=True)
        check(int(found.get("count", 0)) == bench.pod_count, f"{member.name} has {found.get('count', 0)} of {bench.pod_count} pods")
        hashes[member.name] = member.call("maintenance/hashkv", bench.timeout, revision=revision)["hash"]
    check(len(set(hashes.values())) == 1, f"the members' hashes at revision {revision} differ: {hashes}")


def verify_backup(bench: Run) -> None:
    status = json.loads(run(bench.dipperctl, "snapshot", "status", bench.backup, "-w", "json", timeout=bench.timeout))
    check(status["totalKey"] == bench.pod_count, f"the backup has {status['totalKey']} of {bench.pod_count} pods")
    check(status["revision"] >= bench.backup_revision, f"the backup has revision {status['revision']}, below {bench.backup_revision}")


HEADER = (
    "| Phase | s | s/GB | p50, ms | p99, ms | Maximum, ms | Failed updates | Watch lag p99 / maximum, ms "
    "| Peak RSS / anonymous, MB | CPU of members / machine, cores | Probe's fsync p99, ms |\n|---" + "|---:" * 10 + "|"
)


def row(result: Result, gigabytes: float) -> str:
    updates, usage = result.updates, result.usage
    cells = [
        f"{result.phase} (FAILED)" if result.failure else result.phase,
        f"{result.seconds:.1f}",
        "" if result.phase == "undisturbed" else f"{result.seconds / gigabytes:.2f}",
        *(f"{updates[key] / 1000:,.1f}" for key in ("p50_us", "p99_us", "max_us")),
        f"{sum(updates['errors'].values()):,} of {updates['updates']:,}",
        " / ".join(f"{updates[key] / 1000:,.0f}" for key in ("watch_lag_p99_us", "watch_lag_max_us") if key in updates),
        f"{usage.rss_bytes_max / 1e6:,.0f} / {usage.anonymous_bytes_max / 1e6:,.0f}",
        f"{usage.member_cores:.2f} / {usage.machine_cores:.2f}",
        f"{usage.fsync_p99_ms():.1f}",
    ]
    return f"| {' | '.join(cells)} |"


if __name__ == "__main__":
    main()
