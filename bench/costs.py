"""Compares the server CPU time per request of one Dipper member and one etcd member that hold the same data.

Run it with `make bench NAME=costs`, or with `scripts/python-grpc bench/costs.py DIPPER ETCD`.
It fails if the responses differ. A cell above the target is only marked.
"""

import argparse
import random
import signal
import sys
import tempfile
import time
import zlib
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from lib.common import Failure, check
from lib.members import Member, Members, on_loopback, reserved_ports
from lib.rpc import BULK_FLAGS, Change, Client, Message, batches, compressible, prefix

RATIO_TARGET = 1.5
# N, the number of keys, by value size.
KEYS = {100: 10_000, 2000: 3000, 12_000: 1000}
PAGE_KEYS = 500
WATCHES, WATCH_STREAMS = 100, 20
# Requests per cell: few if a request may read the whole range, and many otherwise.
FEW, MANY = 3, 20
START_SECONDS_MAX = 120
SETTLE_SECONDS_MAX = 5
OBJECTS = prefix(b"/objects/")


@dataclass(frozen=True)
class Shape:
    """The data of one column."""

    value_bytes: int
    keys: int
    is_aged: bool

    def __str__(self) -> str:
        return f"{'Aged' if self.is_aged else 'Young'}, {self.keys:,} keys"


class Store:
    """One running member, and its data."""

    def __init__(self, members: Members[Member], shape: Shape) -> None:
        self.members, self.shape = members, shape
        self.client = Client(members.members[0])
        self.random = random.Random(1)
        self.old_revision = 0

    def fill(self) -> None:
        """Writes the data. Half of the objects, and each watched key, change after `old_revision`."""
        numbers = range(self.shape.keys)
        self.load((watched(number) + b"key", b"old") for number in range(WATCHES))
        self.put_objects(numbers)
        for jobs in batches((b"/queue/%08d" % number, b"job") for number in numbers):
            self.client.write(jobs)
            self.client.write((key, None) for key, _ in jobs)
        if self.shape.is_aged:
            self.put_objects(self.random.sample(numbers, len(numbers)))
            self.client.compact(self.client.revision())
        # Each historical read gets its own revision, so that it cannot reuse the result of the previous one.
        for _ in range(2 * MANY):
            self.old_revision = self.client.write([(b"/status", b"")])
        self.put_objects(self.random.sample(numbers, len(numbers) // 2))
        # The newest objects have distinct revisions, because etcd sorts ties in no defined order.
        for number in self.random.sample(numbers, 10):
            self.put_objects([number])
        self.load((watched(number) + b"key", b"new") for number in range(WATCHES))
        if self.shape.is_aged:
            self.restart()
        self.settle()

    def put_objects(self, numbers: Iterable[int]) -> None:
        self.load((object_key(number), compressible(self.random, self.shape.value_bytes)) for number in numbers)

    def load(self, changes: Iterable[Change]) -> None:
        for batch in batches(changes):
            self.client.write(batch)

    def restart(self) -> None:
        (member,) = self.members.members
        self.client.close()
        self.members.send(member, how=signal.SIGTERM)
        self.members.await_exit(member)
        self.members.start()
        self.members.await_healthy(START_SECONDS_MAX)
        self.client = Client(member)
        self.client.revision()

    def settle(self) -> None:
        """Waits until background work uses less than 3% of a core."""
        for _ in range(4 * SETTLE_SECONDS_MAX):
            before = self.cpu_ms()
            time.sleep(0.25)
            if self.cpu_ms() - before < 7.5:
                return
        print(f"{self.members.members[0].command[0]} is still busy, which inflates its figures", file=sys.stderr)

    def cpu_ms(self) -> float:
        # This is the clock ID that clock_getcpuclockid(3) returns on Linux. /proc counts only in steps of 10 ms.
        (pid,) = self.members.pids()
        return time.clock_gettime_ns((~pid << 3) | 2) / 1e6


# Sends the request with the given sequence number, and returns the messages to compare.
Request = Callable[[Store, int], list[Message]]
# The CPU time of Dipper and of etcd in ms, by row.
Column = dict[str, tuple[float, float]]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("dipper", type=Path)
    parser.add_argument("etcd", type=Path)
    parser.add_argument("--values", type=int, nargs="+", choices=KEYS, default=list(KEYS), help="value sizes in bytes")
    parser.add_argument("--keys", type=int, help=f"N, at least 100; the default depends on the value size: {KEYS}")
    arguments = parser.parse_args()
    if arguments.keys is not None and arguments.keys < 100:
        parser.error("--keys must be at least 100")
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))

    print(f"Server CPU per request: the ratio, and Dipper / etcd in ms. Ratios above {RATIO_TARGET} are bold.")
    ratios: list[float] = []
    for size in arguments.values:
        keys = arguments.keys or KEYS[size]
        shapes = [Shape(size, count, is_aged) for is_aged in (False, True) for count in (keys, 10 * keys)]
        columns = {shape: compare(arguments.dipper, arguments.etcd, shape) for shape in shapes}
        print("\n" + markdown(size, columns), flush=True)
        ratios += [dipper / etcd for column in columns.values() for dipper, etcd in column.values()]
    print(f"\n{sum(ratio > RATIO_TARGET for ratio in ratios)} of {len(ratios)} cells are above {RATIO_TARGET}.")


