"""The state that the cluster must have. Every write goes through the model, which predicts its effect."""

import base64
import zlib
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import NamedTuple

from lib.common import Failure, Json, check, wait_for
from lib.members import Member
from lib.rpc import TIMEOUT_SECONDS, Change, Client, Message, batches, prefix

from .cluster import Cluster

PAGE_KEYS = 5000
LEASE_SECONDS = 1_000_000
EVERYTHING = {"key": b"\0", "range_end": b"\0"}


class Record(NamedTuple):
    value_crc: int
    create_revision: int
    mod_revision: int
    version: int
    lease: int


class Model:
    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.revision = 1
        # The records by folder, which is a key up to its last slash, and by key.
        self.folders: defaultdict[bytes, dict[bytes, Record]] = defaultdict(dict)
        # Each tenant has a user, a role, a lease and a folder of leased keys.
        self.tenants: list[int] = []
        # The effect of the write that was sent last, until it is acknowledged.
        self.pending: Callable[[], object] | None = None

    def write(self, changes: Iterable[Change], lease: int = 0) -> None:
        for batch in batches(changes):
            self.write_batch(batch, lease)

    def write_batch(self, batch: list[Change], lease: int) -> None:
        self.pending = lambda: self.apply(batch, lease)
        self.acknowledge(self.cluster.client.write(batch, lease))

    def delete_folder(self, folder: bytes) -> None:
        self.pending = lambda: self.folders[folder].clear()
        self.acknowledge(self.cluster.client.delete(**prefix(folder)).header.revision)

    def acknowledge(self, revision: int) -> None:
        check(self.pending and revision == self.revision + 1, f"revision {revision} follows {self.revision}")
        self.revision = revision
        if self.pending:
            self.pending()
        self.pending = None

    def apply(self, batch: list[Change], lease: int) -> None:
        for key, value in batch:
            records = self.folders[folder_of(key)]
            old = records.pop(key, None)
            if value is not None:
                created, version = (old.create_revision, old.version + 1) if old else (self.revision, 1)
                records[key] = Record(zlib.crc32(value), created, self.revision, version, lease)

    def resolve_pending(self) -> None:
        """Learns from the revision whether the write that a crash interrupted took effect."""
        if (revision := self.cluster.client.revision()) != self.revision:
            self.acknowledge(revision)
        self.pending = None

    def add_tenant(self) -> None:
        tenant, member = len(self.tenants) + 1, self.cluster.members[0]
        name, folder = name_of(tenant), leased_folder(tenant)
        call(member, "auth/role/add", name=name)
        call(member, "auth/role/grant", name=name, perm=permission_of(tenant))
        call(member, "auth/user/add", name=name, password=password_of(tenant))
        call(member, "auth/user/grant", user=name, role=name)
        call(member, "lease/grant", ID=tenant, TTL=LEASE_SECONDS + tenant)
        self.write(((folder + b"%d" % size, bytes(size)) for size in (0, 100, 20_000)), lease=tenant)
        self.tenants.append(tenant)

    def check_listing(self, member: Member) -> None:
        """Compares every key, with its value and metadata."""
        expected = (item for folder in sorted(self.folders) for item in sorted(self.folders[folder].items()))
        for kv in listing(self.cluster.clients[member], **EVERYTHING):
            found = (kv.key, (zlib.crc32(kv.value), kv.create_revision, kv.mod_revision, kv.version, kv.lease))
            if found != (wanted := next(expected, None)):
                raise Failure(f"{member.name} has {found} instead of {wanted}")
        missing = next(expected, None)
        check(missing is None, f"{member.name} lacks {missing}")

    def check_members(self) -> int:
        """Checks each member's revision, counts, leases, users and alarms. Returns their common HashKV.

        HashKV reads every key, value and revision, so it extends one member's listing to all.
        """
        self.cluster.check_not_repaired()
        with ThreadPoolExecutor() as pool:
            hashes = list(pool.map(self.check_member, self.cluster.members))
        check(len(set(hashes)) == 1, f"the members' hashes differ: {hashes}")
        return hashes[0]

    def check_member(self, member: Member) -> int:
        client = self.cluster.clients[member]
        expect(member, "revision", client.revision(), self.revision)
        for folder, records in self.folders.items():
            expect(member, f"count of {folder!r}", client.range(**prefix(folder), count_only=True).count, len(records))
        expect(member, "alarms", call(member, "maintenance/alarm").get("alarms", []), [])
        self.check_tenants(member)
        return int(call(member, "maintenance/hashkv").get("hash", 0))

    def check_tenants(self, member: Member) -> None:
        names = list(map(name_of, self.tenants))
        expect(member, "users", call(member, "auth/user/list").get("users"), names)
        expect(member, "roles", call(member, "auth/role/list").get("roles"), names)
        leases = call(member, "lease/leases").get("leases", [])
        expect(member, "leases", sorted(int(lease["ID"]) for lease in leases), self.tenants)
        for tenant, name in zip(self.tenants, names, strict=True):
            expect(member, f"user {name}", call(member, "auth/user/get", name=name).get("roles"), [name])
            expect(member, f"role {name}", call(member, "auth/role/get", role=name).get("perm"), [permission_of(tenant)])
            lease = call(member, "lease/timetolive", ID=tenant, keys=True)
            expect(member, f"TTL of lease {tenant}", int(lease["grantedTTL"]), LEASE_SECONDS + tenant)
            keys = set(map(base64.b64decode, lease.get("keys", [])))
            expect(member, f"keys of lease {tenant}", keys, set(self.folders[leased_folder(tenant)]))

    def check_passwords(self) -> None:
        """Enables authentication, after which the model cannot be used, and logs in as every tenant."""
        member = self.cluster.members[0]
        call(member, "auth/user/add", name="root", options={"no_password": True})
        call(member, "auth/user/grant", user="root", role="root")
        call(member, "auth/enable")

        def log_in() -> None:
            for tenant in self.tenants:
                call(member, "auth/authenticate", name=name_of(tenant), password=password_of(tenant))

        # Logins fail until the leader has created a signing key.
        wait_for("the logins", log_in, timeout=60)


def listing(client: Client, key: bytes, **fields: object) -> Iterator[Message]:
    """Yields the keys of a range, which it reads in pages."""
    while True:
        page = client.range(key=key, limit=PAGE_KEYS, **fields)
        yield from page.kvs
        if not page.more:
            return
        key = page.kvs[-1].key + b"\0"


def call(member: Member, method: str, **fields: object) -> Json:
    return member.call(method, TIMEOUT_SECONDS, **fields)


def expect(member: Member, what: str, found: object, expected: object) -> None:
    check(found == expected, f"{member.name}: {what}: {found} instead of {expected}")


def folder_of(key: bytes) -> bytes:
    return key[: key.rindex(b"/") + 1]


def name_of(tenant: int) -> str:
    return f"tenant-{tenant:02}"


def password_of(tenant: int) -> str:
    return f"password-{tenant}"


def leased_folder(tenant: int) -> bytes:
    # These keys sort before the objects, so each new one shifts every boundary of the count index.
    return b"/leased/%02d/" % tenant


def permission_of(tenant: int) -> dict[str, str]:
    keys = {field: base64.b64encode(key).decode() for field, key in prefix(leased_folder(tenant)).items()}
    return {"permType": "READWRITE", **keys}
