"""Starts the load programs and parses their output.

A load program takes the arguments `URL,URL,... PREFIX VARIANT` and runs until it is killed. Every 50 ms it starts a
request with a timeout of 5 s: alternately a put of the key PREFIX + NUMBER, and a linearizable get of the last
acknowledged key. It also watches PREFIX and holds a lease with a TTL of 10 s, and recreates either if its library gives
up. Each line of its output starts with the Unix time in milliseconds, followed by one of these:

    put|get NUMBER SENT_MS [ERROR]   the outcome of a request; the ERROR `stale read` means a missing or wrong value
    event KEY                        a watch event
    watch-broken REASON
    renewed LEASE
    lease-lost LEASE REASON
    from MEMBER_ID                   the sender of a response of any kind (Go only)
    election-lost NUMBER             a missed deadline in one of Kubernetes' leader elections (Go's `apiserver` only)

The Go load takes flags after these arguments. In the grid, every second write is a transaction that also increments the
version of `counter/PREFIX`, and one get per second is a login. It holds 3 leases, and starts the WAITERS once:

    txn|login NUMBER SENT_MS [ERROR]
    waiting|woken WAITER
    gave-up WAITER REASON
"""

from collections import defaultdict
from pathlib import Path
from typing import NamedTuple

from lib.common import (
    REPOSITORY,
    TARGET,
    spawn,
)

from . import balancer
from .cluster import CLIENT_PORT, Machine
from .network import CLIENT_NETWORK, Host

TIMEOUT_SECONDS = 5
LEASE_SECONDS = 10
GRID_LEASES = 3
BUILT, SOURCES = TARGET / "clients", REPOSITORY / "tests/clients"
# The JVM options shorten its start.
JAVA = ["java", "-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC", "-cp", f"{BUILT}/java/classes:{BUILT}/java/libraries/*"]
# The keys are languages of tests/clients/run. Cargo builds the load of dipper-client.
COMMANDS = {
    "go": [f"{BUILT}/go/load"],
    "java": [*JAVA, "Load"],
    "node": ["env", f"NODE_PATH={BUILT}/node/node_modules", "node", f"{SOURCES}/node/load.js"],
    "grpcio": ["env", f"PYTHONPATH={BUILT}/grpcio", f"{BUILT}/grpcio/bin/python", "-B", f"{SOURCES}/grpcio/load.py"],
}
TOPOLOGIES = {"one": "One endpoint", "all": "All endpoints", "haproxy": "HAProxy", "nginx": "nginx"}
SILENCE_TOPOLOGIES = {"all": "All endpoints", "guard": "With the guard", "local-haproxy": "HAProxy on the host"}
# The manual's HAProxy has one port for each member, from this one upwards.
LOCAL_HAPROXY_PORT = 23791
WAITERS = {"quiet", "quiet-require-leader", "lock"}


class Client(NamedTuple):
    title: str
    language: str
    variant: str = "stock"


CLIENTS = {
    "go": Client("Go", "go"),
    "jetcd": Client("jetcd", "java"),
    "node": Client("Node `etcd3`", "node"),
    "grpcio": Client("grpcio", "grpcio"),
    "dipper-client": Client("`dipper-client`", "rust"),
    "jetcd-pick-first": Client("jetcd, `pick_first`", "java", "pick-first"),
    "grpcio-round-robin": Client("grpcio, `round_robin`", "grpcio", "round-robin"),
    "go-require-leader": Client("Go, `WithRequireLeader`", "go", "require-leader"),
    "go-keepalive": Client("Go, keepalive", "go", "keepalive"),
    "go-apiserver": Client("Go, as in the API server", "go", "apiserver"),
}


class Request(NamedTuple):
    kind: str
    sent: float
    finished: float
    error: str

    def is_acknowledged_write(self) -> bool:
        return self.kind in ("put", "txn") and not self.error


