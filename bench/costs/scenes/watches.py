"""Many watches: creating and canceling them, delivering events, and resuming all of them as after a failover."""

from collections.abc import Callable

from lib.rpc import Message, prefix

from ..pipeline import Fields
from ..scene import Read, Row, Scene, Step, Write
from ..steps import ALL, http, key, load_keys, uncompared
from ..store import Store
from ..watching import WatchStream

Watches = Callable[[Store], list[Fields]]


def own_keys(store: Store) -> list[Fields]:
    return [{"key": key(number)} for number in range(store.n)]


def own_prefixes(store: Store) -> list[Fields]:
    return [prefix(key(number) + b"/") for number in range(store.n)]


def same_prefix(store: Store) -> list[Fields]:
    return [ALL] * store.n


def create(watches: Watches) -> Step:
    """Returns a step that creates the watches on one stream."""

    def run(store: Store) -> None:
        store.streams = [WatchStream(store.pipeline(), watches(store))]
        store.streams[0].await_events(0)

    return run


def create_streams(store: Store) -> None:
    """Opens N / 20 streams with one watch each."""
    pipeline = store.pipeline()
    store.streams = [WatchStream(pipeline, [ALL]) for _ in range(0, store.n, 20)]
    for stream in store.streams:
        stream.await_events(0)


def fan_out(puts: int) -> Step:
    def run(store: Store) -> int:
        events = 0
        for _ in range(puts):
            store.put(key(0), store.value())
            events += sum(len(stream.await_events(stream.watches)) for stream in store.streams)
        return events

    return run


def put_unwatched(store: Store) -> int:
    return store.put_each([(b"/unwatched", b"")] * 50, concurrency=1)


def put_watched(store: Store) -> list[Message]:
    store.put_each(((key(number % store.n), b"") for number in range(50)), concurrency=1)
    return store.streams[0].await_events(50)


def put_all(store: Store) -> list[Message]:
    load_keys(store)
    return store.streams[0].await_events(store.n)


def load_and_watch(store: Store) -> None:
    load_keys(store)
    create(own_keys)(store)


def delete_all(store: Store) -> list[Message]:
    store.client.delete(**ALL)
    return store.streams[0].await_events(store.n)


def request_progress(store: Store) -> list[int]:
    return [store.streams[0].request_progress() for _ in range(20)]


def miss_events(store: Store) -> None:
    store.mark_past()
    load_keys(store)


def miss_events_and_restart(store: Store) -> None:
    miss_events(store)
    store.restart()


def resume_all(store: Store) -> list[Message]:
    return store.catch_up(({**watch, "start_revision": store.old_revision + 1} for watch in own_keys(store)), store.n)


def create_and_cancel(name: str, watches: Watches) -> list[Row]:
    return [
        Write(f"create-{name}", create(watches)),
        Write(f"cancel-{name}", lambda store: store.streams[0].cancel_all(), setup=create(watches)),
    ]


SCENES = [
    Scene(
        "watch",
        n=1000,
        unit="watches",
        fill=lambda store: store.put(b"/status"),
        rows=[
            *create_and_cancel("keys", own_keys),
            *create_and_cancel("prefixes", own_prefixes),
            *create_and_cancel("same-prefix", same_prefix),
            Write("close-stream", lambda store: store.streams[0].pipeline.close(), setup=create(own_prefixes)),
            Write("fan-out-x5", fan_out(5), setup=create(same_prefix)),
            Write("fan-out-streams-x20", fan_out(20), setup=create_streams),
            Write("unwatched-puts-x50", put_unwatched, setup=create(own_prefixes), is_constant=True),
            Write("watched-puts-x50", put_watched, setup=create(own_keys), is_constant=True),
            Write("one-event-each", put_all, setup=create(own_keys)),
            Write("one-delete-for-all", delete_all, setup=load_and_watch),
            Read("progress-x20", request_progress, setup=create(own_prefixes), is_constant=True),
            Read("metrics-x5", uncompared(http("/metrics", times=5)), setup=create(own_prefixes), is_constant=True),
            Write("resume-all", resume_all, setup=miss_events),
            Write("resume-all-cold", resume_all, setup=miss_events_and_restart),
        ],
    ),
]
