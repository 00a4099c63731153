"""Many leases with one key each, and one lease with many keys."""

import time
from collections.abc import Sequence

from lib.common import require, wait_for
from lib.rpc import TIMEOUT_SECONDS, Message

from ..scene import TOOL, Idle, Read, Scene, Write
from ..steps import http, key, put_op, uncompared, wait_2_seconds
from ..store import Store

LONG_TTL_SECONDS = 3600
SHORT_TTL_SECONDS = 2
CONCURRENCY = 16
# The ID of the lease with many keys. The others count from 1.
SHARED_LEASE = 10**9


def ids(store: Store) -> range:
    return range(1, store.n + 1)


def grant(store: Store, ttl_seconds: int = LONG_TTL_SECONDS) -> list[int]:
    responses = store.call_all("LeaseGrant", ({"ID": lease, "TTL": ttl_seconds} for lease in ids(store)), CONCURRENCY)
    return [response.ID for response in responses]


def grant_and_expire(store: Store) -> None:
    grant(store, SHORT_TTL_SECONDS)
    time.sleep(SHORT_TTL_SECONDS)
    # Each list adds to the figure, so they are rare.
    wait_for("the leases to expire", lambda: require(not list_ids(store), "some remain"), TIMEOUT_SECONDS, interval=1)


def attach(store: Store) -> None:
    for first in range(0, store.n, 100):
        store.client.txn(success=[put_op(key(lease), b"up", lease=lease) for lease in ids(store)[first : first + 100]])


def renew(store: Store, leases: Sequence[int]) -> list[int]:
    """Sends all renewals on one stream, and returns the new TTLs."""
    pipeline = store.pipeline()
    stream = pipeline.open("LeaseKeepAlive")
    for lease in leases:
        pipeline.send(stream, {"ID": lease})
    return [pipeline.receive(stream).TTL for _ in leases]


def list_ids(store: Store) -> list[int]:
    return [lease.ID for lease in store.client.request("LeaseLeases").leases]


def list_keys(store: Store, leases: Sequence[int], concurrency: int = 64) -> list[bytes]:
    responses = store.call_all("LeaseTimeToLive", ({"ID": lease, "keys": True} for lease in leases), concurrency)
    return [name for response in responses for name in response.keys]


def inspect_200(store: Store) -> list[bytes]:
    return list_keys(store, store.random.choices(ids(store), k=200))


def revoke(store: Store) -> int:
    return len(store.call_all("LeaseRevoke", ({"ID": lease} for lease in ids(store)), CONCURRENCY))


def share_lease(store: Store) -> None:
    store.client.request("LeaseGrant", ID=SHARED_LEASE, TTL=LONG_TTL_SECONDS)
    store.load(((key(number, b"/shared/"), store.value()) for number in range(5 * store.n)), SHARED_LEASE)


def print_shared_keys(store: Store) -> int:
    return store.ctl("lease", "timetolive", f"{SHARED_LEASE:x}", "--keys").count(b"/shared/")


def revoke_shared(store: Store) -> Message:
    return store.client.request("LeaseRevoke", ID=SHARED_LEASE)


LEASED = (grant, attach)

SCENES = [
    Scene(
        "lease",
        n=1000,
        unit="leases",
        rows=[
            Write("grant-and-expire", grant_and_expire),
            Write("grant", grant),
            Write("attach", attach, needs=[grant]),
            Write("keep-alive", lambda store: renew(store, ids(store)), needs=LEASED),
            Idle("idle-2s", wait_2_seconds, needs=LEASED, is_constant=True),
            Read("list", list_ids, needs=LEASED),
            Read("gateway-list", http("/v3/lease/leases", {}), needs=LEASED),
            Read("gateway-keep-alive-x100", http("/v3/lease/keepalive", {"ID": 1}, 100), needs=LEASED, is_constant=True),
            Read("ctl-list", lambda store: store.ctl("lease", "list").splitlines(), needs=LEASED, of=TOOL),
            Read("time-to-live-x200", inspect_200, needs=LEASED, is_constant=True),
            Read("metrics-x5", uncompared(http("/metrics", times=5)), needs=LEASED, is_constant=True),
            Write("start-after-kill", Store.start, needs=LEASED, setup=Store.kill),
            Write("revoke", revoke, needs=LEASED),
            Read("list-after-revoke", list_ids, needs=[*LEASED, revoke], is_constant=True),
            Read("keys-of-one", lambda store: list_keys(store, [SHARED_LEASE]), needs=[share_lease]),
            Read("ctl-keys-of-one", print_shared_keys, needs=[share_lease], of=TOOL),
            Write("revoke-one-with-keys", revoke_shared, needs=[share_lease]),
        ],
    ),
]
