"""Measures the latency of each verb of a Kubernetes API server, on three members of each store in turn.

Clients create, read, update, list and delete ConfigMaps at random times, while 200 other writes per second advance the
store's revision. No controllers run, so the machine is not saturated.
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
from load import PUT, Bench
from report import SAMPLES_MIN

CLIENTS = 8
PAUSE_SECONDS_MEAN = 0.05
START_SECONDS_MAX = 120
OBJECTS = "/api/v1/namespaces/default/configmaps"
TOKEN = secrets.token_hex()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--apiserver", required=True, help="path of kube-apiserver")
    parser.add_argument("--load", required=True, help="path of dipperctl")
    parser.add_argument("--seconds", type=int, default=60)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("stores", nargs="+", help="paths of dipper and etcd binaries")
    options = parser.parse_args()
    results = collections.defaultdict(list)
    for number in range(options.rounds):
        for binary in reversed(options.stores) if number % 2 else options.stores:
            print(f"round {number + 1} of {options.rounds}: {binary}", file=sys.stderr)
            for verb, latencies in measure(options, binary).items():
                results[binary, verb].append(latencies)
    print("| Store | Verb | Fewest requests in a round | p50, ms | p99, ms |\n|---|---|---:|---:|---:|")
    for (binary, verb), rounds in results.items():
        p50, p99 = (statistics.median(statistics.quantiles(one, n=100)[index] for one in rounds) for index in (49, 98))
        requests = min(map(len, rounds))
        tail = f"{p99:.1f}" if requests >= SAMPLES_MIN["p99_us"] else "withheld"
        print(f"| {binary} | {verb} | {requests} | {p50:.1f} | {tail} |")


def measure(options: argparse.Namespace, binary: str) -> dict[str, list[float]]:
    """Returns the latencies of each verb in ms."""
    latencies = collections.defaultdict(list)
    with contextlib.ExitStack() as stack:
        cluster = Cluster(binary)
        stack.callback(cluster.stop)
        port = stack.enter_context(apiserver(options.apiserver, cluster))
        writes = ["put", "--clients", "10", "--rate", "200", "--seconds", str(options.seconds + 60), *PUT]
        stack.enter_context(Bench(options.load, "", cluster, 0).meanwhile(*writes))
        pool = stack.enter_context(concurrent.futures.ThreadPoolExecutor(CLIENTS))
        for samples in pool.map(lambda client: list(run_client(port, client, options.seconds)), range(CLIENTS)):
            for verb, latency in samples:
                latencies[verb].append(latency)
    return latencies


def run_client(port: int, client: int, seconds: int) -> Iterator[tuple[str, float]]:
    """Yields the verb and the latency in ms of each request. Fails if a list misses the client's last write."""
    pauses, name, end = random.Random(client), f"client-{client}", time.monotonic() + seconds
    own = f"{OBJECTS}/{name}"
    with contextlib.closing(connect(port)) as connection:
        connection.connect()
        while time.monotonic() < end:
            value = secrets.token_hex(500)
            steps = [
                ("POST", OBJECTS, {"metadata": {"name": name}}),
                ("GET", own, None),
                ("PUT", own, {"metadata": {"name": name}, "data": {"value": value}}),
                ("LIST", OBJECTS, None),
                ("DELETE", own, None),
            ]
            for verb, path, body in steps:
                time.sleep(pauses.expovariate(1 / PAUSE_SECONDS_MEAN))
                began = time.monotonic()
                response = request(connection, "GET" if verb == "LIST" else verb, path, body)
                yield verb, 1000 * (time.monotonic() - began)
                if verb == "LIST" and value not in response:
                    raise RuntimeError(f"a consistent list lacks the last update of {name}")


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
        request(connection, "GET", "/api/v1/namespaces/default")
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
