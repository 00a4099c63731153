"""Takes three members through the events of months, and fails if anything keeps growing. Data goes to TMPDIR."""

import argparse
import json
import os
import signal
import sys
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path

from lib.common import TARGET, Failure, log
from lib.members import reserved_ports

from . import samples
from .cluster import STEP_SECONDS_MAX, Cluster
from .report import days, report
from .verdict import ROUNDS_MIN
from .workload import Workload

DAYS = 183
ROUNDS_PER_LOG_LINE = 10


def main() -> None:
    parser = argparse.ArgumentParser(prog="tests/aging/run", description=__doc__)
    parser.add_argument("dipper", type=Path, help="the dipper to test")
    parser.add_argument("--minutes", type=float, default=30, help=f"time limit; a run has at least {ROUNDS_MIN} rounds")
    parser.add_argument("--logs", type=Path, default=TARGET / "aging-logs", help="directory for the logs and samples.jsonl")
    arguments = parser.parse_args()
    # The caller's settings may name a real cluster or archive.
    for name in [name for name in os.environ if name.startswith(("ETCD", "DIPPER"))]:
        del os.environ[name]
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))

    arguments.logs.mkdir(parents=True, exist_ok=True)
    log(f"the logs and samples go to {arguments.logs}")
    with tempfile.TemporaryDirectory(prefix="dipper-aging-") as directory, reserved_ports(6) as ports:
        cluster = Cluster(arguments.dipper.absolute(), ports, Path(directory), arguments.logs)
        for member in cluster.members:
            cluster.log_of(member).unlink(missing_ok=True)
        with ExitStack() as afterwards, cluster.running(STEP_SECONDS_MAX):
            workload = Workload(cluster, 60 * arguments.minutes)
            afterwards.callback(workload.changes.remove)
            taken = age(workload, 60 * arguments.minutes, arguments.logs / "samples.jsonl")
            events = workload.events()
    report(taken, events)
    log(f"nothing kept growing in {len(taken)} rounds")


def age(workload: Workload, seconds: float, record: Path) -> list[samples.Sample]:
    """Runs rounds until the time is up or every kind of event has reached six months. Returns a sample of each."""
    deadline = time.monotonic() + seconds
    taken: list[samples.Sample] = []
    with record.open("w") as output:
        while len(taken) < ROUNDS_MIN or (time.monotonic() < deadline and min(days(workload.events()).values()) < DAYS):
            workload.run_round()
            taken.append(samples.take(workload.cluster, workload))
            print(json.dumps(taken[-1]), file=output, flush=True)
            if len(taken) % ROUNDS_PER_LOG_LINE == 1:
                log(f"round {len(taken)}: {workload.events()}")
    return taken


if __name__ == "__main__":
    try:
        main()
    except Failure as failure:
        sys.exit(f"FAILED: {failure}")
