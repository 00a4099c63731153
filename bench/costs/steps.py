"""Keys, requests and steps that several scenes share."""

import shutil
import time
from collections.abc import Callable
from pathlib import Path

from lib.common import check
from lib.rpc import Message, prefix

from . import gateway
from .pipeline import Fields
from .scene import BOTH, TOOL, Read, Row, Step, Write
from .store import Store

PREFIX = b"/data/"
ALL: Fields = prefix(PREFIX)
FUTURE_REVISION = 10**12
PAGE_KEYS = 500
# Number of revisions up to `old_revision` at which the data is the same.
OLD_REVISIONS = 20
# The options of a range over all keys, by row name.
RANGES: dict[str, Fields] = {
    "all": {},
    "count": {"count_only": True},
    "keys-only": {"keys_only": True},
    "limit-1": {"limit": 1},
    "page": {"limit": PAGE_KEYS},
    "descending": {"sort_order": "DESCEND"},
    "last-key": {"sort_order": "DESCEND", "limit": 1},
    "last-key-keys-only": {"sort_order": "DESCEND", "limit": 1, "keys_only": True},
    "last-modified": {"sort_target": "MOD", "sort_order": "DESCEND", "limit": 10},
    "first-created": {"sort_target": "CREATE", "sort_order": "ASCEND", "limit": 1},
    "by-value": {"sort_target": "VALUE", "sort_order": "ASCEND"},
    "by-value-limit": {"sort_target": "VALUE", "sort_order": "DESCEND", "limit": 100},
    "filter-none": {"min_mod_revision": FUTURE_REVISION},
    "filter-none-keys-only": {"min_mod_revision": FUTURE_REVISION, "keys_only": True},
    "filter-limit": {"min_mod_revision": 2, "limit": 10},
}


def key(number: int, key_prefix: bytes = PREFIX) -> bytes:
    return key_prefix + b"%08d" % number


def put_op(name: bytes, value: bytes = b"", **fields: object) -> Fields:
    return {"request_put": {"key": name, "value": value, **fields}}


def range_op(**fields: object) -> Fields:
    return {"request_range": fields}


def load_keys(store: Store, key_prefix: bytes = PREFIX) -> None:
    """Writes N keys. The first has its own revision, because etcd sorts ties in no defined order."""
    store.put(key(0, key_prefix), store.value())
    store.load((key(number, key_prefix), store.value()) for number in range(1, store.n))


def overwrite_half(store: Store) -> None:
    store.load((key(number), store.value()) for number in range(0, store.n, 2))


def mark_old_revisions(store: Store) -> None:
    for _ in range(OLD_REVISIONS):
        store.put(b"/status")
    store.mark_past()


def old_revision(store: Store) -> int:
    """Returns another revision for each run of a row, so that a read cannot reuse the result of the previous one."""
    return store.old_revision - store.run_number % OLD_REVISIONS


def range_rows(*names: str, needs: tuple[Step, ...] = ()) -> list[Row]:
    return [Read(f"range-{name}", read_all(**RANGES[name]), needs=needs) for name in names]


def read_all(**fields: object) -> Step:
    return lambda store: store.client.range(**ALL, **fields)


def read_old(**fields: object) -> Step:
    return lambda store: store.client.range(**ALL, **fields, revision=old_revision(store))


def delete_all(**fields: object) -> Step:
    return lambda store: store.client.delete(**ALL, **fields)


def compare_all(store: Store) -> Message:
    """Sends a transaction whose condition holds for every key."""
    condition = {**ALL, "target": "MOD", "result": "LESS", "mod_revision": FUTURE_REVISION}
    return store.client.txn(compare=[condition], success=[put_op(b"/status")])


def repeat(method: str, times: int) -> Step:
    """Returns a step that sends empty requests one after another."""
    return lambda store: len(store.call_all(method, [{}] * times, concurrency=1))


def http(path: str, body: Fields | None = None, times: int = 1) -> Step:
    return lambda store: gateway.send(store, path, body, times)


def ctl(*arguments: object) -> Callable[[Store], bytes]:
    return lambda store: store.ctl(*arguments)


def uncompared(step: Step) -> Step:
    """Drops a result that differs between the stores by design, such as a hash or a member's ID."""

    def run(store: Store) -> None:
        step(store)

    return run


def hash_kv(store: Store, revision: int = 0) -> int:
    return int(store.client.request("HashKV", revision=revision).hash_revision)


def wait_2_seconds(_: Store) -> None:
    time.sleep(2)


def expect_keys(store: Store, key_prefix: bytes, expected: int) -> None:
    found = store.count(key_prefix)
    check(found == expected, f"{key_prefix.decode()} has {found} keys instead of {expected}")


def destination(store: Store) -> Store:
    assert store.destination, "an earlier step of the row adds the destination"
    return store.destination


def start_destination(store: Store) -> None:
    store.add_destination().start()


def snapshot_path(store: Store) -> Path:
    return store.directory / "snapshot.db"


def save_snapshot(store: Store) -> None:
    snapshot_path(store).unlink(missing_ok=True)
    store.ctl("snapshot", "save", snapshot_path(store))


def restore_destination(store: Store, *source: object) -> None:
    """Restores the saved snapshot, or what the arguments name, as the data directory of a new destination."""
    target = store.add_destination()
    member = target.member
    store.utl(
        "snapshot",
        "restore",
        *(source or [snapshot_path(store)]),
        f"--name={member.name}",
        f"--data-dir={target.directory / member.name}",
        f"--initial-cluster={member.name}={member.peer_url}",
        f"--initial-advertise-peer-urls={member.peer_url}",
    )


def start_restored(store: Store) -> int:
    destination(store).start()
    return destination(store).count(PREFIX)


def hash_snapshot(store: Store) -> None:
    # etcdutl modifies the file.
    store.utl("hashkv", shutil.copy(snapshot_path(store), store.directory / "hashed.db"))


def snapshot_rows(*needs: Step) -> list[Row]:
    saved = (*needs, save_snapshot)
    status = uncompared(lambda store: store.utl("snapshot", "status", snapshot_path(store)))
    return [
        Write("snapshot-save", save_snapshot, needs=needs, of=BOTH),
        Read("snapshot-status", status, needs=saved, of=TOOL),
        Read("snapshot-restore", restore_destination, needs=saved, of=TOOL),
    ]
