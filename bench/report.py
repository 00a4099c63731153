"""The result: a Markdown table, and the ratios as a picture."""

import collections, html, itertools, math, statistics

# key: how it is named, whether more is better, divisor
MEASURES = {
    "ops_per_second": ("op/s", True, 1),
    "p50_us": ("p50, ms", False, 1000),
    "p99_us": ("p99, ms", False, 1000),
    "p999_us": ("p99.9, ms", False, 1000),
    "server_cpu_us_per_op": ("server CPU, us/op", False, 1),
    "client_cpu_us_per_op": ("client CPU, us/op", None, 1),
    "disk_bytes_per_op": ("written to the disk, bytes/op", False, 1),
    "syncs_per_op": ("syncs/op", False, 1),
    "rss_mb": ("peak RSS of all, MB", False, 1),
    "server_cpu_cores": ("CPU of all members, cores", False, 1),
    "member_rss_mb": ("peak RSS of the largest member, MB", False, 1),
    "rss_now_mb": ("RSS of a member, MB", False, 1),
    "rss_extra_mb": ("RSS more at the peak, MB", False, 1),
    "cpu_percent": ("CPU of all, % of a core", False, 1),
    "progress_cpu_percent": ("added CPU of all members, % of a core", False, 1),
    "progress_client_cpu_percent": ("added CPU of the client, % of a core", None, 1),
    "progress_per_second": ("progress reports/s", None, 1),
    "syncs_per_minute": ("syncs a minute, all", False, 1),
    "late_s": ("s", False, 1),
    "serving_s": ("restart, s", False, 1),
    "deleted_s": ("deletion, s", False, 1),
    "first_ms": ("the first, ms", False, 1),
    "max_ms": ("maximum latency, ms", False, 1),
    "lagged": ("rounds with a watch lag of 1 s or more", None, 1),
    "watch_lag_max_us": ("maximum watch lag in any round, ms", False, 1000),
    "watch_lag_p99_us": ("watch lag p99, ms", False, 1000),
    "events_per_second": ("events/s per watch in the worst round", True, 1),
    "acknowledged_per_second": ("op/s regardless of watch lag", None, 1),
}
WATCH = ("lagged", "watch_lag_max_us", "watch_lag_p99_us", "events_per_second", "acknowledged_per_second")
WATCH_LAG_LIMIT_US = 1_000_000
# Measures for which the median would hide a bad round.
SUMMARIES = {"lagged": sum, "watch_lag_max_us": max, "events_per_second": min}
# What every row has that loads the members, beside its own measures.
COSTS = ("client_cpu_us_per_op", "disk_bytes_per_op", "syncs_per_op", "rss_mb")
# No write takes less of the apply thread.
WRITE_APPLY_US_MIN = 1

# Minimum number of samples for a percentile, so that at least 10 of them are slower.
SAMPLES_MIN = {"p99_us": 1_000, "watch_lag_p99_us": 1_000, "p999_us": 10_000}

Line = collections.namedtuple("Line", "row measure limit ours low high theirs ratio target holds")


def without_undersampled(result: dict) -> dict:
    """Returns a round's result without the percentiles for which it has too few samples."""
    return {key: value for key, value in result.items() if result.get("operations", 0) >= SAMPLES_MIN.get(key, 0)}


def with_lag_verdict(result: dict) -> dict:
    """Returns a round's result, with a throughput of 0 if a watch did not keep up."""
    if "watch_lag_max_us" not in result:
        return result
    lagged, rate = result["watch_lag_max_us"] >= WATCH_LAG_LIMIT_US, result["ops_per_second"]
    return {**result, "lagged": lagged, "acknowledged_per_second": rate, "ops_per_second": 0 if lagged else rate}


def p99_ms(result: dict) -> str:
    """Formats the p99 of a result, or says why it is withheld."""
    if result["operations"] < SAMPLES_MIN["p99_us"]:
        return f"withheld ({result['operations']} samples)"
    return f"{result['p99_us'] / 1000:,.0f}"


def median(results, key, divisor):
    values = [result[key] / divisor for result in results or () if key in result]
    return (SUMMARIES.get(key, statistics.median)(values), min(values), max(values)) if values else (None, None, None)


def overload_note(results: dict, row_name: str, system: str) -> str:
    """Returns the suffix for the figures of a system that did not keep up with a fixed rate, or an empty string."""
    rounds = results.get((row_name, system), ())
    count = sum(result.get("overloaded", False) for result in rounds)
    return f" (overloaded in {count} of {len(rounds)})" if count else ""


def with_clients(results: dict, rows: list) -> list:
    """Returns the rows with the name of the client that drove each one appended to its description."""
    clients = {name: rounds[0].get("client", "dipperctl") for (name, _), rounds in results.items()}
    return [row._replace(what=f"{row.what} ({clients[row.name]})") if row.name in clients else row for row in rows]


