"""Side by side: see bench/compare. A row uses one load program (clientv3 or dipperctl bench) for all systems.

Every round starts from an empty directory. No ratio is printed at all unless both systems were seen to sync (at least
once per acknowledged put on a majority, one client), and what they had acknowledged was there after a kill -9 of all
members; none of a row that had an error, or a round that did not begin on an idle machine.
"""

import argparse, json, pathlib, shutil, signal, subprocess, sys, time

from cluster import Cluster, Null, disk_syncs_per_second, wait_idle
from report import markdown, side_by_side, svg, threads, with_clients, with_lag_verdict, without_undersampled
from load import PUT, Bench
from rows import ROWS, Row
import kubernetes, latency

BUSY_MAX = 0.10
KEYS = 20_000
SWEEP_RATES = [1_000, 2_000, 3_000, 4_000, 6_000, 8_000, 10_000, 15_000]


def product(name: str) -> str:
    """Returns the kind of server that a system runs."""
    return "dipper" if name == "baseline" else name


def syncs_per_put(program, binary):
    """fdatasync and fsync calls per acknowledged put, by member, with one client."""
    cluster = Cluster(binary)
    try:
        traces = []
        for i, pid in enumerate(cluster.pids()):
            out = cluster.directory / f"trace{i}"
            traces.append((out, subprocess.Popen(["strace", "-f", "-c", "-e", "trace=fdatasync,fsync", "-o", str(out),
                                                  "-p", str(pid)], stderr=subprocess.DEVNULL)))
        wait_idle()
        result = Bench(program, "", cluster, 3).ctl("bench", "put", "--clients", "1", "--conns", "1", "--seconds", "3",
                                                    *PUT)
        for _, trace in traces:
            trace.send_signal(signal.SIGINT)
            trace.wait()
        counts = []
        for out, _ in traces:
            calls = 0
            for line in out.read_text().splitlines():
                fields = line.split()
                if fields and fields[-1] in ("fdatasync", "fsync"):
                    calls += int(fields[3])
            counts.append(round(calls / max(1, result["operations"]), 2))
        return sorted(counts, reverse=True)
    finally:
        cluster.stop()


def kept_after_kill(program, name, binary):
    """How many of KEYS acknowledged keys each member holds after all were killed right behind the load."""
    cluster = Cluster(binary)
    try:
        bench = Bench(program, product(name), cluster, 2)
        bench.fill(KEYS)
        cluster.kill()
        cluster.start()
        return [bench.count(endpoint) for endpoint in cluster.endpoints.split(",")]
    finally:
        cluster.stop()


def trust(options, systems):
    """Why no ratio can be trusted, if so."""
    problems = []
    for name, binary in systems.items():
        counts = syncs_per_put(options.load, binary)
        print(f"{name}: syncs per acknowledged put, by member, 1 client: {counts}", file=sys.stderr)
        if counts[1] < 1:
            problems.append(f"{name} does not sync every acknowledged put on a majority: {counts}")
        kept = kept_after_kill(options.load, name, binary)
        print(f"{name}: of {KEYS} acknowledged keys, members hold after a kill -9 of all: {kept}", file=sys.stderr)
        # etcd 3.5.0 to 3.5.2 lose writes on a member that is killed under load (etcd #13766): the write was durable
        # on a majority all the same. Of ours every member must have everything.
        if sorted(kept)[0 if product(name) == "dipper" else 1] != KEYS:
            problems.append(f"{name}'s members held {kept} of {KEYS} acknowledged keys after all were killed")
    return problems


def measure(options, row, name, binary):
    """One round: the result, and what speaks against it."""
    cluster = Null(binary) if name == "limit" else Cluster(binary, row.flags, scheme=row.scheme)
    try:
        # What a start brings with it is over then, too.
        share = wait_idle()
        problems = [f"the machine was {share:.0%} busy before a round"] if share >= BUSY_MAX else []
        seconds = (options.steady_seconds or row.steady) if row.steady else options.seconds
        flags = ["--timeline"] if options.timeline else []
        result = row.run(Bench(options.load, product(name), cluster, seconds, options.clientv3, flags))
        if name != "limit":
            result.setdefault("rss_mb", cluster.rss_mb())
    except (RuntimeError, subprocess.SubprocessError) as error:
        return None, [f"{name}: {error}"]
    finally:
        cluster.stop()
    if result["errors"]:
        problems.append(f"{name}: errors {result['errors']}")
    return {"busy_before": round(share, 3), **with_lag_verdict(without_undersampled(result))}, problems


