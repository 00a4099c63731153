"""Reads the CPU time of processes, which unlike elapsed time excludes their waits for a busy machine."""

import sys
import time
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

QUIET_CORES_MAX = 0.035
SETTLE_SECONDS_MAX = 20


def cpu_ms(pids: Sequence[int]) -> float:
    # This is the clock ID that clock_getcpuclockid(3) returns on Linux. /proc counts only in steps of 10 ms.
    return sum(time.clock_gettime_ns((~pid << 3) | 2) for pid in pids) / 1e6


def settle(pids: Sequence[int], quiet_seconds: float) -> None:
    """Waits until the processes have finished their background work, and been quiet for the given time."""
    deadline = time.monotonic() + SETTLE_SECONDS_MAX
    while time.monotonic() < deadline:
        before = cpu_ms(pids)
        time.sleep(quiet_seconds)
        cores = (cpu_ms(pids) - before) / 1000 / quiet_seconds
        if cores <= QUIET_CORES_MAX * len(pids) and not any(map(has_pending_work, pids)):
            return
    print(f"A member is still busy after {SETTLE_SECONDS_MAX} s, which inflates its figures", file=sys.stderr)


def has_pending_work(pid: int) -> bool:
    """Returns whether a thread is running, or waiting for a core or the disk. Waiting uses no CPU time."""
    for thread in Path(f"/proc/{pid}/task").iterdir():
        # The thread may have exited since the listing.
        with suppress(FileNotFoundError, ProcessLookupError):
            state = (thread / "stat").read_text().rsplit(")", 1)[1].split()[0]
            if state in ("R", "D"):
                return True
    return False
