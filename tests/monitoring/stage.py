"""A cluster that Prometheus scrapes, and assertions about its alerts and doctor's findings."""

import json
import re
import subprocess
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from urllib.parse import quote

from availability.cluster import Cluster, Machine
from availability.delays import Disks
from availability.network import WORK
from lib.common import Json, NotYet, check, fetch, log, require, wait_for, wait_until

# The port is free, because the sandbox has its own loopback interface.
PROMETHEUS = "127.0.0.1:9090"
WAIT_SECONDS_MAX = 120
# Enough to fill the range of a rate.
HEALTHY_SECONDS = 5
# A busy test machine is a real cause of these. On a healthy cluster they may fire, but must end while the load lasts.
LATENCY = {"etcdGRPCRequestsSlow", "etcdHighCommitDurations", "etcdHighFsyncDurations", "etcdMemberCommunicationSlow"}


class Stage(Cluster):
    def __init__(self, job: str, dipper: Path, machines: list[Machine], disks: Disks) -> None:
        super().__init__("dipper", dipper, dipper.with_name("dipperctl"), machines, WORK)
        self.job, self.disks, self.files = job, disks, WORK / job
        # The pattern of the jobs whose alerts count.
        self.jobs = job
        self.fired: set[str] = set()
        self.files.mkdir()
        self.add_flags("--preallocate=false", "--drain-delay=0s")

    def add_flags(self, *flags: str) -> None:
        for machine in self.members:
            machine.command += flags

    def put(self, key: bytes = b"key", value: bytes = b"value") -> int:
        """Writes through the first member, and returns the revision."""
        return int(self.members[0].call("kv/put", key=key, value=value)["header"]["revision"])

    def expect_healthy(self, request: Callable[[], object] | None = None) -> None:
        """Checks that no alert fires under light load, that none stays pending, and that doctor finds no problem."""
        self.await_metric("up", "== 1")
        # These have fired because the job is older than its members.
        self.await_inactive("etcdMembersDown|etcdInsufficientMembers")
        start = time.time()
        request = request or self.put
        request()
        with repeating(request, 0.05):
            wait_for("doctor to pass", self.require_no_problem, WAIT_SECONDS_MAX)
            time.sleep(max(0, start + HEALTHY_SECONDS - time.time()))
            self.await_inactive(".*")
        check(not (fired := self.fired_since(start) - LATENCY), f"{fired} fired on a healthy cluster")
        log("  healthy")

    @contextmanager
    def expect(self, *alerts: str, doctor: Sequence[str] = ()) -> Iterator[ExitStack]:
        """Checks that the alerts are silent before the block and fire after it, and that doctor matches the patterns.

        A fault on the yielded stack lasts until then.
        """
        self.await_inactive("|".join(alerts))
        start, missing = time.time(), list(doctor)

        def is_reported() -> None:
            problems = self.problems() if missing else ""
            missing[:] = [pattern for pattern in missing if not re.search(pattern, problems)]
            silent = set(alerts) - self.fired_since(start)
            require(not silent and not missing, f"missing {[*silent, *missing]}. Doctor reports:\n{problems}")

        with ExitStack() as faults:
            yield faults
            wait_for("the fault to be reported", is_reported, WAIT_SECONDS_MAX)
        self.fired.update(alerts)
        log(f"  {', '.join(alerts)}")

    def require_no_problem(self) -> None:
        found = self.problems()
        require(not found, found)

    def problems(self) -> str:
        """Returns a line `CHECK: TEXT` for each of doctor's BAD findings."""
        endpoints = ",".join(machine.client_url for machine in self.processes)
        command = [str(self.dipperctl), f"--endpoints={endpoints}", "doctor", "--watch=2s", "--write-out=json"]
        done = subprocess.run(command, capture_output=True, text=True, timeout=WAIT_SECONDS_MAX, check=False)
        require(done.stdout, f"doctor: {done.stderr}")
        bad = [f"{each['about']}: {each['text']}" for each in json.loads(done.stdout) if each["verdict"] == "BAD"]
        check(done.returncode == int(bool(bad)), f"doctor exited with {done.returncode}: {done.stdout}")
        return "\n".join(bad)

    def await_metric(self, name: str, comparison: str) -> None:
        """Waits until the comparison holds for all running members."""
        expression = f'count({name}{{job="{self.job}"}} {comparison}) == {len(self.processes)}'
        wait_until(expression, lambda: query(expression), WAIT_SECONDS_MAX)

    def await_inactive(self, pattern: str) -> None:
        """Waits until the matching alerts are neither pending nor firing."""
        alerts = f'ALERTS{{job=~"{self.jobs}", alertname=~"{pattern}"}}'
        wait_for("silence", lambda: require(not (active := query(alerts)), str(active)), WAIT_SECONDS_MAX)

    def fired_since(self, start: float) -> set[str]:
        now = time.time()
        samples = f'ALERTS{{job=~"{self.jobs}", alertstate="firing"}}[{int((now - start) * 1000) + 1}ms] @ {now}'
        return {labels["alertname"] for labels in query(samples)}


def query(expression: str) -> list[Json]:
    """Returns the labels of each resulting series."""
    status, body = fetch(f"http://{PROMETHEUS}/api/v1/query?query={quote(expression)}", None, 30, None)
    require(status == 200, f"{expression}: {body}")
    return [series["metric"] for series in json.loads(body)["data"]["result"]]


@contextmanager
def repeating(action: Callable[[], object], pause_seconds: float = 0.1) -> Iterator[None]:
    """Repeats an action in the background. Its requests may fail."""
    stopped = threading.Event()

    def repeat() -> None:
        while not stopped.wait(pause_seconds):
            with suppress(NotYet):
                action()

    thread = threading.Thread(target=repeat)
    thread.start()
    try:
        yield
    finally:
        stopped.set()
        thread.join()
