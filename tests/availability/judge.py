"""Turns the output of a load into a table cell, and decides whether the cell is acceptable."""

import base64
import itertools
import math
import statistics
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field

from .catalog import EVENTS, HARMLESS_BLIPS, HUNG_FOLLOWER
from .cluster import Machine
from .loads import CLIENTS, Load, Request

WATCH_DELAY_SECONDS_MAX = 5
LATE_EVENT = f"event more than {WATCH_DELAY_SECONDS_MAX} s late"
# After an unplanned fault, only the requests of the first second should fail. The test allows for a slow machine.
RECOVERY_SECONDS_TARGET, RECOVERY_SECONDS_MAX = 1, 3
# The same for a slow member, which takes longer to notice.
SLOW_SECONDS_TARGET, SLOW_SECONDS_MAX = 2, 6
# With the guard or the manual's HAProxy: when the last failed request may be sent, and how long a watch may be silent.
SILENT_SECONDS_MAX, WATCH_GAP_SECONDS_MAX = 1.5, 3


@dataclass
class Cell:
    """The result of one load in one event. Times are in seconds since the event began."""

    store: str
    event: str
    topology: str
    client: str
    has_auth: bool
    requests: int = 0
    slowest_seconds: float = 0
    # The longest time without an acknowledged write.
    write_gap_seconds: float = 0
    # The longest time without a watch event.
    watch_gap_seconds: float = 0
    # The median latency of the writes near the end of a lasting fault, including those that failed.
    final_write_ms: int | None = None
    # The number of Raft terms that began.
    leader_changes: int = 0
    has_recovered: bool = False
    # Each of these maps a description to the times of its occurrences. For a request, that is when it was sent.
    failures: dict[str, list[float]] = field(default_factory=dict)
    lost_leases: dict[str, list[float]] = field(default_factory=dict)
    watch_breaks: dict[str, list[float]] = field(default_factory=dict)
    ended_waiters: dict[str, list[float]] = field(default_factory=dict)
    has_stolen_lock: bool = False
    lost_writes: int = 0
    repeated_writes: int = 0
    lost_elections: int = 0
    # The times that the guard closed connections.
    cuts: int = 0

    def failed(self, after: float = -math.inf) -> int:
        return sum(sent > after for times in self.failures.values() for sent in times)

    def ended_watches(self) -> int:
        """Counts the waiters that were not woken, and the busy watch unless it was merely late."""
        return len(self.ended_waiters) + any(text != LATE_EVENT for text in self.watch_breaks)

    def label(self) -> str:
        return f"{self.event}, {self.client}, {self.topology}"


def is_complete(load: Load, end: float) -> bool:
    """Returns whether each request that was sent before `end` has its outcome, and each put its watch event."""
    later = [number for number, request in load.requests.items() if request.sent > end]

    def is_done(number: int) -> bool:
        request = load.requests.get(number)
        return request is not None and (not request.is_acknowledged_write() or number in load.deliveries)

    return bool(later) and all(map(is_done, range(min(later))))


def fill(cell: Cell, load: Load, member: Machine, start: float, end: float) -> None:
    """Records the load's results between `start` and `end`. Reads the stored keys and leases from `member`."""

    def note(occurrences: dict[str, list[float]], text: str, time: float) -> None:
        occurrences.setdefault(text, []).append(round(time - start, 2))

    prefix = load.prefix.encode()
    stored = member.call("kv/range", timeout=60, key=prefix, range_end=prefix + b"\xff")
    keys = stored.get("kvs", [])
    versions = {int(base64.b64decode(kv["key"]).removeprefix(prefix)): int(kv["version"]) for kv in keys}
    cell.repeated_writes = sum(version > 1 for version in versions.values())
    if load.waiters:
        counter = member.call("kv/range", key=b"counter/" + prefix, revision=stored["header"]["revision"])["kvs"][0]
        # The Go load's transactions have these numbers.
        receipts = sum(version for number, version in versions.items() if number % 4 == 2)
        cell.lost_writes += abs(receipts - int(counter["version"]))
    time_writes(cell, load, start, end)
    cell.watch_gap_seconds = longest_gap(itertools.chain.from_iterable(load.deliveries.values()), start, end)
    cell.lost_elections = len(load.lost_elections)
    for number, request in requests_between(load, start, end):
        cell.requests += 1
        cell.slowest_seconds = max(cell.slowest_seconds, round(request.finished - request.sent, 3))
        if request.error:
            note(cell.failures, f"{request.kind}: {request.error}", request.sent)
        elif request.is_acknowledged_write():
            deliveries = load.deliveries.get(number, [])
            if number not in versions:
                cell.lost_writes += 1
            elif not deliveries:
                note(cell.watch_breaks, "event missed", request.sent)
            elif len(deliveries) > versions[number]:
                note(cell.watch_breaks, "event duplicated", request.sent)
            elif deliveries[0] - request.finished > WATCH_DELAY_SECONDS_MAX:
                note(cell.watch_breaks, LATE_EVENT, request.sent)
    for time, reason in load.watch_breaks:
        if time >= start:
            note(cell.watch_breaks, reason, time)
    for waiter in sorted(load.waiters - load.woken.keys()):
        time, reason = load.gave_up.get(waiter, (end, "not woken by the final put"))
        note(cell.ended_waiters, f"{waiter}: {reason}", time)
    for time, reason in load.lost_leases.values():
        note(cell.lost_leases, reason, time)
    for lease, renewed in load.renewed.items():
        if lease not in load.lost_leases and int(member.call("lease/timetolive", ID=str(lease)).get("TTL", 0)) < 0:
            note(cell.lost_leases, "expired on the server; last renewal", renewed)


