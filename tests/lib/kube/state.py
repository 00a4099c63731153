"""Reads a member's whole state through the gateway, to compare it across a recovery or a restore."""

from typing import NamedTuple

from lib.common import Json, check, check_refused, wait_for

from .gateway import Gateway, encode

# Number of revisions that a recovery or a restore skips.
REVISION_BUMP = 1_000_000_000
ALL_KEYS = {"key": "AA==", "range_end": "AA=="}


class State(NamedTuple):
    revision: int
    cluster_id: str
    contents: dict[str, Json]


def populate(member: Gateway) -> None:
    """Adds a user, a role and a lease, so that the state has more than keys."""
    member.call("auth/role/add", name="reader")
    member.call("auth/user/add", name="app", options={"no_password": True})
    member.call("auth/user/grant", user="app", role="reader")
    lease = member.call("lease/grant", TTL=86400)["ID"]
    member.call("kv/put", key=encode("leased"), lease=lease)


def read(member: Gateway) -> State:
    def attempt() -> State:
        keys = member.call("kv/range", **ALL_KEYS)
        users = member.call("auth/user/list").get("users", [])
        contents = {
            "keys": keys.get("kvs", []),
            "users": {user: member.call("auth/user/get", name=user).get("roles") for user in users},
            "roles": member.call("auth/role/list").get("roles"),
            "leases": member.call("lease/leases").get("leases"),
        }
        return State(int(keys["header"]["revision"]), keys["header"]["cluster_id"], contents)

    return wait_for(f"the state of {member.host}", attempt)


def check_continues(member: Gateway, before: State) -> State:
    """Checks that `member` has the contents of `before` at a raised revision, and no history. Returns its state."""
    after = read(member)
    for part, expected in before.contents.items():
        check(after.contents[part] == expected, f"{member.host} has other {part} than before")
    steps = (after.revision - before.revision) // REVISION_BUMP
    check(steps == 1, f"revision {before.revision} became {after.revision}")
    check_refused(lambda: member.call("kv/range", key="AA==", revision=before.revision), "has been compacted")
    return after
