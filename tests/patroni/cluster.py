"""Three instances that replicate, as Patroni's REST API shows them, and the rows in them."""

import json, pathlib, time, urllib.request
from collections.abc import Sequence
from typing import Any

import psycopg

from instance import Instance

# To run and to replicate again: a former primary recovers, is rewound, and may have to be copied anew.
WHOLE_SECONDS_MAX = 120
CATCH_UP_SECONDS_MAX = 30


class Cluster:
    def __init__(self, directory: pathlib.Path, ports: Sequence[int], store: Sequence[str]) -> None:
        """Needs two ports for each instance."""
        self.instances = {}
        for i, (port, rest_port) in enumerate(zip(ports[::2], ports[1::2])):
            self.instances[f"pg{i}"] = Instance(f"pg{i}", directory / f"pg{i}", port, rest_port, store)

    def start(self) -> None:
        for instance in self.instances.values():
            instance.start()

    def members(self) -> list[dict[str, Any]]:
        """As whichever Patroni answers has them from the store."""
        for instance in self.instances.values():
            try:
                with urllib.request.urlopen(f"{instance.rest}/cluster", timeout=2) as answer:
                    members: list[dict[str, Any]] = json.load(answer)["members"]
                    return members
            except OSError:
                continue
        return []

    def wait_whole(self) -> Instance:
        """Until there are a primary, a synchronous standby and another replica that streams; returns the primary."""
        deadline = time.monotonic() + WHOLE_SECONDS_MAX
        wanted = [("leader", "running"), ("replica", "streaming"), ("sync_standby", "streaming")]
        while time.monotonic() < deadline:
            members = self.members()
            if sorted((member["role"], member["state"]) for member in members) == wanted:
                return next(self.instances[member["name"]] for member in members if member["role"] == "leader")
            time.sleep(0.1)
        raise SystemExit(f"PostgreSQL is not whole after {WHOLE_SECONDS_MAX} s: {members}")

    def rows(self, primary: Instance) -> dict[str, list[int]]:
        """The numbers of the rows that each instance holds, when replicas have all that the primary has."""
        with psycopg.connect(primary.address) as connection:
            (end,) = connection.execute("SELECT pg_current_wal_lsn()").fetchone() or ()
        return {name: rows_up_to(instance, end) for name, instance in self.instances.items()}


def rows_up_to(instance: Instance, end: str) -> list[int]:
    has_all = "SELECT NOT pg_is_in_recovery() OR pg_last_wal_replay_lsn() >= %s::pg_lsn"
    deadline = time.monotonic() + CATCH_UP_SECONDS_MAX
    with psycopg.connect(instance.address, autocommit=True) as connection:
        while connection.execute(has_all, [end]).fetchone() != (True,):
            if time.monotonic() > deadline:
                raise SystemExit(f"{instance.name} has not caught up after {CATCH_UP_SECONDS_MAX} s")
            time.sleep(0.05)
        return [number for (number,) in connection.execute("SELECT number FROM written")]
