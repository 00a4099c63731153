"""One key with many versions, such as a leader's lease or a counter."""

from dataclasses import replace

from lib.common import check
from lib.rpc import Message

from ..pipeline import Fields
from ..scene import BOTH, TOOL, Read, Row, Scene, Step, Write
from ..steps import ALL, ctl, key
from ..store import Store

KEY = key(0)
TEXT = b"/text"


def fill_same(store: Store) -> None:
    """Repeats one value, so that the history does not depend on the order of concurrent puts."""
    put_first(store)
    store.put_each([(KEY, store.value())] * store.n)


def fill_distinct(store: Store) -> None:
    put_first(store)
    store.put_each((KEY, store.value()) for _ in range(store.n))


def put_first(store: Store) -> None:
    store.put(KEY, b"first")
    store.mark_past()


def get_first(store: Store) -> Message:
    return store.client.range(key=KEY, revision=store.old_revision)


def read_random_versions(fields: Fields) -> Step:
    def run(store: Store) -> list[Message]:
        revisions = [store.old_revision + store.random.randrange(store.n) for _ in range(20)]
        return [store.client.range(**fields, revision=revision) for revision in revisions]

    return run


def watch_versions(store: Store) -> list[Message]:
    return store.catch_up([{"key": KEY, "start_revision": store.old_revision + 1, "prev_kv": True}], store.n)


def undo(store: Store) -> None:
    store.ctl("undo", KEY, "--to", store.old_time, "--yes")


def expect_first(store: Store) -> None:
    check(store.client.range(key=KEY).kvs[0].value == b"first", "undo did not restore the first value")


def write_two_texts(store: Store) -> None:
    """Writes two versions of N random lines, whose diff is long."""
    for _ in range(2):
        store.put(TEXT, b"\n".join(b"line %d" % store.random.randrange(store.n) for _ in range(store.n)))


# These rows run twice: with the caches that the writes have left, and after a restart.
READS: list[Row] = [
    # A second run would find the version in a cache.
    Write("first-old-get", get_first, is_constant=True),
    Read("old-get-x20", read_random_versions({"key": KEY}), is_constant=True),
    Read("old-prefix-x20", read_random_versions(ALL), is_constant=True),
    Read("prefix-x20", lambda store: [store.client.range(**ALL) for _ in range(20)], is_constant=True),
    Read("watch", watch_versions),
]
HOT_KEY = Scene(
    "hot-key",
    n=2000,
    unit="versions of {bytes}",
    value_bytes=20,
    fill=fill_same,
    rows=[
        *READS,
        *(replace(row, name=f"{row.name}-cold", needs=[Store.restart]) for row in READS),
        Write("compact", Store.compact),
    ],
)
PAST = replace(
    HOT_KEY,
    name="hot-key-past",
    fill=fill_distinct,
    is_dipper_only=True,
    rows=[
        Read("history-last-10", ctl("history", KEY), of=BOTH, is_constant=True),
        Read("history-all", ctl("history", KEY, "--limit=0"), of=BOTH),
        Read("history-as-prefix", ctl("history", KEY, "--prefix"), of=BOTH),
        Read("get-at", lambda store: store.ctl("get", KEY, "--at", store.old_time), of=BOTH, is_constant=True),
        Write("undo", undo, verify=expect_first, of=BOTH, is_constant=True),
        Read("history-of-n-lines", ctl("history", TEXT), setup=write_two_texts, of=TOOL),
    ],
)

SCENES = [HOT_KEY, PAST]
