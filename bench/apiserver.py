"""Measures the latency of each verb of a Kubernetes API server at a fixed load, on three members of each store in turn.

Clients create, read, update, list and delete ConfigMaps, and read a Namespace, which no client writes. Meanwhile, 200 other
writes per second advance the store's revision. No controllers run. Requests are due at random times, which are the same
for every store, and their latency counts from then. The benchmark fails if a store does not sustain the load.
"""

# cluster.py and load.py have no type annotations.
# mypy: allow-untyped-calls

import argparse
import collections
import concurrent.futures
import contextlib
import http.client
import json
import random
import secrets
import statistics
import subprocess
import sys
import time
from collections.abc import Iterator

from cluster import Cluster  # Also puts `lib` on the module path.
from lib.common import Failure, check_alive, running, wait_until
from lib.members import UNVERIFIED, free_ports
from load import PUT, Bench, sound
from report import SAMPLES_MIN

# Enough for 250 requests/s, even if each waits 100 ms for a progress report.
CLIENTS = 30
OTHER_WRITES_PER_SECOND = 200
# A store has not sustained the load if requests remain this long after their schedule. clientv3/load.go has the same limit.
CATCH_UP_SECONDS_MAX = 1
START_SECONDS_MAX = 120
NAMESPACE = "/api/v1/namespaces/default"
OBJECTS = f"{NAMESPACE}/configmaps"
TOKEN = secrets.token_hex()
# The target of each verb: the largest ratio of Dipper's p99 to etcd's.
P99_RATIOS_MAX = {"GET": 0.25, "GET, unchanged resource": 0.25, "LIST": 0.25, "POST": 0.5, "PUT": 0.5, "DELETE": 0.5}

# The latencies of each verb in one round, in ms.
type Round = dict[str, list[float]]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--apiserver", required=True, help="path of kube-apiserver")
    parser.add_argument("--dipper", required=True, help="path of dipper")
    parser.add_argument("--load", required=True, help="path of dipperctl")
    parser.add_argument("--etcd", required=True, help="path of etcd")
    parser.add_argument("--baseline", help="path of another dipper to measure in the same run")
    parser.add_argument("--rate", type=int, default=120, help="requests/s of all verbs together (default: %(default)s)")
    parser.add_argument("--seconds", type=int, default=60)
    parser.add_argument("--rounds", type=int, default=3)
    options = parser.parse_args()
    if min(options.rounds, options.seconds) < 1 or options.rate * options.seconds < CLIENTS:
        parser.error(f"at least 1 round of {CLIENTS} requests is needed: raise --rounds, --rate or --seconds")
    binaries = {"Dipper": options.dipper, "Baseline": options.baseline, "etcd": options.etcd}
    results: dict[str, list[Round]] = {store: [] for store, binary in binaries.items() if binary}
    for number in range(options.rounds):
        for store in reversed(results) if number % 2 else results:
            print(f"round {number + 1} of {options.rounds}: {store}", file=sys.stderr)
            try:
                results[store].append(measure(options, binaries[store], seed=number))
            except (RuntimeError, OSError, http.client.HTTPException) as error:
                sys.exit(f"{store} did not sustain {options.rate} requests/s: {error}. Lower --rate, or use an idle machine.")
    version = subprocess.check_output([options.apiserver, "--version"], text=True).strip()
    print(f"{version} at {options.rate} requests/s. Each cell is {' / '.join(results)}, as the median of the rounds.\n")
    print(table(results))


def table(results: dict[str, list[Round]]) -> str:
    lines = [
        "| Verb | Fewest requests in a round | p50, ms | p99, ms | Dipper's p99 / etcd's | Target |",
        "|---|---:|---:|---:|---:|---|",
    ]
    for verb, ratio_max in P99_RATIOS_MAX.items():
        requests = min(len(one[verb]) for rounds in results.values() for one in rounds)
        p50, p99 = ({store: percentile(rounds, verb, rank) for store, rounds in results.items()} for rank in (50, 99))
        p50_cell, p99_cell = (" / ".join(f"{ms:.1f}" for ms in by_store.values()) for by_store in (p50, p99))
        ratio = p99["Dipper"] / p99["etcd"]
        tail = f"{p99_cell} | {ratio:.2f} | {ratio_max}: {'met' if ratio <= ratio_max else 'MISSED'}"
        if requests < SAMPLES_MIN["p99_us"]:
            tail = f"withheld | | {ratio_max}: too few requests"
        lines.append(f"| {verb} | {requests} | {p50_cell} | {tail} |")
    return "\n".join(lines)


def percentile(rounds: list[Round], verb: str, rank: int) -> float:
    return statistics.median(statistics.quantiles(one[verb], n=100)[rank - 1] for one in rounds)


