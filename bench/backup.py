"""Puts at a steady rate, alone and while a snapshot of a large state is saved to the same disk; see `make bench NAME=backup`.

Dipper and etcd one after the other, each in alternating rounds, with the medians as a Markdown table.
"""

import argparse, statistics, subprocess, time

from cluster import Cluster
from load import Bench

VALUE = 1024
PUTS = ["put", "--clients", "100", "--conns", "10", "--val-size", "256"]


def measure(system, binary, options):
    """Rounds of (alone, during a snapshot), and what the snapshots took."""
    cluster = Cluster(binary, ["--quota-backend-bytes", str(64 << 30)])
    try:
        bench = Bench(options.load, system, cluster, options.seconds)
        keys = options.gigabytes * 10**9 // (VALUE + 100)
        # At full speed etcd falls behind its own log and refuses puts.
        bench.fill(keys, VALUE, *(["--rate", "5000"] if system == "etcd" else []))
        puts = [*PUTS, "--rate", str(options.rate), "--key-space-size", str(keys)]
        path, endpoint = cluster.directory / "backup.db", cluster.endpoints.split(",")[0]
        rounds = []
        for _ in range(options.rounds):
            time.sleep(10)
            alone = bench.load(*puts)
            before, began = cluster.reset_peak(), time.monotonic()
            save = subprocess.Popen([options.load, "--endpoints", endpoint, "snapshot", "save", path], stdout=subprocess.DEVNULL)
            during = bench.load(*puts)
            if save.wait():
                raise SystemExit(f"the snapshot of {system} failed")
            rounds.append({"alone": alone, "during": during, "seconds": time.monotonic() - began,
                           "extra_mb": cluster.rss_mb() - before, "bytes": path.stat().st_size})
        return rounds
    finally:
        cluster.stop()


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    for name in ("dipper", "load", "peer"):
        parser.add_argument(f"--{name}", required=True)
    parser.add_argument("--gigabytes", type=int, default=2)
    parser.add_argument("--rate", type=int, default=2000, help="puts a second")
    parser.add_argument("--seconds", type=int, default=10, help="of each measurement")
    parser.add_argument("--rounds", type=int, default=3)
    options = parser.parse_args()
    print("| | size, GB | took, s | p50 alone, during, ms | p99 alone, during, ms | memory of all members, MB more |")
    print("|---|---|---|---|---|---|", flush=True)
    for system, binary in (("dipper", options.dipper), ("etcd", options.peer)):
        rounds = measure(system, binary, options)
        median = lambda of: statistics.median(map(of, rounds))
        both = lambda name: ", ".join(f"{median(lambda one: one[when][name]) / 1000:.3g}" for when in ("alone", "during"))
        print(f"| {system} | {median(lambda one: one['bytes']) / 1e9:.1f} | {median(lambda one: one['seconds']):.0f} "
              f"| {both('p50_us')} | {both('p99_us')} | {median(lambda one: one['extra_mb']):.0f} |", flush=True)


if __name__ == "__main__":
    main()
