"""Requests by a user with many permissions: `wide` has N in one role, and `joiner` has N / 4 roles with one each."""

from dataclasses import replace

from lib.rpc import Message, prefix

from .. import gateway
from ..pipeline import Fields
from ..scene import TOOL, Read, Row, Scene, Step, Write
from ..steps import ctl, key, put_op
from ..store import Store
from .leases import LONG_TTL_SECONDS, list_keys, renew

PASSWORD = "benchmark"
LEASES = range(1, 101)
CONCURRENCY = 4
WRITES = 3


def add_users(store: Store) -> None:
    for name in ("root", "wide", "joiner"):
        store.client.request("UserAdd", name=name, password=PASSWORD)
        store.client.request("RoleAdd", name=name)
        store.client.request("UserGrantRole", user=name, role=name)


def permission(role: str, tenant: int) -> Fields:
    return {"name": role, "perm": {"permType": "READWRITE", **prefix(key(tenant) + b"/")}}


def grant_permissions(store: Store) -> None:
    store.call_all("RoleGrantPermission", (permission("wide", tenant) for tenant in range(store.n)), CONCURRENCY)


def add_roles(store: Store) -> None:
    roles = [f"tenant-{tenant}" for tenant in range(store.n // 4)]
    store.call_all("RoleAdd", ({"name": role} for role in roles), CONCURRENCY)
    store.call_all("RoleGrantPermission", (permission(role, tenant) for tenant, role in enumerate(roles)), CONCURRENCY)
    store.call_all("UserGrantRole", ({"user": "joiner", "role": role} for role in roles), CONCURRENCY)


def enable(store: Store) -> None:
    store.client.request("AuthEnable")


def log_in(user: str) -> Step:
    return lambda store: store.client.log_in(user, PASSWORD)


def permitted_keys(store: Store, count: int) -> list[bytes]:
    """Returns keys that both users may use, spread over the tenants."""
    return [key(number % (store.n // 4)) + b"/%d" % number for number in range(count)]


def get_200(store: Store) -> int:
    responses = store.call_all("Range", ({"key": name} for name in permitted_keys(store, 200)))
    return sum(response.count for response in responses)


def put_200(store: Store) -> int:
    return store.put_each((name, b"value") for name in permitted_keys(store, 200))


def put_in_txn(store: Store) -> Message:
    return store.client.txn(success=map(put_op, permitted_keys(store, 128)))


def watch_200(store: Store) -> list[Message]:
    return store.catch_up(({"key": name} for name in permitted_keys(store, 200)), events=0)


def get_through_gateway(store: Store) -> int:
    return gateway.send(store, "/v3/kv/range", {"key": permitted_keys(store, 1)[0]}, times=100)


def leased_puts(store: Store) -> list[Fields]:
    return [{"key": name, "lease": lease} for name, lease in zip(permitted_keys(store, len(LEASES)), LEASES, strict=True)]


def put_leased_in_txn(store: Store) -> Message:
    return store.client.txn(success=[{"request_put": put} for put in leased_puts(store)])


def open_sessions(store: Store) -> None:
    store.client.log_in("wide", PASSWORD)
    store.call_all("LeaseGrant", ({"ID": lease, "TTL": LONG_TTL_SECONDS} for lease in LEASES))
    put_leased_in_txn(store)


ENABLED = (grant_permissions, add_roles, enable)


def as_user(user: str, rows: list[Row]) -> list[Row]:
    """Makes the rows run as this user. Their requests do not depend on N."""
    return [replace(row, needs=[*ENABLED, *row.needs], setup=log_in(user), is_constant=True) for row in rows]


def key_rows(user: str) -> list[Row]:
    rows: list[Row] = [
        Write(f"{user}-put-x200", put_200, times=WRITES),
        Read(f"{user}-get-x200", get_200),
        Write(f"{user}-txn-128", put_in_txn, times=WRITES),
        Read(f"{user}-watch-x200", watch_200),
    ]
    return as_user(user, rows)


LEASE_ROWS: list[Row] = [
    Read("keep-alive-x20", lambda store: renew(store, LEASES[:20])),
    Write("put-with-lease-x100", lambda store: len(store.call_all("Put", leased_puts(store))), times=WRITES),
    Write("txn-100-with-lease", put_leased_in_txn, times=WRITES),
    Read("time-to-live-x20", lambda store: list_keys(store, LEASES[:20], CONCURRENCY)),
]

SCENES = [
    Scene(
        "auth",
        n=100,
        unit="permissions",
        fill=add_users,
        rows=[
            Write("grant-permissions", grant_permissions),
            Write("add-roles", add_roles),
            Write("first-login", log_in("wide"), needs=ENABLED, is_constant=True),
            *as_user("wide", [Write("next-login", log_in("wide"), times=WRITES)]),
            *key_rows("wide"),
            *key_rows("joiner"),
            *as_user("wide", [replace(row, needs=[open_sessions]) for row in LEASE_ROWS]),
            *as_user("wide", [Read("gateway-get-x100", get_through_gateway)]),
            Read(
                "role-get",
                lambda store: store.client.request("RoleGet", role="wide"),
                needs=ENABLED,
                setup=log_in("root"),
            ),
            Read("ctl-role-get", ctl(f"--user=root:{PASSWORD}", "role", "get", "wide"), needs=ENABLED, of=TOOL),
        ],
    ),
]