def measure(options: argparse.Namespace, binary: str, seed: int) -> Round:
    latencies = collections.defaultdict(list)
    with contextlib.ExitStack() as stack:
        cluster = Cluster(binary)
        stack.callback(cluster.stop)
        port = stack.enter_context(apiserver(options.apiserver, cluster))
        clients = []
        for number in range(CLIENTS):
            client = cycle(stack.enter_context(contextlib.closing(connect(port))), f"client-{number}")
            # This connects the clients, and spreads them evenly over the verbs.
            for _ in range(1 + number % len(P99_RATIOS_MAX)):
                next(client)
            clients.append(client)
        pool = stack.enter_context(concurrent.futures.ThreadPoolExecutor(CLIENTS + 1))
        writes = pool.submit(write_other_keys, Bench(options.load, "", cluster, 0), options.seconds)
        start, arrivals = time.monotonic(), random.Random(seed)
        offsets = sorted(arrivals.uniform(0, options.seconds) for _ in range(options.rate * options.seconds))
        schedule = collections.deque(start + offset for offset in offsets)
        deadline = start + options.seconds + CATCH_UP_SECONDS_MAX
        for samples in pool.map(lambda client: list(run_client(client, schedule, deadline)), clients):
            for verb, latency in samples:
                latencies[verb].append(latency)
        writes.result()
    return latencies


def run_client(client: Iterator[str], schedule: collections.deque[float], deadline: float) -> Iterator[tuple[str, float]]:
    """Takes times from the schedule that all clients share. Yields the verb and the latency in ms of each request."""
    while True:
        try:
            due = schedule.popleft()
        except IndexError:
            return
        time.sleep(max(0, due - time.monotonic()))
        verb = next(client)
        answered = time.monotonic()
        if answered > deadline:
            raise RuntimeError(f"requests remained {CATCH_UP_SECONDS_MAX} s after the end of their schedule")
        yield verb, 1000 * (answered - due)


def cycle(connection: http.client.HTTPSConnection, name: str) -> Iterator[str]:
    """Sends one request for each step, and yields its verb. Exits if a read misses the client's last update."""
    own = f"{OBJECTS}/{name}"
    while True:
        request(connection, "POST", OBJECTS, {"metadata": {"name": name}})
        yield "POST"
        value = secrets.token_hex(500)
        request(connection, "PUT", own, {"metadata": {"name": name}, "data": {"value": value}})
        yield "PUT"
        for verb, path in (("GET", own), ("LIST", OBJECTS)):
            if value not in request(connection, "GET", path):
                sys.exit(f"a consistent {verb} lacks the last update of {name}")
            yield verb
        request(connection, "DELETE", own)
        yield "DELETE"
        request(connection, "GET", NAMESPACE)
        yield "GET, unchanged resource"


def write_other_keys(bench: Bench, seconds: int) -> None:
    total = OTHER_WRITES_PER_SECOND * seconds
    load = ["--clients", "100", "--rate", str(OTHER_WRITES_PER_SECOND), "--total", str(total)]
    elapsed = sound(bench.ctl("bench", "put", *load, *PUT))["seconds"]
    if elapsed > seconds + CATCH_UP_SECONDS_MAX:
        raise RuntimeError(f"the {total} other writes took {elapsed:.1f} s instead of {seconds}")


@contextlib.contextmanager
def apiserver(binary: str, cluster: Cluster) -> Iterator[int]:
    """Runs an API server on loopback, and yields its port once it is ready."""
    (port,) = free_ports(1)
    key, tokens, log = (cluster.directory / name for name in ("accounts.key", "tokens.csv", "apiserver.log"))
    subprocess.run(["openssl", "genrsa", "-out", key, "2048"], check=True, capture_output=True)
    tokens.write_text(f"{TOKEN},admin,1,system:masters\n")
    flags = {
        "etcd-servers": cluster.endpoints,
        "bind-address": "127.0.0.1",
        "advertise-address": "127.0.0.1",
        "endpoint-reconciler-type": "none",
        "secure-port": port,
        "cert-dir": cluster.directory,
        "token-auth-file": tokens,
        "service-account-key-file": key,
        "service-account-signing-key-file": key,
        "service-account-issuer": "https://127.0.0.1",
    }
    with running(log, binary, *(f"--{name}={value}" for name, value in flags.items())) as process:
        try:
            wait_until("the API server", lambda: process.poll() is not None or is_ready(port), START_SECONDS_MAX)
        except Failure as failure:
            raise SystemExit(f"{failure}\n{log.read_text()[-2000:]}") from None
        check_alive(process, log)
        yield port


def is_ready(port: int) -> bool:
    with contextlib.suppress(OSError, RuntimeError), contextlib.closing(connect(port)) as connection:
        request(connection, "GET", "/readyz")
        request(connection, "GET", NAMESPACE)
        return True
    return False


def connect(port: int) -> http.client.HTTPSConnection:
    return http.client.HTTPSConnection("127.0.0.1", port, timeout=30, context=UNVERIFIED)


def request(connection: http.client.HTTPSConnection, method: str, path: str, body: object = None) -> str:
    headers = {"Authorization": f"Bearer {TOKEN}", "Content-Type": "application/json"}
    connection.request(method, path, json.dumps(body) if body else None, headers)
    response = connection.getresponse()
    text = response.read().decode()
    if response.status >= http.client.MULTIPLE_CHOICES:
        raise RuntimeError(f"{method} {path} failed with status {response.status}: {text[:300]}")
    return text


if __name__ == "__main__":
    main()
