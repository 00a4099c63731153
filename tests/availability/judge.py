"""Turns the output of a load into a table cell, and decides whether the cell is acceptable."""

import base64
import math
from collections.abc import Iterator
from dataclasses import dataclass, field

from .cluster import Machine
from .events import EVENTS
from .loads import CLIENTS, Load, Request

WATCH_DELAY_SECONDS_MAX = 5
# After an unplanned fault, only the requests of the first second should fail. The test allows for a slow machine.
RECOVERY_SECONDS_TARGET, RECOVERY_SECONDS_MAX = 1, 3


@dataclass
class Cell:
    """The result of one load in one event. Times are in seconds since the event began."""

    store: str
    event: str
    topology: str
    client: str
    requests: int = 0
    slowest_seconds: float = 0
    has_recovered: bool = False
    # Each of these maps a description to the times of its occurrences. For a request, that is when it was sent.
    failures: dict[str, list[float]] = field(default_factory=dict)
    lost_leases: dict[str, list[float]] = field(default_factory=dict)
    watch_breaks: dict[str, list[float]] = field(default_factory=dict)
    lost_writes: int = 0
    repeated_writes: int = 0

    def failed(self, after: float = -math.inf) -> int:
        return sum(sent > after for times in self.failures.values() for sent in times)

    def label(self) -> str:
        return f"{self.event}, {self.client}, {self.topology}"


def is_complete(load: Load, end: float) -> bool:
    """Returns whether each request that was sent before `end` has its outcome, and each put its watch event."""
    later = [number for number, request in load.requests.items() if request.sent > end]

    def is_done(number: int) -> bool:
        request = load.requests.get(number)
        return request is not None and (request.kind == "get" or bool(request.error) or number in load.deliveries)

    return bool(later) and all(map(is_done, range(min(later))))


def fill(cell: Cell, load: Load, member: Machine, start: float, end: float) -> None:
    """Records the load's results between `start` and `end`. Reads the stored keys and leases from `member`."""

    def note(occurrences: dict[str, list[float]], text: str, time: float) -> None:
        occurrences.setdefault(text, []).append(round(time - start, 2))

    prefix = load.prefix.encode()
    stored = member.call("kv/range", key=prefix, range_end=prefix + b"\xff").get("kvs", [])
    versions = {int(base64.b64decode(kv["key"]).removeprefix(prefix)): int(kv["version"]) for kv in stored}
    cell.repeated_writes = sum(version > 1 for version in versions.values())
    for number, request in requests_between(load, start, end):
        cell.requests += 1
        cell.slowest_seconds = max(cell.slowest_seconds, round(request.finished - request.sent, 3))
        if request.error:
            note(cell.failures, f"{request.kind}: {request.error}", request.sent)
        elif request.kind == "put":
            deliveries = load.deliveries.get(number, [])
            if number not in versions:
                cell.lost_writes += 1
            elif not deliveries:
                note(cell.watch_breaks, "event missed", request.sent)
            elif len(deliveries) > versions[number]:
                note(cell.watch_breaks, "event duplicated", request.sent)
            elif deliveries[0] - request.finished > WATCH_DELAY_SECONDS_MAX:
                note(cell.watch_breaks, f"event more than {WATCH_DELAY_SECONDS_MAX} s late", request.sent)
    for time, reason in load.watch_breaks:
        if time >= start:
            note(cell.watch_breaks, reason, time)
    for time, reason in load.lost_leases.values():
        note(cell.lost_leases, reason, time)
    for lease, renewed in load.renewed.items():
        if lease not in load.lost_leases and int(member.call("lease/timetolive", ID=str(lease)).get("TTL", 0)) < 0:
            note(cell.lost_leases, "expired on the server; last renewal", renewed)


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
    # This client's only member is stopped or cut off, so it is only compared with etcd.
    if client.variant == "one-endpoint":
        return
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
    """Counts the late writes that both members of a zone refused. gRPC retries only once: see docs/availability.md."""
    if cell.event != "zone-link-cut":
        return 0
    refused = (times for text, times in cell.failures.items() if "REFUSED_STREAM" in text)
    return sum(sent > RECOVERY_SECONDS_MAX for times in refused for sent in times)


def is_worse(cell: Cell, other: Cell) -> bool:
    return (
        cell.failed() > other.failed()
        or bool(cell.lost_leases) > bool(other.lost_leases)
        or bool(cell.watch_breaks) > bool(other.watch_breaks)
        or cell.has_recovered < other.has_recovered
    )
