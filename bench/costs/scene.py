"""The definitions of scenes and rows. A scene is a data set, and each of its rows is one operation on it."""

import random
from collections.abc import Callable, Sequence
from dataclasses import KW_ONLY, dataclass, field
from enum import Flag, auto

from .results import DIPPER
from .store import Size, Store

# Bounds of the random factors for a scene's N and value size.
VARIATION = (0.7, 1.4)
READ_RUNS = 3

Step = Callable[[Store], object]


class Process(Flag):
    """The processes whose CPU time a row reports. Each kind gets a line in the table."""

    MEMBER = auto()
    TOOL = auto()


TOOL = Process.TOOL
BOTH = Process.TOOL | Process.MEMBER


@dataclass(frozen=True)
class Row:
    name: str
    # The measured operation. Its first result must be the same on both stores: see `checksum`.
    run: Step
    _: KW_ONLY
    # Steps that must have run once in the scene, here or as an earlier row. They let any row run alone.
    needs: Sequence[Step] = ()
    # Steps that run before and after the measurement.
    setup: Step | None = None
    verify: Step | None = None
    of: Process = Process.MEMBER
    # The number of runs. It is the same for both stores and sizes, because the first run finds colder caches.
    times: int = 1
    # Whether the operation's input and output are the same at every N.
    is_constant: bool = False
    # Such a row must not write, because the stores' data would diverge. A whole scene can be `is_dipper_only` instead.
    is_dipper_only: bool = False


@dataclass(frozen=True)
class Read(Row):
    """An operation that changes nothing."""

    times: int = field(default=READ_RUNS, kw_only=True)


@dataclass(frozen=True)
class Write(Row):
    """An operation that changes the state."""


@dataclass(frozen=True)
class Idle(Row):
    """A wait. Its figure includes the members' idle CPU time, which the other rows subtract."""


@dataclass(frozen=True)
class Scene:
    name: str
    _: KW_ONLY
    n: int
    # The plural noun that N counts. It can contain {bytes}, the value size.
    unit: str
    rows: Sequence[Row]
    value_bytes: int = 100
    # Rows divide N by up to this number.
    n_min: int = 10
    # Steps that run before and after the members' first start.
    configure: Step | None = None
    fill: Step | None = None
    members: int = 1
    is_dipper_only: bool = False
    needs_namespace: bool = False
    # Whether `fill` writes concurrently, so that a key's mod revision differs between runs.
    has_unordered_writes: bool = False

    def name_of(self, row: Row) -> str:
        return f"{self.name}.{row.name}"

    def rows_for(self, store: str) -> list[Row]:
        return [row for row in self.rows if store == DIPPER or not (self.is_dipper_only or row.is_dipper_only)]

    def draw_size(self, seed: int, scale: float) -> Size:
        """Returns N and the value size, which do not depend on the selection of scenes."""
        source = random.Random(f"{seed} {self.name}")
        n = round(self.n * scale * source.uniform(*VARIATION))
        value_bytes = round(self.value_bytes * source.uniform(*VARIATION))
        return Size(max(n, self.n_min), value_bytes)
