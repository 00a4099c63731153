"""Computes the verdict of a soak test from its logs: python3 bench/soak_verdict.py DIRECTORY

run.json       the duration, and the offered operations/s of each load
samples.jsonl  one line per second and one after the loads: memory, disk space, the probe's waits, and errors
LOAD.json      the load's summary
LOAD.log       the scheduled, send and response times of every request, in Unix milliseconds

The members' logs are not evidence, because a member that reports its own stall has still stalled.
"""

import bisect
import json
import re
import statistics
import sys
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any

Interval = tuple[float, float]
# Whether a check passed, and its measurements.
Check = tuple[bool, str]

LOADS = ("mix", "put", "txn", "watch")
MEMBERS = 3
STALL_MS = 1000
RATE_SHARE_MIN = 0.99
# Limits on the mean of the last quarter, relative to the second. Disk space rises and falls with RocksDB's compactions.
GROWTH_MAX = {"memory_mb": 1.05, "disk_mb": 1.10}
REQUEST = re.compile(r"slow: due (\d+) sent (\d+) answered (\d+)\n")


def report(directory: Path) -> int:
    """Prints all checks, and returns the exit status."""
    results = list(checks(directory))
    for passed, text in results:
        print(f"{'ok' if passed else 'FAILED':6} {text}")
    failures = sum(not passed for passed, _ in results)
    print(f"FAILED: {failures} of {len(results)} checks" if failures else "PASSED")
    return int(failures > 0)


def checks(directory: Path) -> Iterator[Check]:
    unreadable = (OSError, ValueError, LookupError, TypeError, ZeroDivisionError)
    try:
        run = json.loads((directory / "run.json").read_text())
        samples = [json.loads(line) for line in (directory / "samples.jsonl").read_text().splitlines()]
        waits = merged((begin, end) for sample in samples for _, begin, end in sample["probe"])
        yield from check_samples(samples, run["seconds"])
    except unreadable as error:
        yield False, f"cannot read run.json and samples.jsonl: {error!r}"
        return
    for name in LOADS:
        try:
            yield from check_load(directory, name, run, waits)
        except unreadable as error:
            yield False, f"cannot read {name}.json and {name}.log: {error!r}"


def check_samples(samples: list[dict[str, Any]], seconds: int) -> Iterator[Check]:
    yield len(samples) == seconds + 1, f"{len(samples)} of {seconds + 1} samples"
    errors = [error for sample in samples for error in sample["errors"]]
    yield not errors, f"errors of leases, compactions and processes: {errors}"
    quarter = len(samples) // 4
    for key, limit in GROWTH_MAX.items():
        for member in range(MEMBERS):
            values = [sample[key][member] for sample in samples]
            second, last = statistics.fmean(values[quarter:2 * quarter]), statistics.fmean(values[-quarter:])
            yield last <= limit * second, (
                f"m{member} {key}: {second:.1f} in the second quarter, {last:.1f} in the last "
                f"({last / second - 1:+.1%}, limit {limit - 1:+.0%})")


def check_load(directory: Path, name: str, run: dict[str, Any], waits: list[Interval]) -> Iterator[Check]:
    result, rate = json.loads((directory / f"{name}.json").read_text()), run["rates"][name]
    total = rate * run["seconds"]
    yield result["errors"] == {}, f"{name}: errors: {result['errors']}"
    yield result["operations"] == total and result["ops_per_second"] >= RATE_SHARE_MIN * rate, (
        f"{name}: {result['operations']:,} of {total:,} operations, at {result['ops_per_second']} of {rate}/s, "
        f"p99 {result['p99_us'] / 1000:.1f} ms")
    if name == "watch":
        # Events have no log, so assume that the slowest one coincided with the probe's worst period.
        longest = result["max_us"] / 1000
        own = min((unexcused_ms((begin, begin + longest), waits) for begin, _ in waits), default=longest)
        yield own < STALL_MS, f"watch: longest delay {longest:.0f} ms, or {own:.0f} ms without the probe's waits"
        return
    requests = list(read_requests(directory / f"{name}.log"))
    yield len(requests) == total, f"{name}: {len(requests):,} of {total:,} requests logged"
    slow = [(due, end) for due, end in requests if end - due >= STALL_MS]
    stalls = merged(request for request in slow if unexcused_ms(request, waits) >= STALL_MS)
    yield not stalls, (
        f"{name}: longest request {max(end - due for due, end in requests)} ms; {len(merged(slow))} stalls of 1 s, "
        f"{len(stalls)} not excused by the probe" + (f", first at Unix ms {stalls[:3]}" if stalls else ""))


def read_requests(path: Path) -> Iterator[Interval]:
    """Yields the scheduled time and the response time of each request."""
    with path.open() as lines:
        for number, line in enumerate(lines, 1):
            if not (match := REQUEST.fullmatch(line)):
                raise ValueError(f"line {number} is not a request: {line[:200]}")
            yield int(match[1]), int(match[3])


def merged(intervals: Iterable[Interval]) -> list[Interval]:
    """Returns the union as sorted, disjoint intervals."""
    union: list[Interval] = []
    for begin, end in sorted(intervals):
        first, last = union.pop() if union and begin <= union[-1][1] else (begin, end)
        union.append((first, max(last, end)))
    return union


def unexcused_ms(request: Interval, waits: list[Interval]) -> float:
    """Returns the part of a request's latency that none of the probe's merged waits covers."""
    due, answered = request
    overlapping = waits[bisect.bisect(waits, due, key=lambda wait: wait[1]):bisect.bisect(waits, answered, key=lambda wait: wait[0])]
    return answered - due - sum(min(end, answered) - max(begin, due) for begin, end in overlapping)


if __name__ == "__main__":
    sys.exit(report(Path(sys.argv[1])) if len(sys.argv) == 2 else __doc__)
