"""Copies and moves to a second cluster. The members' figure is the sum of both clusters."""

import grpc  # type: ignore
from lib.common import NotYet, check, require, wait_for, wait_until
from lib.rpc import TIMEOUT_SECONDS

from ..scene import BOTH, Scene, Step, Write
from ..steps import (
    ALL,
    PREFIX,
    destination,
    expect_keys,
    key,
    load_keys,
    overwrite_half,
    start_destination,
)
from ..store import Store

CHANGED = b"/changed/"
# A prefix can move only once, so each row has its own.
COPIED = b"/copied/"
REMOVED = b"/removed/"


def copy_until_complete(store: Store, key_prefix: bytes, keys: int, *command: object) -> int:
    """Runs a command that does not exit, until the destination has all keys. Returns their number."""
    target = destination(store)
    tool = store.start_ctl(*command, target.member.client_url)

    def is_complete() -> bool:
        tool.check_running()
        # Counting at every poll would add to the figure.
        has_last = target.client.range(key=key(keys - 1, key_prefix), serializable=True).count
        return bool(has_last) and target.count(key_prefix) == keys

    wait_until("the copy", is_complete, TIMEOUT_SECONDS)
    tool.kill()
    return keys


def mirror_keys(store: Store) -> int:
    return copy_until_complete(store, PREFIX, store.n, "make-mirror", "--prefix", PREFIX)


def write_changes(store: Store) -> None:
    store.mark_past()
    store.put_each((key(number, CHANGED), store.value()) for number in range(store.n // 2))
    start_destination(store)


def mirror_changes(store: Store) -> int:
    flags = ["--prefix", CHANGED, "--dest-prefix", CHANGED, f"--rev={store.old_revision + 1}"]
    return copy_until_complete(store, CHANGED, store.n // 2, "make-mirror", *flags)


def load_prefixes(store: Store) -> None:
    for key_prefix in (PREFIX, COPIED, REMOVED):
        load_keys(store, key_prefix)


def follow(store: Store) -> None:
    copy_until_complete(store, PREFIX, store.n, "follow")


def start_stopped_standby(store: Store) -> None:
    """Fills a standby, and then writes N / 2 revisions to its source."""
    start_destination(store)
    follow(store)
    store.put_each((key(number), store.value()) for number in range(0, store.n, 2))


def compact_past_standby(store: Store) -> None:
    start_stopped_standby(store)
    store.compact()


def catch_up(store: Store, *flags: str) -> None:
    target, revision = destination(store), store.client.revision()
    tool = store.start_ctl("follow", *flags, target.member.client_url)

    def is_current() -> None:
        tool.check_running()
        try:
            require(target.client.revision() >= revision, "it lags")
        except grpc.RpcError as error:
            raise NotYet(f"a refill has closed it: {error}") from None

    wait_for("the standby", is_current, TIMEOUT_SECONDS)
    tool.kill()


def refill(store: Store) -> None:
    catch_up(store, "--refill")


def expect_same_keys(store: Store) -> None:
    check(destination(store).client.range(**ALL).kvs == store.client.range(**ALL).kvs, "the standby's keys differ")


def start_lagging_standby(store: Store) -> None:
    start_destination(store)
    copy_until_complete(store, PREFIX, store.n, "follow", "--prefix", PREFIX)
    overwrite_half(store)


def move(*flags: object) -> Step:
    # A busy machine can exceed the default pause, which would abort the move.
    return lambda store: store.ctl("move", "--max-pause=60s", *flags, destination(store).member.client_url)


def move_away(store: Store) -> None:
    start_destination(store)
    move("--prefix", REMOVED)(store)


def remove_copy(store: Store) -> None:
    store.ctl("move", "--prefix", REMOVED, "--remove-copy", destination(store).member.client_url)


def expect_moved(key_prefix: bytes) -> Step:
    def verify(store: Store) -> None:
        target = destination(store)
        expect_keys(target, key_prefix, store.n)
        # A standby would refuse this.
        target.put(key(0, key_prefix))

    return verify


SCENES = [
    Scene(
        "mirror",
        n=500,
        unit="keys of {bytes}",
        fill=load_keys,
        rows=[
            Write("copy", mirror_keys, setup=start_destination, of=BOTH),
            Write("changes", mirror_changes, setup=write_changes, of=BOTH),
        ],
    ),
    Scene(
        "move",
        n=10_000,
        unit="keys of {bytes}",
        fill=load_keys,
        is_dipper_only=True,
        rows=[
            Write("follow", follow, setup=start_destination, of=BOTH),
            Write("follow-changes", catch_up, setup=start_stopped_standby, verify=expect_same_keys, of=BOTH),
            Write("follow-refill", refill, setup=compact_past_standby, verify=expect_same_keys, of=BOTH),
            Write("to-empty", move(), setup=start_destination, verify=expect_moved(PREFIX), of=BOTH),
        ],
    ),
    Scene(
        "move-prefix",
        n=5000,
        unit="keys of {bytes} in each of 3 prefixes",
        fill=load_prefixes,
        is_dipper_only=True,
        rows=[
            Write(
                "to-standby",
                move("--prefix", PREFIX),
                setup=start_lagging_standby,
                verify=expect_moved(PREFIX),
                of=BOTH,
            ),
            Write("to-empty", move("--prefix", COPIED), setup=start_destination, verify=expect_moved(COPIED), of=BOTH),
            Write("remove-copy", remove_copy, setup=move_away, verify=expect_moved(REMOVED), of=BOTH),
        ],
    ),
]
