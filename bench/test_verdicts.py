"""Tests the soak test's verdict and the rule on watch lag, with synthetic results."""

import contextlib
import io
import json
import tempfile
import unittest
from pathlib import Path

import latency
import report
import soak_verdict
from rows import ROWS

SECONDS, RATE = 40, 10


def logs(stalls=(), probe=(), last_quarter=None, **summaries):
    """Returns the files of a run by name. The stalls affect `txn`, and a member logs each as a slow request."""
    samples = [{"memory_mb": [100] * 3, "disk_mb": [100] * 3, "probe": [], "errors": []} for _ in range(SECONDS + 1)]
    samples[-1]["probe"] = [("disk", *wait) for wait in probe]
    for sample in samples[-SECONDS // 4:]:
        sample.update(last_quarter or {})
    slow = [{"ts": f"1970-01-01T00:00:{end / 1000:06.3f}Z", "msg": "request took long", "took_ms": end - begin, "apply_ms": end - begin}
            for begin, end in stalls]
    files = {
        "run.json": json.dumps({"seconds": SECONDS, "rates": dict.fromkeys(soak_verdict.LOADS, RATE)}),
        "samples.jsonl": "\n".join(map(json.dumps, samples)),
        "m0.log": "\n".join(map(json.dumps, slow)),
    }
    summary = {"operations": SECONDS * RATE, "ops_per_second": RATE, "errors": {}, "p99_us": 2000, "max_us": 2000}
    for name in soak_verdict.LOADS:
        files[f"{name}.json"] = json.dumps(summary | summaries.get(name, {}))
    for name in ("mix", "put", "txn"):
        files[f"{name}.log"] = ""
        for due in range(0, 1000 * SECONDS, 1000 // RATE):
            answered = next((end for begin, end in stalls if name == "txn" and begin <= due < end), due + 2)
            files[f"{name}.log"] += f"slow: due {due} sent {due} answered {answered}\n"
    return files


class Soak(unittest.TestCase):
    def expect(self, files, failure=None):
        with tempfile.TemporaryDirectory() as directory, contextlib.redirect_stdout(io.StringIO()) as output:
            for name, text in files.items():
                if text is not None:
                    Path(directory, name).write_text(text)
            status = soak_verdict.report(Path(directory))
        self.assertEqual(status, int(failure is not None), output.getvalue())
        self.assertRegex(output.getvalue(), f"FAILED .*({failure})" if failure else "PASSED")

    def test_slow_request_lines_excuse_nothing(self):
        stalls = [(begin, begin + 4000) for begin in range(0, 1000 * SECONDS, 10_000)]
        self.expect(logs(stalls), "4 not excused")
        self.expect(logs(stalls, probe=stalls[1:]), "1 not excused")
        self.expect(logs(stalls, probe=stalls))

    def test_stall_of_1_s_fails(self):
        self.expect(logs([(5000, 5999)]))
        self.expect(logs([(5000, 6000)]), "1 not excused")

    def test_probe_excuses_only_the_time_that_it_waited(self):
        for probe in ([(5000, 8001)], [(0, 20_000)], [(4000, 6500), (7000, 9500)]):
            self.expect(logs([(5000, 9000)], probe))
        for probe in ([(5000, 8000)], [(0, 5500), (8500, 20_000)], [(5000, 7000)] * 3, [(10_000, 20_000)]):
            self.expect(logs([(5000, 9000)], probe), "1 not excused")

    def test_watch_delay_of_1_s_fails(self):
        self.expect(logs(watch={"max_us": 999_999}))
        self.expect(logs(watch={"max_us": 1_000_000}), "watch: longest")
        self.expect(logs(probe=[(0, 2001)], watch={"max_us": 3_000_000}))
        self.expect(logs(probe=[(0, 2000), (9000, 11_000)], watch={"max_us": 3_000_000}), "watch: longest")

    def test_growth_of_one_member_fails(self):
        for key, limit in (("memory_mb", 105), ("disk_mb", 110)):
            self.expect(logs(last_quarter={key: [100, 100, limit]}))
            self.expect(logs(last_quarter={key: [100, 100, limit + 0.1]}), f"m2 {key}")

    def test_errors_and_missed_rates_fail(self):
        self.expect(logs(last_quarter={"errors": ["no leader"]}), "no leader")
        for name in soak_verdict.LOADS:
            self.expect(logs(**{name: {"errors": {"timed out": 1}}}), "timed out")
            self.expect(logs(**{name: {"operations": 399}}), "399 of 400")
            self.expect(logs(**{name: {"ops_per_second": 9.89}}), "9.89 of 10/s")
            self.expect(logs(**{name: {"ops_per_second": 9.9}}))

    def test_missing_or_damaged_input_fails(self):
        files = logs()
        del files["m0.log"]
        self.expect(files)
        for name, text in files.items():
            without_last_line = "".join(text.splitlines(keepends=True)[:-1])
            for number, damaged in enumerate((None, "", "garbage\n", "{}", "null", text + "garbage\n", text[:-2], without_last_line)):
                with self.subTest(name, case=number):
                    self.expect(files | {name: damaged}, "cannot read|40 of 41 samples|399 of 400 requests")


class WatchLag(unittest.TestCase):
    def test_lagging_round_has_no_throughput(self):
        def result(rate, lag_us, events):
            return report.with_lag_verdict({"ops_per_second": rate, "watch_lag_max_us": lag_us, "events_per_second": events})

        results = {
            ("pod-max", "dipper"): [result(900, 1_000_000, 200), result(500, 999_999, 490), result(600, 0, 600)],
            ("pod-max", "etcd"): [result(100, 0, 100)] * 3,
        }
        lines = {line.measure: (line.ours, line.holds) for line in report.lines(results, ROWS)}
        measures = report.named("ops_per_second", "lagged", "events_per_second", "watch_lag_max_us")
        self.assertEqual([lines[measure] for measure in measures], [(500, True), (1, False), (200, False), (1000, None)])

    def test_lagging_round_marks_a_rate_as_overloaded(self):
        step = dict.fromkeys(("offered_per_second", "ops_per_second", "p50_us", "server_cpu_cores", "client_cpu_cores", "overloaded"), 0)
        for lag_us, overloaded in ((999_999, False), (1_000_000, True)):
            (point,) = latency.medians([[step | {"p99_us": p99, "watch_lag_max_us": lag}] for p99, lag in ((9, 0), (1, lag_us), (2, 0))])
            self.assertEqual((point["p99_us"], point["overloaded"]), (2, overloaded))
