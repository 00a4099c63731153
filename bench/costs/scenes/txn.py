"""Transactions with many operations, on a store whose size does not depend on N."""

from collections.abc import Callable

from lib.rpc import Message, prefix

from .. import gateway
from ..pipeline import Fields
from ..scene import TOOL, Read, Scene, Step, Write
from ..steps import key, put_op, range_op
from ..store import Store

KEYS = 20_000
WRITES = 5
COUNTED = b"/counted/"


def fill(store: Store) -> None:
    store.load((key(number), store.value()) for number in range(KEYS))


def numbers(store: Store) -> list[int]:
    """Returns the numbers of N evenly spaced keys."""
    return [index * KEYS // store.n for index in range(store.n)]


def for_each(operation: Callable[[int], Fields]) -> Step:
    return lambda store: store.client.txn(success=map(operation, numbers(store)))


def span(number: int, keys: int) -> Fields:
    return {"key": key(number), "range_end": key(number + keys)}


def exists(number: int) -> Fields:
    return {"key": key(number), "target": "VERSION", "result": "GREATER", "version": 0}


def put(number: int) -> Fields:
    return put_op(key(number), b"new")


def put_if_exists(number: int) -> Fields:
    branches = {"success": [put(number)], "failure": [range_op(key=key(number))]}
    return {"request_txn": {"compare": [exists(number)], **branches}}


def compare_each(store: Store) -> Message:
    return store.client.txn(compare=map(exists, numbers(store)), success=[put_op(b"/status")])


def put_and_read(store: Store) -> Message:
    operations = []
    for number in numbers(store)[::2]:
        operations += [put(number), range_op(**span(number, 5))]
    return store.client.txn(success=operations)


def put_and_count(store: Store) -> Message:
    operations = []
    for number in numbers(store)[::2]:
        operations += [put_op(key(number, COUNTED)), range_op(**prefix(COUNTED), count_only=True)]
    return store.client.txn(success=operations)


def nest_deeply(store: Store) -> Message:
    # Protobuf parsers accept 100 nested messages, and each level has two.
    levels = min(1 + store.n // 50, 40)
    operations: list[Fields] = []
    for level in range(levels):
        operations = [{"request_txn": {"compare": [exists(level)], "success": [put(level), *operations]}}]
    return store.client.txn(success=operations)


def put_through_gateway(store: Store) -> None:
    gateway.send(store, "/v3/kv/txn", {"success": list(map(put, numbers(store)))})


def put_through_ctl(store: Store) -> bytes:
    # Empty lines end the conditions, the success branch and the failure branch.
    lines = [b"", *(b"put " + key(number) + b" new" for number in numbers(store)), b"", b""]
    return store.ctl("txn", stdin=b"\n".join(lines) + b"\n")


def delete_nothing(number: int) -> Fields:
    return {"request_delete_range": prefix(key(number) + b"/")}


SCENES = [
    Scene(
        "txn",
        n=128,
        unit="operations on values of {bytes}",
        fill=fill,
        rows=[
            Write("puts", for_each(put), times=WRITES),
            Write("puts-prev-kv", for_each(lambda number: put_op(key(number), prev_kv=True)), times=WRITES),
            Read("gets", for_each(lambda number: range_op(key=key(number)))),
            Read("ranges", for_each(lambda number: range_op(**span(number, 5)))),
            Read("counts", for_each(lambda number: range_op(**span(number, 200), count_only=True))),
            Read("limit-1-ranges", for_each(lambda number: range_op(**span(number, 200), limit=1))),
            Write("compares", compare_each, times=WRITES),
            Write("puts-and-ranges", put_and_read, times=WRITES),
            Write("puts-and-counts", put_and_count, times=WRITES),
            Write("nested-wide", for_each(put_if_exists), times=WRITES),
            Write("nested-deep", nest_deeply, times=WRITES),
            Write("empty-deletes", for_each(delete_nothing), times=WRITES),
            Write("gateway-puts", put_through_gateway, times=WRITES),
            Write("ctl-puts", put_through_ctl, times=WRITES, of=TOOL),
            Write("range-deletes", for_each(lambda number: {"request_delete_range": span(number, 5)})),
        ],
    ),
]