def rows() -> list[tuple[str, int, Request]]:
    """Returns each row's name, number of requests and request. The deletes come last, because they change the data."""
    top = {"sort_order": "DESCEND", "limit": 10}
    return [
        ("Whole range", FEW, read()),
        ("Count", MANY, read(count_only=True)),
        ("Keys only", FEW, read(keys_only=True)),
        (f"Limit {PAGE_KEYS}", MANY, read(limit=PAGE_KEYS)),
        ("Last 10 by key", FEW, read(sort_target="KEY", **top)),
        ("Last 10 by revision", FEW, read(sort_target="MOD", **top)),
        ("Count at an old revision", MANY, read_old(0, count_only=True)),
        (f"Limit {PAGE_KEYS} at an old revision", MANY, read_old(MANY, limit=PAGE_KEYS)),
        ("Count in a transaction", MANY, read_in_txn(count_only=True)),
        (f"Limit {PAGE_KEYS} in a transaction", MANY, read_in_txn(limit=PAGE_KEYS)),
        ("Poll a drained queue", MANY, lambda store, _: [store.client.range(**prefix(b"/queue/"), limit=1)]),
        (f"Resume {WATCHES} watches", 1, resume_watches),
        ("Delete a key", MANY, lambda store, number: [store.client.delete(key=object_key(number))]),
        ("Delete 10% of the keys", FEW, delete_tenth(2, prev_kv=False)),
        ("Delete 10% with `prev_kv`", FEW, delete_tenth(2 + FEW, prev_kv=True)),
    ]


def read(**fields: object) -> Request:
    return lambda store, _: [store.client.range(**OBJECTS, **fields)]


def read_old(age: int, **fields: object) -> Request:
    return lambda store, number: [store.client.range(**OBJECTS, **fields, revision=store.old_revision - age - number)]


def read_in_txn(**fields: object) -> Request:
    """The transaction also writes, so its range is evaluated when the entry is applied."""
    operations = [{"request_put": {"key": b"/status"}}, {"request_range": {**OBJECTS, **fields}}]
    return lambda store, _: [store.client.txn(success=operations).responses[1].response_range]


def delete_tenth(first: int, *, prev_kv: bool) -> Request:
    def request(store: Store, number: int) -> list[Message]:
        start, end = (object_key((first + number + offset) * store.shape.keys // 10) for offset in (0, 1))
        return [store.client.delete(key=start, range_end=end, prev_kv=prev_kv)]

    return request


def resume_watches(store: Store, _: int) -> list[Message]:
    """Resumes watches on quiet prefixes from before the updates, and returns the one event of each."""
    watches = [{**prefix(watched(number)), "start_revision": store.old_revision} for number in range(WATCHES)]
    streams = [store.client.watch(watches[first::WATCH_STREAMS]) for first in range(WATCH_STREAMS)]
    events: list[Message] = []
    for done, stream in enumerate(streams, 1):
        while len(events) < done * WATCHES // WATCH_STREAMS:
            response = next(stream)
            check(not response.canceled, f"a watch was cancelled: {response}")
            events += response.events
        stream.cancel()
    return sorted(events, key=lambda event: event.kv.key)


def object_key(number: int) -> bytes:
    return b"/objects/%08d" % number


def watched(number: int) -> bytes:
    return b"/config/%03d/" % number


def compare(dipper: Path, etcd: Path, shape: Shape) -> Column:
    began = time.monotonic()
    column = {}
    with ThreadPoolExecutor() as pool, started(dipper, shape) as ours, started(etcd, shape) as theirs:
        list(pool.map(Store.fill, (ours, theirs)))
        for name, times, request in rows():
            our_ms, our_checksum = measure(ours, times, request)
            their_ms, their_checksum = measure(theirs, times, request)
            check(our_checksum == their_checksum, f"the responses differ: {name}; {shape} of {shape.value_bytes} bytes")
            column[name] = (our_ms, their_ms)
    print(f"{shape} of {shape.value_bytes:,} bytes: {time.monotonic() - began:.0f} s", file=sys.stderr)
    return column


@contextmanager
def started(binary: Path, shape: Shape) -> Iterator[Store]:
    with tempfile.TemporaryDirectory(prefix="dipper-costs-") as directory, reserved_ports(2) as ports:
        members = Members(on_loopback([binary, *BULK_FLAGS], ports), Path(directory))
        with members.running(START_SECONDS_MAX):
            store = Store(members, shape)
            try:
                yield store
            finally:
                store.client.close()


def measure(store: Store, times: int, request: Request) -> tuple[float, int]:
    """Returns the mean CPU time in ms, and a checksum of the responses.

    A median would hide the first request, which fills caches, and Go's garbage collections.
    """
    before = store.cpu_ms()
    messages = [message for number in range(times) for message in request(store, number)]
    mean_ms = (store.cpu_ms() - before) / times
    checksum = 0
    for message in messages:
        if hasattr(message, "header"):
            message.header.cluster_id = message.header.member_id = message.header.raft_term = 0
        checksum = zlib.crc32(message.SerializeToString(), checksum)
    return mean_ms, checksum


def markdown(value_bytes: int, columns: dict[Shape, Column]) -> str:
    lines = [[f"Values of {value_bytes:,} bytes", *map(str, columns)], ["---"] * (1 + len(columns))]
    lines += [[name, *(cell(*column[name]) for column in columns.values())] for name, _, _ in rows()]
    return "\n".join(f"| {' | '.join(line)} |" for line in lines)


def cell(dipper_ms: float, etcd_ms: float) -> str:
    ratio = dipper_ms / etcd_ms
    mark = "**" if ratio > RATIO_TARGET else ""
    figures = " / ".join(f"{ms:,.0f}" if ms >= 10 else f"{ms:.2g}" for ms in (dipper_ms, etcd_ms))
    return f"{mark}{ratio:.2f}{mark} ({figures})"


if __name__ == "__main__":
    try:
        main()
    except Failure as failure:
        sys.exit(f"FAILED: {failure}")
