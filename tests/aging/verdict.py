"""Decides whether a series of samples, one per round, keeps growing.

The first third of a run is left out, because caches and rotated files are still filling. A line is fitted to the rest.
The series keeps growing if the line rises by more than the samples scatter around it, and if that rise continues
to the end of the run. A single step, a sawtooth and a curve that levels off therefore pass.

A step's CPU time is also judged by its minimum, because the scatter of a growing step grows with it.
"""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from enum import Enum
from itertools import combinations
from statistics import median, quantiles

# The line then covers 3 periods of the workload's slowest cycle, the archive's snapshots.
ROUNDS_MIN = 36
# The rise must exceed this multiple of the interquartile range of the samples' distances from the line.
SCATTER_FACTOR = 2
# A line through the last third of the run must have this share of the first line's slope.
CONTINUED_SHARE = 1 / 3


class Trend(Enum):
    STEADY = "steady"
    BELOW_LIMIT = "below its limit"
    GROWS = "GROWS"


@dataclass(frozen=True)
class Fit:
    trend: Trend
    # The line's value in the last round, and its rise per round.
    last: float
    slope: float
    # The smallest slope that this series could have revealed.
    resolution: float


def judge(samples: Sequence[float], rise_min: float, limit: float | None = None) -> Fit:
    """Ignores a total rise of up to `rise_min`, and any rise of a series that never exceeds its documented `limit`."""
    if len(samples) < ROUNDS_MIN:
        raise ValueError(f"a verdict needs {ROUNDS_MIN} rounds, not {len(samples)}")
    aged = samples[len(samples) // 3 :]
    slope = slope_of(aged)
    low, first, high = quantiles([sample - slope * i for i, sample in enumerate(aged)])
    resolution = max(rise_min, SCATTER_FACTOR * (high - low)) / len(aged)
    continues = slope_of(aged[len(aged) // 2 :]) >= CONTINUED_SHARE * slope
    if slope <= resolution or not continues:
        trend = Trend.STEADY
    elif limit is not None and max(samples) <= limit:
        trend = Trend.BELOW_LIMIT
    else:
        trend = Trend.GROWS
    return Fit(trend, first + slope * (len(aged) - 1), slope, resolution)


def judge_cpu_time(samples: Sequence[float], rise_min: float) -> Fit:
    """Like `judge`, but also fails if the minimum of each third of the run exceeds the one before by `rise_min`.

    A step may repeat its work for many rounds in a row, which hides a rise from the line but not from the minimum.
    """
    fit = judge(samples, rise_min)
    third = len(samples) // 3
    first, middle, last = min(samples[:third]), min(samples[third:-third]), min(samples[-third:])
    resolution = min(fit.resolution, rise_min / third)
    if min(middle - first, last - middle) <= rise_min:
        return replace(fit, resolution=resolution)
    slope = (last - middle) / third
    return Fit(Trend.GROWS, last + slope * (third - 1), slope, resolution)


def slope_of(samples: Sequence[float]) -> float:
    """Returns the Theil-Sen estimate, which outliers do not move."""
    return median((b - a) / (j - i) for (i, a), (j, b) in combinations(enumerate(samples), 2))
