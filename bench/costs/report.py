"""Computes ratios and growth from the figures, and formats the table and its summary."""

from collections.abc import Iterable
from itertools import groupby
from statistics import geometric_mean

from .results import DIPPER, ETCD, Cell, Line, Results

SMALL = 0
LARGE = 1
# Smaller figures of Dipper are too noisy to be marked.
SIGNIFICANT_MS = 5
RATIO_LIMITS = (1.2, 3)
WORST_ROWS = 10
# Maximum growth from N to 10 N. The margins above 10 and 1 allow for sorting, CPU caches and noise.
LINEAR_GROWTH_MAX = 20
CONSTANT_GROWTH_MAX = 3
LAYOUT = "{:52}{:>8}{:>8}{:>7} |{:>8}{:>8}{:>7} |{:>7}{:>7}  {}"


def title(results: Results) -> str:
    return f"CPU time in ms, with --seed {results.seed} --scale {results.scale:g}"


def table(lines: Iterable[Line]) -> str:
    text = []
    for heading, group in groupby(lines, lambda line: line.heading):
        text += ["", heading, *column_names(), *map(format_line, group)]
    return "\n".join(text)


def summary(results: Results) -> str:
    lines = list(results.lines.values())
    text = ["", f"{title(results)}: {len(lines)} rows."]
    if compared := [line for line in lines if ratio(line, LARGE)]:
        text.append(f"Geometric mean of the ratio at 10 N, over {len(compared)} rows: {mean_ratio(compared):.3f}")
        for limit in RATIO_LIMITS:
            count = count_above(compared, limit)
            text.append(f"Rows of {SIGNIFICANT_MS} ms or more above {limit} times etcd's, at either size: {count}")
        text += section("Worst rows", worst(compared))
    if any(DIPPER in line.cells for line in lines):
        text += section("Rows that grow faster than their input", list(filter(grows_too_fast, lines)))
    if unchecked := sum(map(is_unchecked, lines)):
        text += ["", f"The results of {unchecked} rows were not compared, because the runs selected different rows."]
    return "\n".join(text)


def faults(results: Results) -> list[str]:
    lines = results.lines.values()
    failed = {line.row: "could not run" for line in lines if has_failed(line)}
    different = {line.row: "has different results on the two stores" for line in lines if differs(line)}
    return [f"{row} {fault}" for row, fault in (different | failed).items()]


def mean_ratio(lines: Iterable[Line]) -> float:
    return geometric_mean([value for line in lines if (value := ratio(line, LARGE))])


def count_above(lines: Iterable[Line], limit: float) -> int:
    return sum(worst_ratio(line) > limit for line in lines)


def worst(lines: Iterable[Line]) -> list[Line]:
    return sorted(filter(worst_ratio, lines), key=worst_ratio, reverse=True)[:WORST_ROWS]


def worst_ratio(line: Line) -> float:
    """Returns the highest ratio among the sizes at which Dipper's figure is significant, or 0."""
    return max((ratio(line, size) or 0 for size in (SMALL, LARGE) if is_significant(line, size)), default=0)


def grows_too_fast(line: Line) -> bool:
    limit = CONSTANT_GROWTH_MAX if line.is_constant else LINEAR_GROWTH_MAX
    return is_significant(line, LARGE) and (growth(line, DIPPER) or 0) > limit


def is_significant(line: Line, size: int) -> bool:
    return (line.cpu_ms(DIPPER, size) or 0) >= SIGNIFICANT_MS


def ratio(line: Line, size: int) -> float | None:
    return divide(line.cpu_ms(DIPPER, size), line.cpu_ms(ETCD, size))


def growth(line: Line, store: str) -> float | None:
    return divide(line.cpu_ms(store, LARGE), line.cpu_ms(store, SMALL))


def divide(dividend: float | None, divisor: float | None) -> float | None:
    return dividend / divisor if dividend and divisor else None


def has_failed(line: Line) -> bool:
    return any(cell.cpu_ms is None for cells in line.cells.values() for cell in cells)


def differs(line: Line) -> bool:
    return any(ours.context == theirs.context and ours.checksum != theirs.checksum for ours, theirs in pairs(line))


def is_unchecked(line: Line) -> bool:
    return any(ours.context != theirs.context for ours, theirs in pairs(line))


def pairs(line: Line) -> list[tuple[Cell, Cell]]:
    """Returns Dipper's and etcd's cell for each size at which both ran."""
    both = zip(line.cells.get(DIPPER, []), line.cells.get(ETCD, []), strict=False)
    return [(ours, theirs) for ours, theirs in both if None not in (ours.cpu_ms, theirs.cpu_ms)]


def section(heading: str, lines: list[Line]) -> list[str]:
    if not lines:
        return ["", f"{heading}: none"]
    return ["", f"{heading}:", *column_names(), *map(format_line, lines)]


def column_names() -> list[str]:
    groups = LAYOUT.format("", "At N", "", "", "At 10 N", "", "", "Growth", "", "")
    columns = LAYOUT.format("", "Dipper", "etcd", "Ratio", "Dipper", "etcd", "Ratio", "Dipper", "etcd", "")
    return [groups.rstrip(), columns.rstrip()]


def format_line(line: Line) -> str:
    figures = []
    for size in (SMALL, LARGE):
        figures += [line.cpu_ms(DIPPER, size), line.cpu_ms(ETCD, size), ratio(line, size)]
    figures += [growth(line, DIPPER), growth(line, ETCD)]
    marks = [f">{limit}" for limit in RATIO_LIMITS if worst_ratio(line) > limit][-1:]
    for mark, applies in (("GROWS", grows_too_fast), ("FAILED", has_failed), ("DIFFERS", differs)):
        if applies(line):
            marks.append(mark)
    return LAYOUT.format(line.name, *map(format_number, figures), " ".join(marks)).rstrip()


def format_number(value: float | None) -> str:
    if value is None:
        return ""
    if value >= 100:
        return f"{value:,.0f}"
    return f"{value:.1f}" if value >= 10 else f"{value:.2f}"