def lines(results, rows):
    """One for each row and measure: medians, and the spread of ours."""
    for row in rows:
        for key in dict.fromkeys([*row.targets, *WATCH, *(key for key in COSTS if "ops_per_second" in row.targets)]):
            title, more_is_better, divisor = MEASURES[key]
            ours, low, high = median(results.get((row.name, "dipper")), key, divisor)
            theirs, _, _ = median(results.get((row.name, "etcd")), key, divisor)
            limit, _, _ = median(results.get((row.name, "limit")), key, divisor)
            if ours is None or theirs is None:
                continue
            # What is below a figure's resolution has no ratio, nor has what is neither good nor bad.
            has_ratio = ours and theirs and more_is_better is not None
            ratio = (ours / theirs if more_is_better else theirs / ours) if has_ratio else None
            target, holds = ("at most", 0, 0) if key == "lagged" else row.targets.get(key), None
            if target and target[0] == "at most":
                holds = ours <= target[1]
                target = f"at most {target[1]} ({target[2]})"
            elif target:
                # None of it at all beats any factor.
                holds = ratio >= target[0] if ratio else (ours == 0 if not more_is_better else ours > theirs)
                target = f"{target[0]}x ({target[1]}x)"
            # An overloaded system did less work than the other, so no ratio is meaningful.
            if overload_note(results, row.name, "dipper"):
                ratio, holds = None, False
            elif overload_note(results, row.name, "etcd"):
                ratio, holds = None, holds or not (target or "").startswith("at most")
            yield Line(row, title, limit, ours, low, high, theirs, ratio, target, holds)


def written(ratio):
    # Beyond that a figure says more about its own resolution than about the systems.
    return f"{ratio:.2f}x" if ratio < 1000 else "over 1000x"


def named(*keys):
    return [MEASURES[key][0] for key in keys]


SPEED = named("ops_per_second", "p50_us", "p99_us", "p999_us")
COST = named("server_cpu_us_per_op", "client_cpu_us_per_op", "disk_bytes_per_op", "syncs_per_op", "rss_mb")


def number(value):
    """Three digits that count, or all of a large one."""
    return f"{value:,.{0 if value >= 100 or value == int(value) else 1 if value >= 10 else 2}f}"


def tell(what, result):
    """A line of a table, as soon as it is measured."""
    print(f"| {what} | {result} |", flush=True)


def table(lines, titles, cell):
    """A row for each load that has one of the measures."""
    text = [f"| load | {' | '.join(titles)} |", f"|---|{'---|' * len(titles)}"]
    for _, found in itertools.groupby(lines, lambda line: line.row.name):
        cells = {line.measure: line for line in found if line.measure in titles and cell(line)}
        if cells:
            what = next(iter(cells.values())).row.what
            text.append(f"| {what} | {' | '.join(cell(cells[title]) if title in cells else '' for title in titles)} |")
    return text


def threads(results, rows):
    """What an operation takes of each thread, and how many the busiest could do alone on a core. More cores help only those
    that serve clients, read or compact."""
    text = ["| load | threads of the member where each has most to do, us/op | op/s at most, calculated |", "|---|---|---|"]
    for row in rows:
        rounds = [result["threads"] for result in results.get((row.name, "dipper"), ()) if "threads" in result]
        names = {name for spent in rounds for name in spent}
        spent = {name: statistics.median(one.get(name, 0) for one in rounds) for name in names}
        single = max((us for name, us in spent.items() if not name.startswith(("grpc", "background", "rocksdb:low"))), default=0)
        # Reads and events hardly pass these threads: a limit calculated from them would mean nothing.
        if spent.get("apply", 0) >= WRITE_APPLY_US_MIN:
            busy = sorted((name for name in spent if spent[name] >= single / 10), key=lambda name: -spent[name])
            told = ", ".join(f"{name} {number(spent[name])}" for name in busy)
            text.append(f"| {row.what} | {told} | {number(1e6 / single)} |")
    return text


def memory(results, rows):
    """Of rows that look at it each second: some moments, and at how many ours is not the smaller."""
    text = []
    for row in rows:
        ours, theirs = (results.get((row.name, name), [{}])[0].get("rss_by_second_mb") for name in ("dipper", "etcd"))
        if ours and theirs:
            told = ", ".join(f"{ours[at - 1]:.0f} / {theirs[at - 1]:.0f} after {at} s" for at in (1, 5, 15, 30, 60))
            above = sum(one >= other for one, other in zip(ours, theirs))
            text += [f"RSS of a member in {row.what}, MB: {told}. Seconds not below etcd: {above}.", ""]
    return text


def behind(lines):
    """Where even our best round is worse than etcd's median: in the first measure of a row, or in the time of a first list."""
    for _, found in itertools.groupby(lines, lambda line: line.row.name):
        first, *others = found
        for line in (first, *(line for line in others if line.measure in named("first_ms"))):
            if line.ratio and line.ratio < 1 and not line.low <= line.theirs <= line.high:
                yield f"{line.row.name} ({line.measure}: {written(line.ratio)})"
            elif line.measure in named("ops_per_second") and line.high == 0 < line.theirs:
                yield f"{line.row.name} (no throughput)"


