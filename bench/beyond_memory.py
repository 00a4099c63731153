"""One member in 1 GiB of memory holds 8 GB of values of 1 KiB: whether everything still works, and how fast. See `make suite NAME=large`.

Loads, reads points, pages through a list, counts, reads at an old revision; kills the member, takes its files out of the page cache
and wants it serving within 5 s. Needs root, and three times the data in free disk.
"""

import argparse, base64, shutil, sys, tempfile, time

from cluster import Cluster
from load import Bench, sound
from report import tell

MEMORY_BYTES = 1 << 30
PAGES = 200
RESTART_SECONDS_MAX = 5


def load(bench, keys):
    sizes = ["--conns", "8", "--key-size", "32", "--val-size", "1024", "--key-space-size", str(keys)]
    speed = lambda done: f"{sound(done)['ops_per_second']:,.0f}/s, p99 {done['p99_us'] / 1000:.1f} ms"
    tell(f"load {keys:,} keys of 1 KiB", speed(bench.ctl("bench", "put", "--clients", "128", "--sequential-keys", "--total", str(keys), *sizes)))
    tell("random point reads", speed(bench.ctl("bench", "range", "--clients", "32", "--seconds", "20", *sizes)))


def page_and_count(bench, keys):
    key, left, began = "!", keys, time.monotonic()
    for _ in range(PAGES):
        page = bench.ctl("get", key, "~", "--limit", "500")
        assert page["count"] == left, (page["count"], left)
        key, left = base64.b64decode(page["kvs"][-1]["key"]).decode() + "0", left - len(page["kvs"])
    tell("list by pages of 500, exact count in each", f"{(time.monotonic() - began) / PAGES * 1000:.1f} ms a page, dipperctl included")
    counts = sound(bench.ctl("bench", "range", "--clients", "1", "--conns", "1", "--total", "200", "--count-only", "!", "~"))
    tell("count_only of everything", f"p50 {counts['p50_us'] / 1000:.2f} ms")


def read_the_past(bench):
    key = f"{7:032d}"
    before = bench.ctl("get", key)
    bench.ctl("put", key, "changed")
    began = time.monotonic()
    assert bench.ctl("get", key, "--rev", str(before["header"]["revision"]))["kvs"] == before["kvs"]
    tell("read at an old revision", f"{(time.monotonic() - began) * 1000:.1f} ms, dipperctl included")


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    for name in ("dipper", "load"):
        parser.add_argument(f"--{name}", required=True)
    parser.add_argument("--gigabytes", type=float, default=8)
    options = parser.parse_args()
    keys = int(options.gigabytes * 1e9 / 1100)
    if shutil.disk_usage(tempfile.gettempdir()).free < options.gigabytes * 3e9:
        sys.exit(f"{tempfile.gettempdir()} has less than {options.gigabytes * 3:.0f} GB free: name another place in TMPDIR")
    print("| what | result |\n|---|---|", flush=True)
    cluster = Cluster(options.dipper, ["--quota-backend-bytes", "-1"], 1, memory_bytes=MEMORY_BYTES)
    try:
        bench = Bench(options.load, "dipper", cluster, 0)
        load(bench, keys)
        page_and_count(bench, keys)
        read_the_past(bench)
        tell("peak RSS", f"{cluster.rss_mb():,} MB")
        took = cluster.restart_cold()
        tell("killed, cold: until it serves", f"{took:.2f} s")
        assert (found := bench.count()) == keys, f"{found} keys of {keys} are there"
        assert took <= RESTART_SECONDS_MAX, f"the restart took {took:.2f} s, {RESTART_SECONDS_MAX} s are the bound"
    finally:
        cluster.stop()


main()
