"""Values near the request size limit, and long keys."""

from lib.rpc import Message

from .. import gateway
from ..scene import TOOL, Read, Scene, Step, Write
from ..steps import ALL, PREFIX, delete_all, hash_kv, key, range_rows, snapshot_rows
from ..store import Store


def put_values(store: Store) -> None:
    for number in range(store.n):
        store.put(key(number), store.random.randbytes(store.value_bytes))


def get_values(store: Store) -> list[Message]:
    return [store.client.range(key=key(number)) for number in range(store.n)]


def watch_values(**fields: object) -> Step:
    return lambda store: store.catch_up([{**ALL, **fields, "start_revision": 1}], store.n)


def gateway_get(store: Store) -> int:
    return sum(gateway.send(store, "/v3/kv/range", {"key": key(number)}) for number in range(store.n))


def gateway_put(store: Store) -> None:
    request = {"key": b"/uploaded", "value": store.random.randbytes(store.value_bytes)}
    gateway.send(store, "/v3/kv/put", request, times=store.n // 5)


def print_fifth(store: Store, *flags: str) -> bytes:
    return store.ctl("get", "--prefix", PREFIX, f"--limit={store.n // 5}", *flags)


def long_key(store: Store, number: int) -> bytes:
    """Returns a key of the scene's value size. Only its end differs from the other keys."""
    return key(number, PREFIX + b"folder/" * (store.value_bytes // 7))


def load_long_keys(store: Store) -> None:
    store.load((long_key(store, number), b"value") for number in range(store.n))


def get_long_keys(store: Store) -> list[Message]:
    return store.call_all("Range", ({"key": long_key(store, store.random.randrange(store.n))} for _ in range(200)))


FILLED = (put_values,)
COLD = (load_long_keys, Store.restart)

SCENES = [
    Scene(
        "large-values",
        n=8,
        n_min=5,
        unit="values of {bytes}",
        value_bytes=1_000_000,
        rows=[
            Write("put", put_values),
            Read("get", get_values, needs=FILLED),
            *range_rows("all", "keys-only", "last-key", "by-value-limit", needs=FILLED),
            Read("watch-catch-up", watch_values(), needs=FILLED),
            Read("watch-fragments", watch_values(fragment=True), needs=FILLED),
            Read("gateway-get", gateway_get, needs=FILLED),
            Read("ctl-get", print_fifth, needs=FILLED, of=TOOL),
            Read("ctl-get-json", lambda store: print_fifth(store, "-w=json").count(b'"key"'), needs=FILLED, of=TOOL),
            Read("ctl-get-hex", lambda store: print_fifth(store, "--hex"), needs=FILLED, of=TOOL),
            Read("hashkv", hash_kv, needs=FILLED),
            *snapshot_rows(*FILLED),
            Write("start-after-kill", Store.start, needs=FILLED, setup=Store.kill),
            Write("gateway-put", gateway_put),
            Write("delete-prev-kv", delete_all(prev_kv=True), needs=FILLED),
        ],
    ),
    Scene(
        "long-keys",
        n=1000,
        unit="keys that are {bytes} long",
        value_bytes=4000,
        rows=[
            Write("load", load_long_keys),
            Read("get-x200", get_long_keys, needs=COLD, is_constant=True),
            *range_rows("count", "keys-only", "last-key", "limit-1", needs=COLD),
            Write("delete-range", delete_all(), needs=COLD),
        ],
    ),
]
