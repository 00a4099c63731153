"""Keeps the logs of deleted pods, which the kubelet removes."""

import os
import threading
import time
from contextlib import suppress

from .node import LOGS


def keep() -> None:
    """Starts a thread that hard-links every container's log into /var/log/members."""
    (LOGS / "members").mkdir()
    threading.Thread(target=link_forever, daemon=True).start()


def link_forever() -> None:
    while True:
        # The kubelet may remove a directory at any moment.
        with suppress(FileNotFoundError):
            for path in LOGS.glob("pods/*/*/*.log"):
                with suppress(FileExistsError):
                    # A static pod that is created again has the same ID and the same file names.
                    os.link(path, LOGS / "members" / f"{path.parent.parent.name}_{path.stat().st_ino}_{path.name}")
        time.sleep(1)
