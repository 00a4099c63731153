"""Judges every series, and prints the run's age and the projection for a year."""

from collections.abc import Mapping, Sequence
from fnmatch import fnmatchcase

from lib.common import check

from .verdict import Trend, judge, judge_cpu_time

# Assumed events per day on one member of an ordinary cluster, such as the store of a Kubernetes with 100 nodes.
PER_DAY = {
    "flushes": 1440,
    "compactions": 288,
    "elections": 1,
    "logins": 1000,
    "connections": 1000,
    "leases": 1440,
    "watches": 20_000,
    "Raft snapshots": 0.1,
    "backups": 1,
    "archive objects": 43_200,
}
# The rise over a whole run that is ignored, by unit.
RISE_MIN = {"count": 2, "bytes": 4096, "memory bytes": 1 << 20, "s": 0.1, "CPU s": 0.02}
# A member merges its blob files from 64 on, once a second. Without that, they would level off at one per lasting value.
BLOB_FILES = "*N.blob, count"
BLOB_FILES_MAX = 2 * 64
# Files that RocksDB rotates at a documented size, which a run may not reach. One write can exceed that size slightly.
LIMITS = {
    "*/MANIFEST-N, bytes": (256 + 64) << 10,
    # 4 WAL files in use and 4 for recycling, each with a memtable of 1 MiB and one more write.
    "*/raft/N.log, bytes": 8 * (1024 + 320) << 10,
    "*/LOG, bytes": (4096 + 64) << 10,
    "*/LOG.old.N, bytes": 3 * (4096 + 64) << 10,
    "*/LOG.old.N, count": 3,
    BLOB_FILES: BLOB_FILES_MAX,
}


def days(events: Mapping[str, int]) -> dict[str, float]:
    """Returns, for each kind of event, the number of ordinary days that have as many."""
    return {name: events[name] / per_day for name, per_day in PER_DAY.items()}


def report(samples: Sequence[Mapping[str, float]], events: Mapping[str, int]) -> None:
    """Fails if a series keeps growing, or if the rounds did not cause their events."""
    ages = days(events)
    print(f"\n{'event':<16}{'count':>10}{'ordinary days':>15}")
    for name, age in ages.items():
        print(f"{name:<16}{events[name]:>10,}{age:>15,.1f}")
    rare = [name for name in ages if events[name] < len(samples) / 2]
    check(not rare, f"most rounds caused no {', '.join(rare)}")

    # The cause of a rise is unknown, so the projection spans the fastest and the slowest aging event.
    rounds_per_year = [365 * len(samples) / age for age in (max(ages.values()), min(ages.values()))]
    names = sorted({name for sample in samples for name in sample})
    series = {name: [sample.get(name, 0) for sample in samples] for name in names}
    varying = {name: values for name, values in series.items() if len(set(values[len(values) // 3 :])) > 1}
    print(f"\n{len(series) - len(varying)} of {len(series)} series were constant after the first third of the run.")
    width = max(map(len, names))
    print(f"\n{'series':<{width}}{'now':>10}{'per round':>11}{'resolution':>11}  after a year")
    growing = []
    for name, values in varying.items():
        limit = next((limit for pattern, limit in LIMITS.items() if fnmatchcase(name, pattern)), None)
        unit = name.rpartition(", ")[2]
        fit = judge_cpu_time(values, RISE_MIN[unit]) if unit == "CPU s" else judge(values, RISE_MIN[unit], limit)
        if fit.trend is Trend.GROWS:
            growing.append(name)
            year = " to ".join(short(fit.last + fit.slope * rounds) for rounds in rounds_per_year)
        else:
            year = short(limit if limit and fit.trend is Trend.BELOW_LIMIT else fit.last)
        print(f"{name:<{width}}{short(fit.last):>10}{short(fit.slope):>11}{short(fit.resolution):>11}  {year}, {fit.trend.value}")
    check(not growing, "these keep growing:\n  " + "\n  ".join(growing))
    unmerged = [name for name, values in series.items() if fnmatchcase(name, BLOB_FILES) and max(values) > BLOB_FILES_MAX]
    check(not unmerged, f"these exceeded {BLOB_FILES_MAX}:\n  " + "\n  ".join(unmerged))


def short(number: float) -> str:
    for size, suffix in ((1e9, "G"), (1e6, "M"), (1e3, "k")):
        if abs(number) >= size:
            return f"{number / size:.1f}{suffix}"
    return f"{number:.3g}"
