"""`dipperctl guard` beside three members and N connections: while all members respond, and when one goes silent."""

import signal
import socket
from urllib.parse import urlsplit

from lib.members import Member

from ..scene import BOTH, TOOL, Idle, Scene, Write
from ..steps import wait_2_seconds
from ..store import Store


def follower(store: Store) -> Member:
    """Returns a follower other than the member that the benchmark's client uses."""
    return next(member for member in store.cluster.members[1:] if not member.is_leader())


def start_guard(store: Store) -> None:
    """Opens N connections to a follower, and waits until the guard is active."""
    address = urlsplit(follower(store).client_url)
    for _ in range(store.n):
        store.cleanups.append(socket.create_connection((address.hostname, address.port or 0)).close)
    store.start_ctl("guard").await_output(b"the guard is active", stream="stderr")


def cut_silent_member(store: Store) -> None:
    member = follower(store)
    store.cluster.send(member, how=signal.SIGSTOP)
    store.cleanups.append(lambda: store.cluster.send(member, how=signal.SIGCONT))
    store.tools.started[0].await_output(b"connections closed: %d\n" % store.n, stream="stderr")


SCENES = [
    Scene(
        "guard",
        n=100,
        unit="connections",
        members=3,
        is_dipper_only=True,
        needs_namespace=True,
        rows=[
            Idle("absent-2s", wait_2_seconds, is_constant=True),
            Idle("idle-2s", wait_2_seconds, setup=start_guard, of=BOTH, is_constant=True),
            Write("cut", cut_silent_member, setup=start_guard, of=TOOL),
        ],
    ),
]
