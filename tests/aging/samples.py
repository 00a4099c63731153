"""Measures everything that could grow. A series' name ends with its unit, as in `paused: threads, count`."""

import os
import re
from collections import Counter
from collections.abc import Iterable, Iterator
from contextlib import suppress
from pathlib import Path

from lib.members import Member

from .cluster import Cluster, metrics
from .workload import Workload

Sample = dict[str, float]
# Decimal and hexadecimal numbers, and sequences of them such as timestamps.
NUMBERS = re.compile(r"\b[0-9a-f]*\d[0-9a-fTZ]*([-_][0-9a-f]*\d[0-9a-fTZ]*)*")


def take(cluster: Cluster, workload: Workload) -> Sample:
    sample: Sample = {}
    for name, seconds in workload.times.items():
        sample[f"{name}, {'CPU s' if name.startswith('CPU') else 's'}"] = seconds
    for member in (cluster.undisturbed, cluster.paused):
        sample |= of_process(member, cluster.processes[member].pid)
    for member in cluster.members:
        for directory in (cluster.directory / member.name, cluster.backups_of(member)):
            sample |= of_files(directory, walk(directory))
    changes = workload.changes
    return sample | of_files(cluster.archive, [*walk(cluster.archive, skipped=changes.directory), *changes.objects()])


def of_process(member: Member, pid: int) -> Sample:
    process = Path(f"/proc/{pid}")
    status = dict(line.split(":", 1) for line in (process / "status").read_text().splitlines())
    values = {
        "anonymous memory, memory bytes": 1024 * sum(int(status[name].split()[0]) for name in ("RssAnon", "VmSwap")),
        "threads, count": int(status["Threads"]),
        "metric series, count": len(metrics(member)),
    }
    # The number of open SST files varies so much that it would hide a leak of another kind.
    for descriptor in (process / "fd").iterdir():
        with suppress(FileNotFoundError):
            name = f"descriptors of {NUMBERS.sub('N', descriptor.readlink().name)}, count"
            values[name] = values.get(name, 0) + 1
    return {f"{member.name}: {name}": value for name, value in values.items()}


def of_files(root: Path, paths: Iterable[Path]) -> Sample:
    """Returns the number and size of each kind of file. Paths that differ only in their numbers are of one kind."""
    totals: Counter[str] = Counter()
    for path in paths:
        kind = f"{root.name}/{NUMBERS.sub('N', str(path.relative_to(root)))}"
        with suppress(FileNotFoundError):
            if not path.is_dir():
                totals[f"{kind}, bytes"] += path.stat().st_size
            totals[f"{kind}, count"] += 1
    return dict(totals)


def walk(root: Path, skipped: Path | None = None) -> Iterator[Path]:
    """Yields the files and directories below `root`. Ignores directories that are deleted meanwhile."""
    for parent, directories, files in os.walk(root):
        directories[:] = [name for name in directories if Path(parent, name) != skipped]
        yield from (Path(parent, name) for name in directories + files)
