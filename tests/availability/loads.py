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
from .cluster import Machine
from .network import CLIENT_NETWORK, Host

TIMEOUT_SECONDS = 5
LEASE_SECONDS = 10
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
TOPOLOGIES = {"all": "All endpoints", "balancer": "Behind a load balancer"}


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
    "go-one-endpoint": Client("Go, one endpoint", "go", "one-endpoint"),
}


class Request(NamedTuple):
    kind: str
    sent: float
    finished: float
    error: str


class Application(Host):
    """The host of one client in one topology. Behind the load balancer, it has no route to the members."""

    def __init__(self, index: int, client: str, topology: str, command: list[str]) -> None:
        route = CLIENT_NETWORK if topology == "all" else balancer.ADDRESS
        super().__init__(f"{client}.{topology}", f"10.1.2.{10 + index}", route)
        self.client, self.topology, self.command = client, topology, command


class Load:
    """A running load program, and its output up to the last `read`. Times are Unix times in seconds."""

    def __init__(self, host: Application, machines: list[Machine], logs: Path) -> None:
        self.host, self.prefix = host, f"{host.name}/"
        self.requests: dict[int, Request] = {}
        self.deliveries: dict[int, list[float]] = defaultdict(list)  # by the number of the put
        self.watch_breaks: list[tuple[float, str]] = []
        self.renewed: dict[int, float] = {}  # the last renewal of each lease
        self.lost_leases: dict[int, tuple[float, str]] = {}
        self.heard_from: dict[int, float] = {}  # the last response of each member
        variant = CLIENTS[host.client].variant
        urls = [machine.client_url for machine in machines] if host.topology == "all" else [balancer.URL]
        endpoints = urls[0] if variant == "one-endpoint" else ",".join(urls)
        self.output, self.errors, self.offset = logs / f"{host.name}.out", logs / f"{host.name}.err", 0
        command = [*host.enter, *host.command, endpoints, self.prefix, variant]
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
            case ["put" | "get" as kind, number, sent_ms, *error]:
                self.requests[int(number)] = Request(kind, int(sent_ms) / 1000, time, " ".join(error))
            case ["event", key]:
                self.deliveries[int(key.removeprefix(self.prefix))].append(time)
            case ["watch-broken", *reason]:
                self.watch_breaks.append((time, " ".join(reason)))
            case ["renewed", lease]:
                self.renewed[int(lease)] = time
            case ["lease-lost", lease, *reason]:
                self.lost_leases[int(lease)] = (time, " ".join(reason))
            case ["from", member]:
                self.heard_from[int(member)] = time
            case _:
                raise ValueError(f"{self.output}: unknown line {fields}")

    def has_progressed(self, since: float) -> bool:
        """Returns whether a put, a get, the watch and the lease have each succeeded after `since`."""
        succeeded = {number: each for number, each in self.requests.items() if each.sent > since and not each.error}
        return (
            {each.kind for each in succeeded.values()} == {"put", "get"}
            and any(number in self.deliveries for number in succeeded)
            and any(time > since for time in self.renewed.values())
        )
