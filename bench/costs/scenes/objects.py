"""Objects that are updated one at a time, and listed and watched from an old revision, as in Kubernetes."""

from dataclasses import replace

from lib.common import check
from lib.rpc import Change, Message, prefix

from ..scene import BOTH, TOOL, Read, Row, Scene, Step, Write
from ..steps import (
    ALL,
    PAGE_KEYS,
    PREFIX,
    compare_all,
    ctl,
    delete_all,
    hash_kv,
    http,
    key,
    load_keys,
    mark_old_revisions,
    old_revision,
    range_rows,
    read_old,
    snapshot_rows,
)
from ..store import Store

# Keys that change once, after all other writes.
QUIET = b"/quiet/"
QUIET_KEYS = 100
# A key that sorts directly after the objects. Its delete is the only one in the history.
MARKER = ALL["range_end"]


def fill(store: Store) -> None:
    """Updates half of the objects after the old revision, between as many renewals of 10 other keys."""
    load_keys(store)
    store.load((key(number, QUIET), b"old") for number in range(QUIET_KEYS))
    mark_old_revisions(store)
    changes: list[Change] = []
    for number in store.random.sample(range(store.n), store.n // 2):
        changes.append((key(number), store.value()))
        changes.append((key(number % 10, b"/leases/"), bytes(400)))
    store.put_each(changes)
    store.load((key(number, QUIET), b"new") for number in range(QUIET_KEYS))
    store.put(MARKER)
    store.client.delete(key=MARKER)


def list_in_pages(store: Store) -> list[Message]:
    fields = {**ALL, "limit": PAGE_KEYS, "revision": old_revision(store)}
    pages = [store.client.range(**fields)]
    while pages[-1].more:
        fields["key"] = pages[-1].kvs[-1].key + b"\0"
        pages.append(store.client.range(**fields))
    return pages


def watch_quiet(keys: int) -> Step:
    def run(store: Store) -> list[Message]:
        watches = ({"key": key(number, QUIET), "start_revision": store.old_revision} for number in range(keys))
        return store.catch_up(watches, keys)

    return run


def watch_objects(**fields: object) -> Step:
    return lambda store: store.catch_up([{**ALL, **fields, "start_revision": store.old_revision}], store.n // 2)


def watch_deletes(store: Store) -> list[Message]:
    """Resumes 20 watches whose filter drops every event but the marker's delete."""
    watch = {
        "key": PREFIX,
        "range_end": MARKER + b"\0",
        "start_revision": store.old_revision,
        "filters": ["NOPUT"],
        "prev_kv": True,
    }
    return store.catch_up([watch] * 20, 20)


def print_json(store: Store) -> int:
    return store.ctl("get", "--prefix", PREFIX, "--write-out=json").count(b'"key"')


def print_fields(store: Store) -> int:
    return store.ctl("get", "--prefix", PREFIX, f"--limit={store.n // 4}", "--write-out=fields").count(b'"Key"')


def at_old_time(*arguments: object) -> Step:
    """Returns a command whose last argument is the old time."""
    return lambda store: store.ctl(*arguments, store.old_time)


def expect_undone(key_prefix: bytes) -> Step:
    def verify(store: Store) -> None:
        now = store.client.range(**prefix(key_prefix)).kvs
        then = store.client.range(**prefix(key_prefix), revision=store.old_revision).kvs
        check([pair.value for pair in now] == [pair.value for pair in then], "undo did not restore the old values")

    return verify


# These rows run twice: with the caches that the writes have left, and after a restart.
LISTS_AND_WATCHES: list[Row] = [
    *range_rows("keys-only", "last-key", "last-key-keys-only", "first-created", "filter-none-keys-only"),
    Read("old-count", read_old(count_only=True)),
    Read("old-limit-1", read_old(limit=1)),
    Read("old-keys-only", read_old(keys_only=True)),
    Read("old-list-in-pages", list_in_pages),
    Read("watch-one-key", watch_quiet(1), is_constant=True),
    Read(f"watch-{QUIET_KEYS}-keys", watch_quiet(QUIET_KEYS), is_constant=True),
    Read("watch-wide", watch_objects()),
    Read("watch-wide-prev-kv", watch_objects(prev_kv=True)),
    Read("watch-filtered-x20", watch_deletes),
]
OBJECTS = Scene(
    "objects",
    n=2000,
    unit="objects of {bytes}",
    value_bytes=4000,
    fill=fill,
    has_unordered_writes=True,
    rows=[
        *LISTS_AND_WATCHES,
        *(replace(row, name=f"{row.name}-cold", needs=[Store.restart]) for row in LISTS_AND_WATCHES),
        Write("txn-compare-range", compare_all),
        Read("gateway-range", http("/v3/kv/range", ALL)),
        Read("hashkv", hash_kv),
        Read("hashkv-old", lambda store: hash_kv(store, old_revision(store))),
        *snapshot_rows(),
        Read("ctl-get-json", print_json, of=TOOL),
        Read("ctl-get-fields", print_fields, of=TOOL),
        Write("delete-range", delete_all()),
        Write("compact", Store.compact),
    ],
)
PAST = replace(
    OBJECTS,
    name="objects-past",
    is_dipper_only=True,
    rows=[
        Read("history-last-10", ctl("history", "--prefix", PREFIX, "--limit=10"), of=BOTH, is_constant=True),
        Read("history-quiet-prefix", ctl("history", "--prefix", QUIET), of=BOTH, is_constant=True),
        Read("history-since", at_old_time("history", "--prefix", PREFIX, "--since"), of=BOTH),
        Read("get-at-key", at_old_time("get", key(1), "--at"), of=BOTH, is_constant=True),
        Read("get-at-prefix", at_old_time("get", "--prefix", PREFIX, "--at"), of=BOTH),
        Write(
            "undo-one-key",
            at_old_time("undo", key(1, QUIET), "--yes", "--to"),
            verify=expect_undone(key(1, QUIET)),
            of=BOTH,
            is_constant=True,
        ),
        Write(
            "undo-prefix",
            at_old_time("undo", "--prefix", PREFIX, "--yes", "--to"),
            verify=expect_undone(PREFIX),
            of=BOTH,
        ),
    ],
)

SCENES = [OBJECTS, PAST]
