"""HAProxy as a TCP load balancer in front of the members."""

import csv
import socket
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from lib.common import (
    NotYet,
    running,
    wait_until,
)

from .cluster import CLIENT_PORT, Machine
from .network import WORK, Host

ADDRESS = "10.1.1.1"
URL = f"http://{ADDRESS}:{CLIENT_PORT}"
ADMIN_SOCKET = WORK / "haproxy.sock"
CONFIGURATION = f"""
global
    maxconn 200
    stats socket {ADMIN_SOCKET} level admin
    log stdout format iso local0
listen members
    bind {ADDRESS}:{CLIENT_PORT}
    mode tcp
    log global
    option tcplog
    balance roundrobin
    option httpchk GET /readyz
    option redispatch
    timeout connect 2s
    timeout client 1h
    timeout server 1h
    default-server check inter 1s fall 2 rise 1
"""


class Balancer(Host):
    def __init__(self, machines: list[Machine]) -> None:
        super().__init__("balancer", ADDRESS)
        self.machines = machines

    @contextmanager
    def running(self, logs: Path) -> Iterator[None]:
        path, log = WORK / "haproxy.cfg", logs / "haproxy.log"
        servers = "".join(f"    server {each.name} {each.address}:{CLIENT_PORT}\n" for each in self.machines)
        path.write_text(CONFIGURATION + servers)
        with running(log, *self.enter, "haproxy", "-db", "-f", path):
            self.await_all_up()
            yield

    @contextmanager
    def pinned_to(self, target: Machine) -> Iterator[None]:
        """Sends all new connections to `target`."""
        others = [machine.name for machine in self.machines if machine is not target]
        for name in others:
            self.command(f"set weight members/{name} 0")
        yield
        for name in others:
            self.command(f"set weight members/{name} 1")

    def await_all_up(self) -> None:
        wait_until("the load balancer to use all members", lambda: all(map(self.is_up, self.machines)))

    def is_up(self, machine: Machine) -> bool:
        server = self.statistics(machine)
        return server["status"] == "UP" and server["check_status"].endswith("L7OK")

    def statistics(self, machine: Machine) -> dict[str, str]:
        return next(row for row in csv.DictReader(self.command("show stat")) if row["svname"] == machine.name)

    def command(self, line: str) -> list[str]:
        try:
            with socket.socket(socket.AF_UNIX) as admin:
                admin.settimeout(5)
                admin.connect(str(ADMIN_SOCKET))
                admin.sendall(f"{line}\n".encode())
                with admin.makefile() as response:
                    return response.readlines()
        except OSError as error:
            raise NotYet(f"HAProxy: {line}: {error}") from None
