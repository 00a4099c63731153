"""The counterpart of the Go load's quiet watches and lock: holds the lock, compacts, and finally wakes them."""

import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress

from lib.common import NotYet, wait_until

from .cluster import Machine
from .loads import Application, Load

COMPACTIONS_MAX, COMPACTION_INTERVAL_SECONDS = 10, 2


def holder_key(host: Application) -> bytes:
    return f"lock/{host.name}/holder".encode()


def hold_locks(member: Machine, hosts: list[Application]) -> None:
    for host in hosts:
        member.call("kv/put", key=holder_key(host))


@contextmanager
def compacting(member: Machine, loads: list[Load]) -> Iterator[None]:
    """Compacts beyond the start of the quiet watches, but keeps the fault's revisions, as a real retention would."""
    revisions = [member.call("kv/put", key=b"filler")["header"]["revision"] for _ in range(COMPACTIONS_MAX + 1)]
    written = time.time()
    wait_until("the watches to pass the filler", lambda: all(load.read().has_watched(written) for load in loads))
    # A quiet watch may resume at the first of these revisions, so compacting there would prove nothing.
    member.call("kv/compaction", revision=revisions[1])
    done = threading.Event()

    def compact() -> None:
        for revision in revisions[2:]:
            if done.wait(COMPACTION_INTERVAL_SECONDS):
                return
            # The fault may leave no quorum.
            with suppress(NotYet):
                member.call("kv/compaction", revision=revision)

    threading.Thread(target=compact, daemon=True).start()
    try:
        yield
    finally:
        done.set()


def wake(member: Machine, hosts: list[Application]) -> None:
    """Writes the quiet key and releases the locks."""
    releases = [{"request_delete_range": {"key": holder_key(host)}} for host in hosts]
    operations = [{"request_put": {"key": b"quiet"}}, *releases]
    wait_until("the final put", lambda: member.call("kv/txn", success=operations))
