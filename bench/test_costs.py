"""Tests the cost table's summary, and the combination of saved runs."""

import tempfile
import unittest
from pathlib import Path

from costs import report
from costs.results import DIPPER, ETCD, Cell, Line, Results


def line(dipper, etcd=None, name="scene.row", **fields):
    """Returns a line with each store's figures at N and 10 N."""
    stores = {DIPPER: dipper, ETCD: etcd}
    cells = {store: [Cell(ms) for ms in figures] for store, figures in stores.items() if figures}
    return Line(name, "heading", cells=cells, **fields)


def results(*lines, seed=1):
    return Results(seed, 1.0, {each.name: each for each in lines})


class Summary(unittest.TestCase):
    def test_mean_covers_small_figures_at_10_n_and_no_row_that_etcd_lacks(self):
        lines = [line((9, 20), (1, 10)), line((1, 0.1), (1, 0.8)), line((5, 500))]
        self.assertAlmostEqual(report.mean_ratio(lines), 0.5)

    def test_count_needs_5_ms_and_the_ratio_at_the_same_size(self):
        cases = [
            ((1, 5), (1, 4), 1, 0),
            ((1, 6), (1, 5), 0, 0),
            ((1, 4.9), (0.1, 0.1), 0, 0),
            ((4, 40), (1, 40), 0, 0),
            ((8, 40), (2, 40), 1, 1),
            ((8, 80), (2, 20), 1, 1),
            ((8, 80), None, 0, 0),
        ]
        for dipper, etcd, *expected in cases:
            with self.subTest(dipper=dipper, etcd=etcd):
                counts = [report.count_above([line(dipper, etcd)], limit) for limit in report.RATIO_LIMITS]
                self.assertEqual(counts, expected)

    def test_worst_rows_are_the_10_highest_significant_ratios(self):
        lines = [line((1, 10 * ratio), (1, 10), str(ratio)) for ratio in range(1, 13)]
        lines.append(line((1, 1), (0.01, 0.01), "noise"))
        self.assertEqual([each.name for each in report.worst(lines)], [str(ratio) for ratio in range(12, 2, -1)])

    def test_growth_limit_depends_on_the_input(self):
        cases = [
            ((10, 200), False, False),
            ((10, 210), False, True),
            ((0.1, 4), False, False),
            ((10, 30), True, False),
            ((10, 31), True, True),
        ]
        for dipper, is_constant, expected in cases:
            with self.subTest(dipper=dipper, is_constant=is_constant):
                self.assertEqual(report.grows_too_fast(line(dipper, is_constant=is_constant)), expected)

    def test_failed_row_is_a_fault_and_stays_out_of_the_mean(self):
        run = results(line((1, None), (1, 1), "broken"), line((1, 2), (1, 8), "fine"))
        self.assertEqual(report.faults(run), ["broken could not run"])
        self.assertIn("over 1 rows: 0.250", report.summary(run))

    def test_different_results_are_a_fault_only_after_the_same_rows(self):
        compared = line((1, 1), (1, 1))
        self.assertEqual(report.faults(results(compared)), [])
        compared.cells[ETCD][1] = Cell(1, checksum=7)
        self.assertEqual(report.faults(results(compared)), ["scene.row has different results on the two stores"])
        compared.cells[ETCD][1] = Cell(1, checksum=7, context=1)
        self.assertEqual(report.faults(results(compared)), [])
        self.assertIn("1 rows were not compared", report.summary(results(compared)))


class SavedRuns(unittest.TestCase):
    def combine(self, *runs):
        with tempfile.TemporaryDirectory() as directory:
            paths = [Path(directory, f"{number}.json") for number in range(len(runs))]
            for run, path in zip(runs, paths, strict=True):
                run.save(path)
            return Results.load(paths)

    def test_repeated_row_gets_the_median_of_each_store_and_size(self):
        combined = self.combine(results(line((1, 20), (3, 4))), results(line((5, 90))), results(line((9, 10))))
        self.assertEqual(combined, results(line((5, 20), (3, 4))))

    def test_failure_in_one_run_is_not_hidden_by_the_others(self):
        combined = self.combine(results(line((1, None))), results(line((1, 2))), results(line((1, 2))))
        self.assertEqual(report.faults(combined), ["scene.row could not run"])

    def test_run_with_other_earlier_rows_replaces_the_figures(self):
        alone = Line("scene.row", "heading", cells={DIPPER: [Cell(5, context=1), Cell(6, context=1)]})
        self.assertEqual(self.combine(results(line((1, 2))), results(alone)), results(alone))

    def test_runs_of_different_seeds_are_refused(self):
        with self.assertRaisesRegex(ValueError, "--seed 1"):
            self.combine(results(seed=1), results(seed=2))
