"""Checks the verdict on synthetic series, for the shortest run and for a typical one."""

import math
import random
import unittest

from .verdict import ROUNDS_MIN, Trend, judge, judge_cpu_time

LENGTHS = [ROUNDS_MIN, 200]
RISE_MIN = 2
SEEDS = 20

# Each shape is a function of the round, the run's progress from 0 to 1, and a random source.
BOUNDED = {
    "constant": lambda i, t, r: 100,
    "noise": lambda i, t, r: r.gauss(100, 10),
    "spikes": lambda i, t, r: 100 + 1000 * (r.random() < 0.15),
    "falling": lambda i, t, r: 100 - 50 * t,
    "cache that fills": lambda i, t, r: 100 * min(1, t / 0.3),
    "cache that fills late": lambda i, t, r: 100 * min(1, t / 0.55),
    "curve that levels off": lambda i, t, r: 100 * (1 - math.exp(-10 * t)),
    **{f"step at {at}%": lambda i, t, r, at=at: 100 + 50 * (100 * t > at) for at in range(30, 100, 3)},
    "sawtooth": lambda i, t, r: 100 * (i % 8),
    "slow sawtooth": lambda i, t, r: 100 * (t * 4.3 % 1),
    "rise below the minimum": lambda i, t, r: 100 + RISE_MIN * t,
}
GROWING = {
    "line": lambda i, t, r: 100 + 10 * t,
    "small leak in a large heap": lambda i, t, r: 1e6 + 10 * t,
    "leak in noise": lambda i, t, r: r.gauss(100, 3) + 100 * t,
    "leak under spikes": lambda i, t, r: 100 * t + 1000 * (i % 7 == 0),
    "leak under a sawtooth": lambda i, t, r: 5 * (i % 8) + 150 * t,
    "stairs": lambda i, t, r: int(10 * t),
    "leak in every other round": lambda i, t, r: i // 2,
    "leak that starts halfway": lambda i, t, r: 100 * max(0, t - 0.53),
    "square": lambda i, t, r: 100 * t * t,
    "square root": lambda i, t, r: 100 * math.sqrt(t),
    "leak after a cache has filled": lambda i, t, r: 1000 * min(1, t / 0.3) + 10 * t,
}
# A step's CPU time has no caches that fill, and load changes it only a little.
BOUNDED_CPU_TIME = {
    "noise": lambda i, t, r: 10 + r.expovariate(0.5),
    "slow first rounds": lambda i, t, r: 10 + 100 * (t < 0.2),
    "repeated work": lambda i, t, r: 100 * (1 + (i // 8 % 2)),
    **{name: shape for name, shape in BOUNDED.items() if name.startswith(("step", "spikes", "rise"))},
}
GROWING_CPU_TIME = {
    **GROWING,
    **{
        f"line with repeated work from {at}%": lambda i, t, r, at=at: 100 * t * (1 + (at <= 100 * t < at + 22))
        for at in range(0, 100, 3)
    },
}


def series(shape, length, seed=0):
    source = random.Random(seed)
    return [shape(i, i / length, source) for i in range(length)]


class VerdictTest(unittest.TestCase):
    def check(self, shapes, expected, rule=judge):
        for name, shape in shapes.items():
            for length in LENGTHS:
                with self.subTest(name, length=length):
                    trends = {rule(series(shape, length, seed), RISE_MIN).trend for seed in range(SEEDS)}
                    self.assertEqual(trends, {expected})

    def test_bounded_series_pass(self):
        self.check(BOUNDED, Trend.STEADY)

    def test_growing_series_fail(self):
        self.check(GROWING, Trend.GROWS)

    def test_bounded_cpu_time_passes(self):
        self.check(BOUNDED_CPU_TIME, Trend.STEADY, judge_cpu_time)

    def test_repeated_work_does_not_hide_growing_cpu_time(self):
        self.check(GROWING_CPU_TIME, Trend.GROWS, judge_cpu_time)

    def test_limit_excuses_growth_only_until_it_is_exceeded(self):
        self.assertEqual(judge(range(100), RISE_MIN, limit=99).trend, Trend.BELOW_LIMIT)
        self.assertEqual(judge(range(100), RISE_MIN, limit=98).trend, Trend.GROWS)

    def test_line_ignores_outliers(self):
        fit = judge([5 + 3 * i + 1000 * (i % 10 == 0) for i in range(100)], RISE_MIN)
        self.assertEqual((fit.slope, fit.last), (3, 302))

    def test_short_run_has_no_verdict(self):
        with self.assertRaises(ValueError):
            judge([0] * (ROUNDS_MIN - 1), RISE_MIN)
