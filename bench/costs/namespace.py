"""Isolates the benchmark's network, so that `dipperctl guard` can close only the benchmark's own connections."""

import ctypes
import os
from pathlib import Path

from lib.common import Failure, run

CLONE_NEWUSER = 0x10000000
CLONE_NEWNET = 0x40000000


def enter_network_namespace() -> None:
    """Moves this process to a new namespace that has only loopback, and that disappears with its last process.

    Call it before gRPC starts threads, because they would stay in the old namespace.
    """
    user = os.geteuid()
    flags = CLONE_NEWNET if user == 0 else CLONE_NEWNET | CLONE_NEWUSER
    if ctypes.CDLL(None, use_errno=True).unshare(flags) != 0:
        reason = os.strerror(ctypes.get_errno())
        raise Failure(f"cannot create a network namespace for the guard: {reason}. Run as root, or add --skip guard")
    if user != 0:
        Path("/proc/self/uid_map").write_text(f"0 {user} 1")
    run("ip", "link", "set", "lo", "up")