def time_writes(cell: Cell, load: Load, start: float, end: float) -> None:
    writes = [request for request in load.requests.values() if request.kind in ("put", "txn")]
    cell.write_gap_seconds = longest_gap((each.finished for each in writes if not each.error), start, end)
    if seconds := EVENTS[cell.event].lasting_seconds:
        # The heal would shorten the writes of the last second.
        final = [each.finished - each.sent for each in writes if seconds - 3 <= each.sent - start < seconds - 1]
        cell.final_write_ms = round(1000 * statistics.median(final)) if final else None


def longest_gap(times: Iterable[float], start: float, end: float) -> float:
    inside = sorted(time for time in times if start < time < end)
    return round(max(later - earlier for earlier, later in itertools.pairwise([start, *inside, end])), 3)


def requests_between(load: Load, start: float, end: float) -> Iterator[tuple[int, Request]]:
    """Yields the requests that overlap the period. A gap in the numbers is a request that outlived its timeout."""
    sent = 0.0
    for number in range(max(load.requests) + 1):
        request = load.requests.get(number) or Request("request", sent, end, "no outcome after the timeout")
        sent = request.sent
        if sent > end:
            return
        if request.finished >= start:
            yield number, request


def violations(cell: Cell) -> Iterator[str]:
    """Yields the requirements for Dipper that the cell does not meet."""
    client = CLIENTS[cell.client]
    if cell.lost_writes:
        yield f"{cell.lost_writes} acknowledged writes were lost"
    if "get: stale read" in cell.failures:
        yield "a linearizable read missed an acknowledged write"
    # Node's etcd3 retries writes of unknown outcome.
    if cell.repeated_writes and client.language != "node":
        yield f"{cell.repeated_writes} writes were executed twice"
    if cell.has_stolen_lock:
        yield "a lock was acquired before its release"
    event = EVENTS[cell.event]
    if event.is_about_silence:
        yield from silence_violations(cell)
    elif event.is_grid:
        if client.language == "go":
            yield from grid_violations(cell)
    # The other topologies cannot avoid a member that is stopped or cut off, so they are only compared with etcd.
    elif cell.topology in event.topologies:
        yield from five_member_violations(cell)


def silence_violations(cell: Cell) -> Iterator[str]:
    event = EVENTS[cell.event]
    if cell.topology == "guard" and bool(cell.cuts) != event.has_silent_member:
        yield f"the guard made {cell.cuts} cuts"
    if event.has_silent_member and cell.topology not in ("guard", "local-haproxy"):
        return
    if not cell.has_recovered:
        yield "the load made no progress after the event"
    if cell.lost_elections:
        yield f"{cell.lost_elections} elections were lost"
    if event.is_planned and cell.failed():
        yield f"{cell.failed()} requests failed"
    if event.has_silent_member and (late := cell.failed(SILENT_SECONDS_MAX)):
        yield f"{late} requests failed that were sent more than {SILENT_SECONDS_MAX} s after the fault"
    if event.has_silent_member and cell.watch_gap_seconds >= WATCH_GAP_SECONDS_MAX:
        yield f"the watch was silent for {cell.watch_gap_seconds} s"


def grid_violations(cell: Cell) -> Iterator[str]:
    if not cell.has_recovered:
        yield "the load made no progress after the event"
    if cell.event in HARMLESS_BLIPS:
        yield from (f"{name} in a harmless blip: {count}" for name, count in harms(cell).items() if count)
    if cell.event == HUNG_FOLLOWER and cell.topology == "all" and (late := cell.failed(SLOW_SECONDS_MAX)):
        yield f"{late} requests failed that were sent more than {SLOW_SECONDS_MAX} s after the fault"


def five_member_violations(cell: Cell) -> Iterator[str]:
    if not cell.has_recovered:
        yield "the load made no progress after the event"
    if cell.lost_leases:
        yield "a lease was lost"
    if EVENTS[cell.event].is_planned:
        if cell.failed():
            yield f"{cell.failed()} requests failed"
        if cell.watch_breaks:
            yield "the watch broke"
    elif cell.topology == "all" and (late := cell.failed(RECOVERY_SECONDS_MAX) - refused_twice(cell)):
        yield f"{late} requests failed that were sent more than {RECOVERY_SECONDS_MAX} s after the fault"


def refused_twice(cell: Cell) -> int:
    """Counts the late writes that both members of a zone refused. gRPC retries only once: see docs/reference/failures.md."""
    if cell.event != "zone-link-cut":
        return 0
    refused = (times for text, times in cell.failures.items() if "REFUSED_STREAM" in text)
    return sum(sent > RECOVERY_SECONDS_MAX for times in refused for sent in times)


def harms(cell: Cell) -> dict[str, int]:
    return {
        "failed requests": cell.failed(),
        "repeated writes": cell.repeated_writes,
        "ended watches": cell.ended_watches(),
        # A load's leases share a stream, and a replacement is on a random member, so their number says nothing.
        "lost leases": int(bool(cell.lost_leases)),
        "stalled clients": int(not cell.has_recovered),
    }


def regressions(cell: Cell, etcd_runs: list[Cell]) -> Iterator[str]:
    """Yields the counts that exceed those of etcd's worst run by more than their noise."""
    # Chance decides which requests meet a silent member before it is cut, so those events have fixed limits only.
    if EVENTS[cell.event].is_about_silence:
        return
    for name, count in harms(cell).items():
        worst = max(harms(run)[name] for run in etcd_runs)
        # Two standard deviations of a Poisson count. A load has too few watches and leases for any allowance.
        noise = 2 * math.sqrt(worst) if name in ("failed requests", "repeated writes") else 0
        if count > worst + noise:
            yield f"{name}: {count}, against {worst} on etcd"
