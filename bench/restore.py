"""Measures `dipperctl restore` into three members that hold pods: the write pause, the total time and the memory.

Prints one Markdown table. Fails unless every member ends with the backup's keys. The data goes to TMPDIR.
"""

import argparse
import base64
import contextlib
import hashlib
import signal
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Iterator
from pathlib import Path

import large
import pods  # Also puts `lib` on the module path.
from lib.common import REPOSITORY, TARGET, Failure, check, run
from lib.members import Member
from usage import Monitor

# The share of the pods that clients keep updating until the restore closes the cluster.
UPDATED_SHARE = 0.05
PROBE_INTERVAL_SECONDS = 0.02
KEYS_PER_PAGE = 1_000
HEADER = (
    "| Build | GB | Changed | Write pause, s | Estimate | Total, s | Anonymous memory of the command / a member, MB |\n|---"
    + "|---:" * 6
    + "|"
)


def main() -> None:
    options = arguments()
    # Exit through the `finally` blocks, which stop the members and delete their data.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    clientv3 = str(TARGET / "bench-clientv3")
    run("env", "CGO_ENABLED=0", "go", "build", "-C", REPOSITORY / "bench/clientv3", "-buildvcs=false", "-o", clientv3, ".")
    print(HEADER, flush=True)
    for gigabytes in options.gb:
        for build in options.builds:
            measure(build, clientv3, gigabytes, options.changed)


def arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--builds", nargs="+", type=Path, required=True, help="directories with dipper and dipperctl")
    parser.add_argument("--gb", nargs="+", type=float, default=[0.3, 3], help="GB of pods (default: 0.3 3)")
    parser.add_argument("--changed", nargs="+", type=int, default=[5, 100], help="percent of the pods (default: 5 100)")
    options = parser.parse_args()
    if not all(0.01 <= size <= 200 for size in options.gb) or not all(5 <= share <= 100 for share in options.changed):
        parser.error("--gb must be from 0.01 to 200, and --changed from 5 to 100")
    return options


def measure(build: Path, clientv3: str, gigabytes: float, percentages: list[int]) -> None:
    version = run(build / "dipperctl", "version").split()[2]
    with large.new_cluster(str(build / "dipper")) as cluster, Monitor(cluster) as monitor:
        bench = large.Run(cluster, str(build / "dipperctl"), clientv3, int(gigabytes * 1e9 / pods.POD_BYTES_MEAN))
        large.fill(bench, bench.pod_count)
        run(bench.dipperctl, "--endpoints", bench.leader().client_url, "snapshot", "save", bench.backup, timeout=bench.timeout)
        saved = digest(bench.leader())
        for percentage in percentages:
            large.fill(bench, bench.pod_count * percentage // 100)
            monitor.await_idle()
            monitor.begin()
            began = time.monotonic()
            with longest_pause(bench.follower()) as pauses:
                estimate, memory = restore(bench)
            total = time.monotonic() - began
            member_memory = monitor.end().anonymous_bytes_max
            cells = [version, f"{gigabytes:g}", f"{percentage}%", f"{max(pauses):.1f}", estimate, f"{total:.0f}"]
            print(f"| {' | '.join(cells)} | {memory / 1e6:,.0f} / {member_memory / 1e6:,.0f} |", flush=True)
            check(digest(bench.leader()) == saved, "the restored keys differ from the backup's")
            large.verify_members(bench)


def restore(bench: large.Run) -> tuple[str, int]:
    """Restores the backup under load. Returns the plan's estimate of the pause, and the command's peak anonymous memory."""
    members = bench.cluster.members
    updates = [*bench.generator("steady", int(bench.pod_count * UPDATED_SHARE), *members), f"--rate={pods.RATE}", "--clients=1000"]
    endpoints = ",".join(member.client_url for member in members)
    estimate, memory = "", 0
    with (
        tempfile.TemporaryDirectory(dir=bench.cluster.directory) as undo,
        subprocess.Popen(updates, stdin=subprocess.PIPE) as load,
        subprocess.Popen(
            [bench.dipperctl, "--endpoints", endpoints, "restore", bench.backup, "--yes", "--undo-dir", undo],
            stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True,
        ) as command,
    ):
        def read_output() -> None:
            nonlocal estimate
            for line in command.stdout or ():
                print(line, end="", file=sys.stderr)
                if line.startswith("Writes pause for about "):
                    estimate = line.removeprefix("Writes pause for about ").strip()
                # The restored state can be compared only if no update follows it.
                if line.startswith("Closed the cluster"):
                    load.kill()

        reader = threading.Thread(target=read_output)
        reader.start()
        try:
            deadline = time.monotonic() + 3 * bench.timeout
            while command.poll() is None:
                check(time.monotonic() < deadline, "the restore has timed out")
                memory = max(memory, anonymous_bytes(command.pid))
                time.sleep(0.1)
        finally:
            command.kill()
            load.kill()
            reader.join()
    check(command.returncode == 0, "the restore has failed")
    return estimate, memory


def anonymous_bytes(pid: int) -> int:
    """Returns 0 for a process that has exited."""
    lines = Path(f"/proc/{pid}/status").read_text().splitlines()
    return sum(int(line.split()[1]) * 1024 for line in lines if line.startswith("RssAnon:"))


@contextlib.contextmanager
def longest_pause(member: Member) -> Iterator[list[float]]:
    """Sends writes that change nothing. Yields a list that gets the times between those that succeed."""
    pauses: list[float] = []
    stop = threading.Event()

    def probe() -> None:
        last = time.monotonic()
        while True:
            is_last = stop.wait(PROBE_INTERVAL_SECONDS)
            with contextlib.suppress(Failure, OSError):
                member.call("kv/deleterange", key=b"missing")
                pauses.append(time.monotonic() - last)
                last = time.monotonic()
            if is_last:
                pauses.append(time.monotonic() - last)
                return

    thread = threading.Thread(target=probe)
    thread.start()
    try:
        yield pauses
    finally:
        stop.set()
        thread.join()


def digest(member: Member) -> str:
    """Returns a hash of all keys with their values, versions and creation revisions."""
    hashed, start = hashlib.sha256(), b"\0"
    while True:
        page = member.call("kv/range", 60, key=start, range_end=b"\0", limit=KEYS_PER_PAGE)
        for kv in page["kvs"]:
            hashed.update(f"{kv['key']} {kv['create_revision']} {kv['version']} {kv['value']}\n".encode())
        if not page.get("more"):
            return hashed.hexdigest()
        start = base64.b64decode(page["kvs"][-1]["key"]) + b"\0"


if __name__ == "__main__":
    main()