class Application(Host):
    """The host of one client in one topology. With a single endpoint, it has no route to any other address."""

    def __init__(self, index: int, client: str, topology: str, machines: list[Machine]) -> None:
        only = {"one": machines[0].address, "haproxy": balancer.ADDRESS, "nginx": balancer.NGINX_ADDRESS}.get(topology)
        super().__init__(f"{client}.{topology}", f"10.1.2.{10 + index}", only or CLIENT_NETWORK)
        self.client, self.topology, self.reaches_all = client, topology, only is None
        if only:
            self.endpoints = f"http://{only}:{CLIENT_PORT}"
        elif topology == "local-haproxy":
            self.endpoints = ",".join(f"http://127.0.0.1:{LOCAL_HAPROXY_PORT + i}" for i in range(len(machines)))
        else:
            self.endpoints = ",".join(machine.client_url for machine in machines)


class Load:
    """A running load program, and its output up to the last `read`. Times are Unix times in seconds."""

    def __init__(self, host: Application, program: list[str], flags: list[str], logs: Path) -> None:
        self.host, self.prefix = host, f"{host.name}/"
        self.requests: dict[int, Request] = {}
        self.deliveries: dict[int, list[float]] = defaultdict(list)  # by the number of the put
        self.watch_breaks: list[tuple[float, str]] = []
        self.renewed: dict[int, float] = {}  # the last renewal of each lease
        self.lost_leases: dict[int, tuple[float, str]] = {}
        self.lost_elections: set[int] = set()
        self.heard_from: dict[int, float] = {}  # the last response of each member
        self.waiters = WAITERS if "-grid" in flags else set()
        self.waiting: set[str] = set()
        self.woken: dict[str, float] = {}
        self.gave_up: dict[str, tuple[float, str]] = {}
        self.output, self.errors, self.offset = logs / f"{host.name}.out", logs / f"{host.name}.err", 0
        command = [*host.enter, *program, host.endpoints, self.prefix, CLIENTS[host.client].variant, *flags]
        self.process = spawn(self.output, *command, errors=self.errors)

    def close(self) -> None:
        self.process.kill()
        self.process.wait()

    def read(self) -> "Load":
        with self.output.open("rb") as file:
            file.seek(self.offset)
            for line in file:
                if line.endswith(b"\n"):
                    self.offset += len(line)
                    time_ms, *fields = line.decode(errors="replace").split()
                    self.record(int(time_ms) / 1000, fields)
        return self

    def record(self, time: float, fields: list[str]) -> None:
        match fields:
            case ["put" | "get" | "txn" | "login" as kind, number, sent_ms, *error]:
                self.requests[int(number)] = Request(kind, int(sent_ms) / 1000, time, " ".join(error))
            case ["event", key]:
                self.deliveries[int(key.removeprefix(self.prefix))].append(time)
            case ["watch-broken", *reason]:
                self.watch_breaks.append((time, " ".join(reason)))
            case ["renewed", lease]:
                # The Go client checks this deadline only once per second, which would leave a cut of 8 s to chance.
                if self.waiters and time - self.renewed.get(int(lease), time) > LEASE_SECONDS:
                    self.lost_leases[int(lease)] = (time, "not renewed within its TTL")
                self.renewed[int(lease)] = time
            case ["lease-lost", lease, *reason]:
                self.lost_leases[int(lease)] = (time, " ".join(reason))
            case ["election-lost", number]:
                self.lost_elections.add(int(number))
            case ["from", member]:
                self.heard_from[int(member)] = time
            case ["waiting", waiter]:
                self.waiting.add(waiter)
            case ["woken", waiter]:
                self.woken[waiter] = time
            case ["gave-up", waiter, *reason]:
                self.gave_up[waiter] = (time, " ".join(reason))
            case _:
                raise ValueError(f"{self.output}: unknown line {fields}")

    def has_progressed(self, since: float) -> bool:
        """Returns whether a put, a get, the watch and the lease have each succeeded after `since`."""
        return (
            {each.kind for each in self.requests.values() if each.sent > since and not each.error} >= {"put", "get"}
            and self.has_watched(since)
            and any(time > since for time in self.renewed.values())
        )

    def has_watched(self, since: float) -> bool:
        """Returns whether the watch has delivered an acknowledged write that was sent after `since`."""
        succeeded = (number for number, each in self.requests.items() if each.sent > since and not each.error)
        return any(number in self.deliveries for number in succeeded)

    def still_waiting(self) -> set[str]:
        return self.waiters - self.woken.keys() - self.gave_up.keys()
