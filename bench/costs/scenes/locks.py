"""Locks and elections, with a queue of waiters or after many earlier holders."""

from collections.abc import Callable, Iterable
from queue import SimpleQueue
from typing import Any

from lib.common import wait_until
from lib.rpc import TIMEOUT_SECONDS, Message, prefix

from ..scene import Scene, Write
from ..steps import key
from ..store import Store
from .leases import grant, ids

REUSED = b"/reused"


def pass_lock(store: Store) -> None:
    pass_along(store, "Lock", lambda held: store.client.request("Unlock", key=held.key))


def pass_leadership(store: Store) -> None:
    pass_along(store, "Campaign", lambda won: store.client.request("Resign", leader=won.leader))


def pass_along(store: Store, method: str, release: Callable[[Message], object]) -> None:
    """Queues N waiters. Each then releases as soon as it has acquired."""
    name = b"/" + method.encode()
    acquired: SimpleQueue[Any] = SimpleQueue()
    waiters = [store.client.begin(method, name=name, lease=lease) for lease in ids(store)]
    for waiter in waiters:
        waiter.add_done_callback(acquired.put)
    wait_until("the waiters to queue", lambda: store.count(name + b"/") == store.n, TIMEOUT_SECONDS)
    for _ in waiters:
        # The requests' deadline bounds this wait.
        release(acquired.get().result())


def proclaim_to_observers(store: Store) -> list[bytes]:
    name = b"/observed"
    leader = store.client.request("Campaign", name=name, lease=1, value=b"elected").leader
    pipeline = store.pipeline()
    observers = [pipeline.open("Observe") for _ in range(store.n)]
    for observer in observers:
        pipeline.send(observer, {"name": name})
        observer.has_last_request = True
    values = [pipeline.receive(observer).kv.value for observer in observers]
    for number in range(10):
        store.client.request("Proclaim", leader=leader, value=b"%d" % number)
        values += [pipeline.receive(observer).kv.value for observer in observers]
    return values


def lock_and_unlock(store: Store, leases: Iterable[int]) -> None:
    for lease in leases:
        held = store.client.request("Lock", name=REUSED, lease=lease)
        store.client.request("Unlock", key=held.key)


def lock_50_times(store: Store) -> None:
    lock_and_unlock(store, (1 + number % store.n for number in range(50)))


def leave_tombstones(store: Store) -> None:
    """Writes and deletes the keys of 40 N holders."""
    store.load((key(number, REUSED + b"/"), b"") for number in range(40 * store.n))
    store.client.delete(**prefix(REUSED + b"/"))


SCENES = [
    Scene(
        "lock",
        n=50,
        unit="waiters",
        fill=grant,
        rows=[
            Write("queue", pass_lock),
            Write("campaigns", pass_leadership),
            Write("observers-x10", proclaim_to_observers),
            Write("alone", lambda store: lock_and_unlock(store, [1] * store.n)),
            Write("after-holders-x50", lock_50_times, needs=[leave_tombstones], is_constant=True),
            Write("after-compaction-x50", lock_50_times, needs=[leave_tombstones, Store.compact], is_constant=True),
        ],
    ),
]