def markdown(results, rows, version, unsound):
    """The tables of results. `unsound` names the rows whose figures are not to be compared."""
    all_lines = list(lines(results, rows))
    both = lambda line: (f"{number(line.ours)}{overload_note(results, line.row.name, 'dipper')} / "
                         f"{number(line.theirs)}{overload_note(results, line.row.name, 'etcd')}")
    text = [f"Dipper / {version}:", "", *table(all_lines, SPEED, both), "", *table(all_lines, COST, both), ""]
    text += [*threads(results, rows), "", *memory(results, rows)]
    text += [f"Behind etcd by more than the spread of the rounds: {', '.join(behind(all_lines)) or 'no row'}.", ""]
    if lacking := [row.name for row in rows if not all((row.name, name) in results for name in ("dipper", "etcd"))]:
        text += [f"NOT COMPARED, because every round of one system failed: {', '.join(lacking)}.", ""]
    text += ["| load | measure | Dipper / etcd |", "|---|---|---|"]
    text += [f"| {line.row.what} | {line.measure} | {both(line)} |" for line in all_lines
             if line.measure not in SPEED + COST]
    text += ["", "| load | measure | times better | rounds of Dipper | floor (aim) |", "|---|---|---|---|---|"]
    for line in all_lines:
        if line.target:
            is_sound = line.row.name not in unsound
            ratio = written(line.ratio) if line.ratio and is_sound else ""
            verdict = " MISSED" if is_sound and not line.holds else ""
            text.append(f"| {line.row.what} | {line.measure} | {ratio} | {number(line.low)} to {number(line.high)} | "
                        f"{line.target}{verdict} |")
    limit = lambda line: "" if line.limit is None else number(line.limit)
    return "\n".join([*text, "", "A service that does nothing:", "", *table(all_lines, SPEED + COST[:1], limit)])


def side_by_side(results: dict, rows: list, titles: dict[str, str], unsound: set[str]) -> str:
    """Returns a table with the median and range of each system in `titles`, and Dipper's change from the baseline."""
    columns = ["load", "measure", *titles.values(), *(["change from baseline"] if "baseline" in titles else [])]
    text = [f"| {' | '.join(columns)} |", "|" + "---|" * len(columns)]
    for row in rows:
        notes = {name: overload_note(results, row.name, name) for name in titles}
        for key in dict.fromkeys([*row.targets, *WATCH, *COSTS]):
            measure, _, divisor = MEASURES[key]
            medians, cells = {}, []
            for name in titles:
                medians[name], low, high = median(results.get((row.name, name)), key, divisor)
                spread = f" ({number(low)} to {number(high)})" if low != high else ""
                cells.append("" if low is None else number(medians[name]) + spread + notes[name])
                if key == "lagged" and low is not None:
                    cells[-1] = f"{medians[name]:.0f} of {len(results[row.name, name])}"
            if "baseline" in titles:
                before, after = medians["baseline"], medians["dipper"]
                is_comparable = row.name not in unsound and not notes["baseline"] and not notes["dipper"]
                cells.append(f"{after / before - 1:+.0%}" if is_comparable and before and after is not None else "")
            if any(cells):
                text.append(f"| {row.what} | {measure} | {' | '.join(cells)} |")
    return "\n".join(text)


def svg(results, rows, version, unsound):
    """How many times better, on a logarithmic scale; the line is equality."""
    bars = [(f"{line.row.name}: {line.measure}", line.ratio) for line in lines(results, rows)
            if line.ratio and line.row.name not in unsound]
    height, left, unit = 20, 300, 110
    parts = []
    for at, (label, ratio) in enumerate(bars):
        y, length = 30 + at * height, math.log10(ratio) * unit
        x, color = (left + 60, "#2a7") if length >= 0 else (left + 60 + length, "#c43")
        parts.append(f'<text x="{left}" y="{y + 12}" text-anchor="end">{html.escape(label)}</text>'
                     f'<rect x="{x:.1f}" y="{y + 2}" width="{max(1, abs(length)):.1f}" height="13" fill="{color}"/>'
                     f'<text x="{max(x + abs(length), left + 60) + 5:.1f}" y="{y + 12}">{ratio:.1f}x</text>')
    total = 40 + len(bars) * height
    return (f'<svg xmlns="http://www.w3.org/2000/svg" width="820" height="{total}" font-family="sans-serif" '
            f'font-size="12"><rect width="100%" height="100%" fill="white"/>'
            f'<text x="10" y="18">Dipper against {html.escape(version)}: times better (logarithmic)</text>'
            f'<line x1="{left + 60}" y1="26" x2="{left + 60}" y2="{total - 8}" stroke="#888"/>{"".join(parts)}</svg>')
