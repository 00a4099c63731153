"""The table and the plot of `make bench NAME=latency`: p99 latency against offered load."""

import html
import math
import statistics
from typing import Any

from drawing import BOTTOM, COLORS, HEIGHT, LEFT, RIGHT, TOP, WIDTH
from report import WATCH_LAG_LIMIT_US

# The load generator's result at each rate, by system.
Curves = dict[str, list[dict[str, Any]]]


def medians(rounds: list[list[dict[str, Any]]]) -> list[dict[str, Any]]:
    """Returns the medians at each rate that all rounds reached. One overloaded or lagging round marks the rate as overloaded."""
    keys = ("ops_per_second", "p50_us", "p99_us", "server_cpu_cores", "client_cpu_cores")
    curve = []
    for steps in zip(*rounds, strict=False):
        lag_us = max(step.get("watch_lag_max_us", math.inf) for step in steps)
        curve.append({
            **{key: statistics.median(step[key] for step in steps) for key in keys},
            "offered_per_second": steps[0]["offered_per_second"],
            "watch_lag_max_us": lag_us,
            "overloaded": lag_us >= WATCH_LAG_LIMIT_US or any(step["overloaded"] for step in steps),
        })
    return curve


def markdown(curves: Curves) -> str:
    """Returns a table with one line per system and rate."""
    text = ["| system | offered, op/s | achieved, op/s | p50, ms | p99, ms | maximum watch lag, ms | server CPU, cores | client CPU, cores |",
            "|---|---|---|---|---|---|---|---|"]
    for name, steps in curves.items():
        for step in steps:
            note = " (overloaded)" if step["overloaded"] else ""
            text.append(f"| {name} | {step['offered_per_second']:,} | {step['ops_per_second']:,.0f}{note} | "
                        f"{step['p50_us'] / 1000:,.1f} | {step['p99_us'] / 1000:,.1f} | {step['watch_lag_max_us'] / 1000:,.0f} | "
                        f"{step['server_cpu_cores']:.2f} | {step['client_cpu_cores']:.2f} |")
    return "\n".join(text)


def svg(curves: Curves) -> str:
    """Returns the plot. The latency axis is logarithmic and starts at 1 ms."""
    all_steps = [step for steps in curves.values() for step in steps]
    rates: list[int] = sorted({step["offered_per_second"] for step in all_steps})
    decades = math.ceil(math.log10(max([10, *(step["p99_us"] / 1000 for step in all_steps)])))

    def x(rate: int) -> int:
        return round(LEFT + rate / rates[-1] * (RIGHT - LEFT))

    def y(latency_ms: float) -> int:
        return round(BOTTOM - math.log10(max(1, latency_ms)) / decades * (BOTTOM - TOP))

    parts = ['<text x="10" y="20" font-size="14">p99 latency of lease renewals, with clientv3</text>',
             f'<text x="{(LEFT + RIGHT) / 2}" y="{HEIGHT - 10}" text-anchor="middle">Offered load, 1,000 renewals/s</text>',
             f'<text x="{RIGHT + 20}" y="{BOTTOM}">Hollow point: overloaded</text>']
    for latency_ms in (10 ** power for power in range(decades + 1)):
        parts.append(f'<path d="M{LEFT} {y(latency_ms)}H{RIGHT}" stroke="#ddd"/>'
                     f'<text x="{LEFT - 6}" y="{y(latency_ms) + 4}" text-anchor="end">{latency_ms:,} ms</text>')
    parts += [f'<text x="{x(rate)}" y="{BOTTOM + 18}" text-anchor="middle">{rate / 1000:g}</text>' for rate in rates]
    parts.append(f'<path d="M{LEFT} {TOP}V{BOTTOM}H{RIGHT}" fill="none" stroke="#444"/>')
    for number, (name, steps) in enumerate(curves.items()):
        color = COLORS[number]
        points = [(x(step["offered_per_second"]), y(step["p99_us"] / 1000), step["overloaded"]) for step in steps]
        line = " ".join(f"{left},{top}" for left, top, _ in points)
        parts.append(f'<polyline points="{line}" fill="none" stroke="{color}" stroke-width="2"/>'
                     f'<text x="{RIGHT + 20}" y="{TOP + 18 * number}" fill="{color}">{html.escape(name)}</text>')
        parts += [f'<circle cx="{left}" cy="{top}" r="4" stroke="{color}" fill="{"white" if overloaded else color}"/>'
                  for left, top, overloaded in points]
    return (f'<svg xmlns="http://www.w3.org/2000/svg" width="{WIDTH}" height="{HEIGHT}" font-family="sans-serif" '
            f'font-size="12"><rect width="100%" height="100%" fill="white"/>{"".join(parts)}</svg>')
