"""What a modest client sees while another one floods the leader; see `make bench NAME=flood`.

The flood has the lowest priority for the processors, as if it came from other machines. A cluster that takes more than half of the
machine's memory is killed, as the kernel would do a little later."""

import argparse, concurrent.futures, os, shutil, subprocess, time

from cluster import Cluster
from load import Bench
from report import p99_ms

MEMORY_MB_MAX = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE") >> 21
# A message of gRPC: the RangeRequest from "0" to "1", where Bench.fill puts its keys.
LIST = b"\0\0\0\0\x06\x0a\x010\x12\x011"
MODEST = (["put", "--clients", "20", "--conns", "2", "--rate", "200"],
          ["keep-alive", "--clients", "1", "--conns", "1"])


def lists(bench, leader):
    """1,000 lists of 100 MB at once. h2load reads the answers and keeps none of them."""
    bench.fill(100_000, 1000, "--rate", "5000")
    request = bench.cluster.directory / "request"
    request.write_bytes(LIST)
    return ["h2load", "-n100000", "-c10", "-m100", "-d", request, "-H", "content-type: application/grpc", "-H", "te: trailers",
            f"{leader}/etcdserverpb.KV/Range"]


def puts(bench, leader):
    """30,000 puts at once."""
    return bench.command("bench", "put", "--clients", "30000", "--conns", "30", "--seconds", "600", "--key-space-size", "100000",
                         "--val-size", "256", at=leader)


def measure(system, binary, flood, options):
    """The cells of one row."""
    cluster = Cluster(binary)
    try:
        bench = Bench(options.load, system, cluster, options.seconds)
        leader = bench.leader()
        with subprocess.Popen(["chrt", "--idle", "0", *flood(bench, leader)], stdout=subprocess.DEVNULL) as flooding:
            try:
                cells, memory = beside(bench, leader)
                if flooding.poll() is not None and memory <= MEMORY_MB_MAX:
                    raise SystemExit(f"the flood of {system} ended early, with {flooding.returncode}")
            finally:
                flooding.kill()
        return [*cells, f"{memory:,}" + (", killed" if memory > MEMORY_MB_MAX else "")]
    finally:
        cluster.stop()


def beside(bench, leader):
    """What the modest client saw, and the most memory of all members."""
    def see(arguments):
        time.sleep(1)
        try:
            result = bench.ctl("bench", *arguments, "--seconds", str(bench.seconds), "--command-timeout", "10s", at=leader)
        except RuntimeError as error:
            return f"{str(error).rpartition('Error: ')[2]} | "
        failed = sum(result["errors"].values())
        return f"{failed:,} of {failed + result['operations']:,} | {p99_ms(result)}"

    with concurrent.futures.ThreadPoolExecutor() as pool:
        seen, memory = [pool.submit(see, arguments) for arguments in MODEST], 0
        while concurrent.futures.wait(seen, timeout=0.05).not_done and memory <= MEMORY_MB_MAX:
            memory = bench.cluster.rss_mb()
        if memory > MEMORY_MB_MAX:
            bench.cluster.kill()
        return [one.result() for one in seen], memory


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    for name in ("dipper", "load", "peer"):
        parser.add_argument(f"--{name}", required=True)
    parser.add_argument("--seconds", type=int, default=10, help="of each measurement")
    options = parser.parse_args()
    if not shutil.which("h2load"):
        raise SystemExit("missing: h2load. On Debian: apt install nghttp2-client")
    print("| flood | store | puts that failed | their p99, ms | renewals that failed | their p99, ms | memory of all members, MB |")
    print("|---|---|---:|---:|---:|---:|---:|", flush=True)
    for flood in (lists, puts):
        for system, binary in (("dipper", options.dipper), ("etcd", options.peer)):
            print("|", " | ".join([flood.__name__, system, *measure(system, binary, flood, options)]), "|", flush=True)


if __name__ == "__main__":
    main()
