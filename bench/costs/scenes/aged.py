"""Stores whose keys were overwritten in random order, compacted and read back from disk, and a drained queue."""

from collections.abc import Iterable

from lib.rpc import Message, batches, compressible, prefix

from ..scene import Read, Row, Scene, Step, Write
from ..steps import (
    ALL,
    PAGE_KEYS,
    key,
    mark_old_revisions,
    put_op,
    range_op,
    range_rows,
    read_old,
)
from ..store import Store
from ..watching import WatchStream

WATCHES = 100
WATCH_STREAMS = 20
QUEUE = b"/queue/"


def fill(store: Store) -> None:
    """Ages the store. Half of the objects, and each watched key, then change after the old revision."""
    numbers = range(store.n)
    store.load((watched(number) + b"key", b"old") for number in range(WATCHES))
    put_objects(store, numbers)
    put_objects(store, store.random.sample(numbers, store.n))
    store.compact()
    mark_old_revisions(store)
    put_objects(store, store.random.sample(numbers, store.n // 2))
    # The newest objects have distinct revisions, because etcd sorts ties in no defined order.
    for number in store.random.sample(numbers, 10):
        put_objects(store, [number])
    store.load((watched(number) + b"key", b"new") for number in range(WATCHES))
    store.restart()


def put_objects(store: Store, numbers: Iterable[int]) -> None:
    store.load((key(number), compressible(store.random, store.value_bytes)) for number in numbers)


def watched(number: int) -> bytes:
    return b"/config/%03d/" % number


def read_in_txn(**fields: object) -> Step:
    """The transaction also writes, so its range is evaluated when the entry is applied."""
    return lambda store: store.client.txn(success=[put_op(b"/status"), range_op(**ALL, **fields)])


def resume_watches(store: Store) -> list[Message]:
    """Resumes watches on quiet prefixes from before the updates, and returns the one event of each."""
    watches = [{**prefix(watched(number)), "start_revision": store.old_revision} for number in range(WATCHES)]
    pipeline = store.pipeline()
    streams = [WatchStream(pipeline, watches[first::WATCH_STREAMS]) for first in range(WATCH_STREAMS)]
    return [stream.await_events(stream.watches) for stream in streams]


def delete_tenth(first: int, **fields: object) -> Step:
    """Each run deletes the next tenth of the keys."""

    def run(store: Store) -> Message:
        tenth = first + store.run_number
        start = key(tenth * store.n // 10)
        end = key((tenth + 1) * store.n // 10)
        return store.client.delete(key=start, range_end=end, **fields)

    return run


def drain_queue(store: Store) -> None:
    for jobs in batches((key(number, QUEUE), b"job") for number in range(store.n)):
        store.client.write(jobs)
        store.client.write((name, None) for name, _ in jobs)


def poll_queue(store: Store) -> Message:
    return store.client.range(**prefix(QUEUE), limit=1)


ROWS: list[Row] = [
    *range_rows("all", "count", "keys-only", "page", "last-key", "last-modified"),
    Read("old-count", read_old(count_only=True)),
    Read("old-page", read_old(limit=PAGE_KEYS)),
    Write("txn-count", read_in_txn(count_only=True), times=10),
    Write("txn-page", read_in_txn(limit=PAGE_KEYS), times=10),
    Write(f"resume-{WATCHES}-watches", resume_watches, is_constant=True),
    Write("delete-key", lambda store: store.client.delete(key=key(store.run_number)), times=20, is_constant=True),
    Write("delete-tenth", delete_tenth(2), times=3),
    Write("delete-tenth-prev-kv", delete_tenth(5, prev_kv=True), times=3),
]

SCENES = [
    Scene("aged-small", n=5000, unit="keys of {bytes}", value_bytes=100, fill=fill, rows=ROWS),
    Scene("aged-medium", n=2000, unit="keys of {bytes}", value_bytes=2000, fill=fill, rows=ROWS),
    Scene("aged-large", n=400, unit="keys of {bytes}", value_bytes=12_000, fill=fill, rows=ROWS),
    Scene(
        "queue",
        n=5000,
        unit="finished jobs",
        fill=drain_queue,
        rows=[
            Read("poll", poll_queue, is_constant=True),
            Read("poll-aged", poll_queue, needs=[Store.compact, Store.restart], is_constant=True),
        ],
    ),
]