def arguments():
    parser = argparse.ArgumentParser(prog="make bench BENCH=..", description=__doc__,
                                     formatter_class=argparse.RawDescriptionHelpFormatter, allow_abbrev=False)
    for name in ("dipper", "load", "clientv3", "results"):
        parser.add_argument(f"--{name}", required=True, help=argparse.SUPPRESS)
    parser.add_argument("--null", help=argparse.SUPPRESS)
    parser.add_argument("--peer", help=argparse.SUPPRESS)
    parser.add_argument("--rounds", type=int, default=3, help="of each system")
    parser.add_argument("--seconds", type=int, default=5, help="of load in each round")
    parser.add_argument("--rows", help="only these, by name: " + ", ".join(row.name for row in ROWS))
    parser.add_argument("--quick", action="store_true", help="fewer rows, two rounds of 3 s and one of each pod row: 12 minutes")
    parser.add_argument("--svg", help="where the picture goes")
    parser.add_argument("--steady-seconds", type=int, help="duration of the pod rows (45), of renew-2k and renew-10k (30), and of each half of progress (20)")
    parser.add_argument("--baseline", metavar="PATH", help="another dipper binary to measure in the same run")
    parser.add_argument("--no-etcd", action="store_true", help="measure neither etcd nor the null service")
    parser.add_argument("--no-checks", action="store_true", help="skip the durability checks")
    parser.add_argument("--timeline", action="store_true", help="print the maximum latency of each 100 ms of clientv3 rows")
    parser.add_argument("--latency", action="store_true", help="plot p99 against offered load instead of running the rows")
    parser.add_argument("--rates", type=int, nargs="+", default=SWEEP_RATES, help="renewals/s that --latency offers")
    options = parser.parse_args()
    if not options.peer and not options.no_etcd:
        parser.error("pass --peer or --no-etcd")
    if options.baseline and not shutil.which(options.baseline):
        parser.error(f"--baseline: {options.baseline} is not an executable file")
    if min(options.rates) < 1:
        parser.error("--rates must be at least 1")
    rows = ROWS
    if options.rows:
        wanted = options.rows.split(",")
        unknown = set(wanted) - {row.name for row in rows}
        if unknown:
            parser.error(f"--rows: there is no {', '.join(sorted(unknown))}")
        rows = [row for row in rows if row.name in wanted]
    elif options.quick:
        rows = [row for row in rows if row.quick]
    if options.quick:
        options.rounds, options.seconds = 2, 3
        rows = [row._replace(rounds=1) if row.steady else row for row in rows]
    if options.latency:
        rows = [Row("latency", "renewals at rising rates", kubernetes.renew_sweep(options.rates), {})]
    return options, rows


def publish(options: argparse.Namespace, results: dict, rows: list[Row], titles: dict[str, str], unsound: set[str]) -> None:
    """Prints the tables and writes the plot. `titles` has the display name of each system."""
    rows, plot = with_clients(results, rows), None
    if options.no_checks:
        print("The durability checks were skipped.\n")
    if withheld := sorted({name for (name, _), rounds in results.items() for one in rounds if "p50_us" in one and "p99_us" not in one}):
        print(f"Rounds with fewer than 1,000 samples give no p99. Pass more --seconds for: {', '.join(withheld)}.\n")
    if options.latency:
        curves = {titles[name]: latency.medians([one["steps"] for one in rounds]) for (_, name), rounds in results.items()}
        print(latency.markdown(curves))
        plot = latency.svg(curves)
    elif options.no_etcd:
        print(side_by_side(results, rows, titles, unsound), "", *threads(results, rows), sep="\n")
    else:
        print(markdown(results, rows, titles["etcd"], unsound))
        print("", side_by_side(results, rows, titles, unsound), sep="\n")
        plot = svg(results, rows, titles["etcd"], unsound)
    if options.svg and plot:
        pathlib.Path(options.svg).write_text(plot)


def main():
    options, rows = arguments()
    systems, titles = {"dipper": options.dipper}, {"dipper": "Dipper"}
    if options.baseline:
        systems["baseline"], titles["baseline"] = options.baseline, "Baseline"
    if not options.no_etcd:
        version = subprocess.run([options.peer, "--version"], stdout=subprocess.PIPE, text=True).stdout.splitlines()[0]
        systems["etcd"], titles["etcd"] = options.peer, version.replace(" Version:", "")
    print(f"the disk: {disk_syncs_per_second('.'):,.0f} appends of 4 KiB and fdatasync a second, one after another",
          file=sys.stderr)
    general, problems, results = [] if options.no_checks else trust(options, systems), {}, {}
    began = time.monotonic()
    with open(options.results, "a") as record:
        for number, row in enumerate(rows, 1):
            rounds = min(options.rounds, row.rounds)
            order = ([*systems, *reversed(systems)] * rounds)[: len(systems) * rounds]
            if row.limit and options.null and not options.no_etcd:
                order.append("limit")
            for name in order:
                result, found = measure(options, row, name, systems.get(name, options.null))
                if found:
                    problems.setdefault(row.name, []).extend(found)
                if not result:
                    continue
                results.setdefault((row.name, name), []).append(result)
                record.write(json.dumps({"row": row.name, "system": name, **result}) + "\n")
                record.flush()
                figures = ", ".join(f"{key} {result[key]:,.1f}" for key in (*row.targets, "watch_lag_max_us") if key in result)
                figures += ", overloaded" if result.get("overloaded") else ""
                minutes = (time.monotonic() - began) / 60
                print(f"{number}/{len(rows)} {minutes:4.1f} min  {row.name} | {name}: {figures}", file=sys.stderr)
    unsound = {row.name for row in rows} if general else set(problems)
    publish(options, results, rows, titles, unsound)
    for problem in general:
        print(f"no ratios: {problem}", file=sys.stderr)
    for name, found in problems.items():
        for problem in found:
            print(f"no ratios of {name}: {problem}", file=sys.stderr)
    # What etcd does wrong costs its row the ratio, and is not our failure.
    ours = [problem for found in problems.values() for problem in found if not problem.startswith("etcd: ")]
    sys.exit(1 if general or ours else 0)


main()
