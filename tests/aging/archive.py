"""Follows the archive's change objects, and ages their directory.

A leader writes one object every 2 s, whatever its flags. Empty files therefore stand in for the objects of past months.
Their names sort before every real object, and are not numbers, so retention leaves them alone.
"""

import os
from pathlib import Path

from lib.common import run, wait_until

from .cluster import STEP_SECONDS_MAX

# About a year of objects. A directory of ext4 cannot hold many more.
STAND_INS_MAX = 16_000_000
# Number of consecutive missing objects after which no later one is expected.
GAP_MAX = 64
REMOVAL_SECONDS_MAX = 3600


class Changes:
    """Looks up the objects by number, because listing their directory soon takes seconds."""

    def __init__(self, archive: Path) -> None:
        first = wait_until("an archived change", lambda: min(archive.glob("*/changes/0*"), default=None), STEP_SECONDS_MAX)
        self.directory = first.parent
        self.oldest = self.last_seen = int(first.name)
        self.stand_ins = 0

    def path(self, number: int) -> Path:
        return self.directory / f"{number:020}"

    def newest(self) -> int:
        while later := [n for n in range(self.last_seen + 1, self.last_seen + GAP_MAX) if self.path(n).exists()]:
            self.last_seen = later[-1]
        return self.last_seen

    def objects(self) -> list[Path]:
        """Returns the real objects that retention has not deleted."""
        paths = [path for path in map(self.path, range(self.oldest, self.newest() + 1)) if path.exists()]
        self.oldest = int(paths[0].name)
        return paths

    def add_stand_ins(self, count: int) -> None:
        """Adds hard links to one new file, which cost no inodes. ext4 allows 65,000 of them."""
        count = min(count, STAND_INS_MAX - self.stand_ins)
        if count == 0:
            return
        first, *others = (f"{self.directory}/0-{self.stand_ins + i}" for i in range(count))
        Path(first).touch()
        for other in others:
            os.link(first, other)
        self.stand_ins += count

    def remove(self) -> None:
        """Deletes the directory. Python would hold its millions of names in memory."""
        run("rm", "-rf", self.directory, timeout=REMOVAL_SECONDS_MAX)
