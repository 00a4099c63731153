"""Decides whether PostgreSQL kept what it acknowledged: a function of what the clients saw and what is in the table.

Not here: how either was found out.
"""

import collections, dataclasses
from collections.abc import Mapping, Sequence


@dataclasses.dataclass(frozen=True)
class Commit:
    """A row whose COMMIT was acknowledged. Times are of one monotonic clock, in seconds."""

    number: int
    instance: str
    # Each promotion begins a new one, and its number is greater.
    timeline: int
    sent: float
    acknowledged: float


def faults(commits: Sequence[Commit], rows: Mapping[str, Sequence[int]]) -> list[str]:
    """What is wrong, a sentence for each kind; `rows` has the numbers that each instance holds in the end."""
    return [*wrong_rows(commits, rows), *two_primaries(commits)]


def wrong_rows(commits: Sequence[Commit], rows: Mapping[str, Sequence[int]]) -> list[str]:
    found = []
    for instance, numbers in rows.items():
        times = collections.Counter(numbers)
        lost = [commit.number for commit in commits if times[commit.number] == 0]
        repeated = [number for number, count in times.items() if count > 1]
        if lost:
            found.append(f"{instance} lost {len(lost)} acknowledged rows, the first is {min(lost)}")
        if repeated:
            found.append(f"{instance} has {len(repeated)} rows more than once, the first is {min(repeated)}")
    # A row whose COMMIT was not answered may be there or not, but everywhere alike.
    if len({frozenset(numbers) for numbers in rows.values()}) > 1:
        found.append("the instances hold different rows")
    return found


def two_primaries(commits: Sequence[Commit]) -> list[str]:
    """A COMMIT that was sent to a primary after its successor had acknowledged one, and was acknowledged too."""
    found = []
    terms = collections.defaultdict(list)
    for commit in commits:
        terms[commit.timeline].append(commit)
    for timeline, term in terms.items():
        instances = sorted({commit.instance for commit in term})
        if len(instances) > 1:
            found.append(f"{' and '.join(instances)} took writes on the same timeline {timeline}")
        last = max(term, key=lambda commit: commit.sent)
        later = [commit for commit in commits if commit.timeline > timeline and commit.acknowledged < last.sent]
        if later:
            found.append(f"{last.instance} took row {last.number} on timeline {timeline} when {later[0].instance} "
                         f"had taken writes on timeline {later[0].timeline}")
    return found
