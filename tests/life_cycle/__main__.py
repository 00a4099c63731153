"""Takes three members with the shipped thresholds through an upgrade, failures and every restore. Data goes to TMPDIR."""

import argparse
import os
import signal
import sys
import tempfile
import time
from pathlib import Path

from lib.common import TARGET, Failure, log
from lib.members import reserved_ports

from .cluster import STEP_SECONDS_MAX, Cluster
from .model import Model
from .steps import LifeCycle
from .workload import BATCH_MEGABYTES, MEAN_BYTES_MAX, SMALL_BYTES, Workload

KEYS_MIN = 1000


def main() -> None:
    parser = argparse.ArgumentParser(prog="tests/life_cycle/run", description=__doc__)
    parser.add_argument("previous", type=Path, help="the dipper of the last release")
    parser.add_argument("dipper", type=Path, help="the dipper to test, with a dipperctl beside it")
    parser.add_argument("--keys", type=int, default=1_000_000)
    parser.add_argument("--megabytes", type=int, default=2000, help="total size of the values")
    parser.add_argument("--rounds", type=int, default=10, help=f"deletes of {BATCH_MEGABYTES} MB before the upgrade")
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--logs", type=Path, default=TARGET / "life-cycle-logs", help="directory for the members' logs")
    arguments = parser.parse_args()
    if arguments.keys < KEYS_MIN:
        parser.error(f"--keys must be at least {KEYS_MIN}")
    mean_bytes = arguments.megabytes * 1e6 / arguments.keys
    if not SMALL_BYTES <= mean_bytes <= MEAN_BYTES_MAX:
        parser.error(f"--megabytes must give each key {SMALL_BYTES} to {MEAN_BYTES_MAX} bytes, not {mean_bytes:.0f}")
    # The caller's settings may name a real cluster or archive.
    for name in [name for name in os.environ if name.startswith(("ETCD", "DIPPER"))]:
        del os.environ[name]
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))

    began, dipper = time.monotonic(), arguments.dipper.absolute()
    arguments.logs.mkdir(parents=True, exist_ok=True)
    log(f"the members log to {arguments.logs}")
    with tempfile.TemporaryDirectory(prefix="dipper-life-cycle-") as directory, reserved_ports(6) as ports:
        cluster = Cluster(arguments.previous.absolute(), dipper.with_name("dipperctl"), ports, Path(directory), arguments.logs)
        for member in cluster.members:
            cluster.log_of(member).unlink(missing_ok=True)
        with cluster.running(STEP_SECONDS_MAX):
            cluster.await_ready()
            workload = Workload(Model(cluster), arguments.keys, mean_bytes, arguments.seed)
            LifeCycle(workload, dipper, arguments.rounds).run()
    log(f"passed in {time.monotonic() - began:.0f} s")


if __name__ == "__main__":
    try:
        main()
    except Failure as failure:
        sys.exit(f"FAILED: {failure}")
