"""The figures of a run, and their JSON file."""

import json
from collections import defaultdict
from collections.abc import Sequence
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path
from statistics import median

DIPPER = "dipper"
ETCD = "etcd"
# The multiples of N at which each scene runs.
FACTORS = (1, 10)


@dataclass(frozen=True)
class Cell:
    """One row on one store at one size."""

    # None if the row could not run.
    cpu_ms: float | None
    checksum: int | None = None
    # Identifies the earlier rows of the scene. They can change the data, so only cells of one context are comparable.
    context: int = 0

    @staticmethod
    def median(cells: Sequence["Cell"]) -> "Cell":
        """Returns the last cell, with the median of all that are comparable to it. One failure fails the result."""
        figures = [cell.cpu_ms for cell in cells if cell.context == cells[-1].context]
        measured = [figure for figure in figures if figure is not None]
        return replace(cells[-1], cpu_ms=median(measured) if measured == figures else None)


@dataclass
class Line:
    """The CPU time of a row's members, or of its tool."""

    row: str
    heading: str
    is_tool: bool = False
    is_constant: bool = False
    # The cells at N and at 10 N, by store.
    cells: dict[str, list[Cell]] = field(default_factory=dict)

    @property
    def name(self) -> str:
        return f"{self.row} [tool]" if self.is_tool else self.row

    def cpu_ms(self, store: str, size: int) -> float | None:
        """Returns the figure at the size with this index in FACTORS."""
        return self.cells[store][size].cpu_ms if store in self.cells else None


@dataclass
class Results:
    seed: int
    scale: float
    lines: dict[str, Line] = field(default_factory=dict)

    def save(self, path: Path) -> None:
        path.write_text(json.dumps(asdict(self), indent=1))

    @staticmethod
    def load(paths: Sequence[Path]) -> "Results":
        """Combines saved runs. If several have a row of the same store, their median counts."""
        runs = [json.loads(path.read_text()) for path in paths]
        results = Results(runs[0]["seed"], runs[0]["scale"])
        repeats: dict[tuple[str, str], list[list[Cell]]] = defaultdict(list)
        for path, run in zip(paths, runs, strict=True):
            if (run["seed"], run["scale"]) != (results.seed, results.scale):
                raise ValueError(f"{path} was not measured with --seed {results.seed} --scale {results.scale}")
            for name, fields in run["lines"].items():
                cells = fields.pop("cells")
                results.lines.setdefault(name, Line(**fields))
                for store, saved in cells.items():
                    repeats[name, store].append([Cell(**cell) for cell in saved])
        for (name, store), by_run in repeats.items():
            results.lines[name].cells[store] = [Cell.median(of_size) for of_size in zip(*by_run, strict=True)]
        return results
