"""Writes constantly, records what was acknowledged, and checks that a member still has it."""

import itertools
import threading
import time
from typing import NamedTuple, Self

from lib.common import NotYet, check, require, wait_for
from lib.kube.gateway import Gateway, decode, encode

PREFIX = "write/"
INTERVAL_SECONDS = 0.05


class Write(NamedTuple):
    key: str
    revision: int
    cluster_id: str
    acknowledged_at: float


def value_of(key: str) -> str:
    return key * 20


class Writer:
    """Puts one new key after another, from `with` to the end of its block."""

    def __init__(self, gateway: Gateway) -> None:
        self.gateway = gateway
        self.acknowledged: list[Write] = []
        self.failures = 0
        self.last_error = ""
        self.stop = threading.Event()
        self.thread = threading.Thread(target=self.write, daemon=True)

    def __enter__(self) -> Self:
        self.thread.start()
        self.await_writes()
        return self

    def __exit__(self, *_: object) -> None:
        self.stop.set()
        self.thread.join()

    def write(self) -> None:
        number = 0
        while not self.stop.wait(INTERVAL_SECONDS):
            number += 1
            key = f"{PREFIX}{number:08}"
            try:
                header = self.gateway.call("kv/put", key=encode(key), value=encode(value_of(key)))["header"]
            except NotYet as error:
                # The outcome is unknown, so the key may or may not exist.
                self.failures += 1
                self.last_error = str(error)
            else:
                self.acknowledged.append(Write(key, int(header["revision"]), header["cluster_id"], time.monotonic()))

    def await_writes(self) -> None:
        """Waits for 20 more acknowledged writes."""
        goal = len(self.acknowledged) + 20
        wait_for("writes to succeed", lambda: require(len(self.acknowledged) >= goal, self.last_error))

    def longest_pause(self, since: float) -> float:
        """Returns the longest time between two acknowledgements that ended after `since`."""
        times = [write.acknowledged_at for write in self.acknowledged]
        return max(later - earlier for earlier, later in itertools.pairwise(times) if later > since)

    def verify(self, member: Gateway) -> None:
        """Checks that `member` has every acknowledged write, at the revision that was acknowledged."""
        writes = self.acknowledged[:]
        check(len({write.cluster_id for write in writes}) == 1, "more than one cluster acknowledged writes")
        for earlier, later in itertools.pairwise(writes):
            check(earlier.revision < later.revision, f"the revision did not grow from {earlier} to {later}")
        everything = {"key": encode(PREFIX), "range_end": encode(PREFIX + "~")}
        # Only a failed request is repeated. The read is linearizable, so the first response must be complete.
        response = wait_for(f"a read at {member.host}", lambda: member.call("kv/range", **everything))
        stored = {decode(kv["key"]): (decode(kv["value"]), int(kv["mod_revision"])) for kv in response.get("kvs", [])}
        lost = [write.key for write in writes if stored.get(write.key) != (value_of(write.key), write.revision)]
        check(not lost, f"{member.host} lost {len(lost)} of {len(writes)} acknowledged writes, first {lost[:5]}")
