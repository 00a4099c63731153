"""Many small keys: ranges, output formats, snapshots, and the delete of all keys."""

from lib.rpc import Message

from .. import gateway
from ..scene import BOTH, TOOL, Read, Row, Scene, Step, Write
from ..steps import (
    ALL,
    PAGE_KEYS,
    PREFIX,
    RANGES,
    compare_all,
    ctl,
    delete_all,
    expect_keys,
    hash_kv,
    hash_snapshot,
    http,
    key,
    load_keys,
    mark_old_revisions,
    old_revision,
    put_op,
    range_op,
    range_rows,
    read_all,
    read_old,
    repeat,
    restore_destination,
    save_snapshot,
    snapshot_rows,
    start_restored,
    uncompared,
)
from ..store import Store

FROM_START = {**ALL, "start_revision": 1}
GET = ("get", "--prefix", PREFIX)


def stream_range(store: Store) -> int:
    return sum(len(part.range_response.kvs) for part in store.client.begin("RangeStream", **ALL))


def put_and_list(store: Store) -> Message:
    return store.client.txn(success=[put_op(b"/status"), range_op(**ALL, keys_only=True)])


def compare_none(store: Store) -> Message:
    """Sends a transaction whose condition fails at the first key."""
    return store.client.txn(compare=[{**ALL, "target": "CREATE", "result": "EQUAL", "create_revision": 0}])


def count_printed(*flags: str) -> Step:
    """Returns a `get` whose output contains the member's ID, so only its number of keys is compared."""
    return lambda store: store.ctl(*GET, *flags).lower().count(b'"key"')


def print_events(marker: bytes, *flags: str) -> Step:
    def run(store: Store) -> None:
        tool = store.start_ctl("watch", "--prefix", PREFIX, "--rev=1", *flags)
        tool.await_output(marker, store.n)
        tool.kill()

    return run


def diagnose(store: Store) -> None:
    # A single member without a backup has findings, which make the exit code 1.
    store.start_ctl("doctor", "--watch=1s").finish(exit_codes=(0, 1))


def refill(store: Store) -> None:
    if store.count(PREFIX) == 0:
        load_keys(store)
    mark_old_revisions(store)


def read_deleted_page(store: Store) -> Message:
    start = key(store.random.randrange(store.n // 10))
    return store.client.range(key=start, range_end=ALL["range_end"], limit=PAGE_KEYS, revision=old_revision(store))


def undo_delete(store: Store) -> None:
    store.ctl("undo", "--prefix", PREFIX, f"--revision={store.old_revision}", "--yes")


def expect_all(store: Store) -> None:
    expect_keys(store, PREFIX, store.n)


delete = delete_all()
DELETED = (mark_old_revisions, delete)

READS: list[Row] = [
    # The keys of one transaction share a mod revision, so their order by it is undefined.
    *range_rows(*(name for name in RANGES if name != "last-modified")),
    Read("range-stream", stream_range),
    Read("txn-range", lambda store: store.client.txn(success=[range_op(**ALL)])),
    Write("txn-put-and-keys", put_and_list),
    Write("txn-compare-range", compare_all),
    Read("txn-compare-range-fails", compare_none),
    Read("gateway-range", http("/v3/kv/range", ALL)),
    Read("gateway-keys-only", http("/v3/kv/range", {**ALL, "keys_only": True})),
    Read("watch-catch-up", lambda store: store.catch_up([FROM_START], store.n)),
    Read("gateway-watch", lambda store: gateway.watch(store, FROM_START, store.n)),
]
COMMANDS: list[Row] = [
    Read("ctl-get", ctl(*GET), of=TOOL),
    *(
        Read(f"ctl-get-{flag}", ctl(*GET, f"--{flag}"), of=TOOL)
        for flag in ("hex", "keys-only", "print-value-only", "stream")
    ),
    Read("ctl-get-json", count_printed("--write-out=json"), of=TOOL),
    Read("ctl-get-hex-json", count_printed("--write-out=json", "--hex"), of=TOOL),
    Read("ctl-get-fields", count_printed("--write-out=fields"), of=TOOL),
    Read("ctl-get-protobuf", lambda store: store.ctl(*GET, "--write-out=protobuf").count(PREFIX), of=TOOL),
    Read("ctl-get-decode", ctl(*GET, "--decode"), of=TOOL, is_dipper_only=True),
    Read("ctl-watch", print_events(b"PUT\n"), of=TOOL),
    Read("ctl-watch-json", print_events(b'"key"', "--write-out=json"), of=TOOL),
    Read("history-prefix", ctl("history", "--prefix", PREFIX), of=BOTH, is_dipper_only=True),
    Write("doctor", diagnose, of=BOTH, is_constant=True, is_dipper_only=True),
]
MAINTENANCE: list[Row] = [
    Read("hashkv", hash_kv),
    Read("hash", repeat("Hash", 1)),
    Read("status-x20", repeat("Status", 20), is_constant=True),
    Read("metrics-x5", uncompared(http("/metrics", times=5)), is_constant=True),
    Read("health-x20", http("/health", times=20), is_constant=True),
    *snapshot_rows(),
    Read("snapshot-hashkv", hash_snapshot, needs=[save_snapshot], of=TOOL),
    Write("start-after-restore", start_restored, needs=[save_snapshot], setup=restore_destination),
]
DELETES: list[Row] = [
    Write("delete-range", delete, needs=[mark_old_revisions]),
    Read("range-after-delete", read_all(limit=1), needs=DELETED),
    Read("range-before-delete", read_old(), needs=DELETED),
    Read("page-before-delete", read_deleted_page, needs=DELETED),
    Write("compact-deleted", Store.compact, needs=DELETED),
    Write("delete-prev-kv", delete_all(prev_kv=True), setup=refill),
]

SCENES = [
    Scene(
        "keys",
        n=20_000,
        unit="keys of {bytes}",
        fill=load_keys,
        rows=[
            Write("start-after-kill", Store.start, setup=Store.kill),
            Write("start-after-stop", Store.start, setup=Store.stop),
            *READS,
            *COMMANDS,
            *MAINTENANCE,
            *DELETES,
        ],
    ),
    Scene(
        "deleted",
        n=20_000,
        unit="keys of {bytes}",
        fill=load_keys,
        is_dipper_only=True,
        rows=[Write("undo", undo_delete, needs=DELETED, verify=expect_all, of=BOTH)],
    ),
]
