"""The load balancers in front of the members: HAProxy for TCP connections, and nginx for gRPC requests."""

import csv
import socket
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from lib.common import (
    NotYet,
    run,
    running,
    wait_until,
)

from .cluster import CLIENT_PORT, Machine
from .network import WORK, Host

ADDRESS = "10.1.1.1"
NGINX_ADDRESS = "10.1.1.2"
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
# The limits are raised for long streams. The handling of failed upstreams is the default.
NGINX_CONFIGURATION = f"""
daemon off;
master_process off;
pid nginx.pid;
error_log stderr warn;
events {{ worker_connections 4096; }}
http {{
    access_log off;
    client_body_temp_path nginx;
    fastcgi_temp_path nginx;
    proxy_temp_path nginx;
    scgi_temp_path nginx;
    uwsgi_temp_path nginx;
    include upstreams.conf;
    server {{
        listen {NGINX_ADDRESS}:{CLIENT_PORT} http2;
        keepalive_requests 1000000;
        client_max_body_size 0;
        client_body_timeout 1h;
        grpc_read_timeout 1h;
        grpc_send_timeout 1h;
        set $group for-$remote_addr;
        location / {{ grpc_pass $group; }}
    }}
}}
"""


@contextmanager
def nginx(machines: list[Machine], clients: list[str], logs: Path) -> Iterator[None]:
    """Runs nginx with an upstream group for each client address, so that one client's errors affect no other."""
    host, path = Host("nginx", NGINX_ADDRESS), WORK / "nginx.conf"
    servers = " ".join(f"server {machine.address}:{CLIENT_PORT};" for machine in machines)
    groups = [f"upstream for-{address} {{ {servers} keepalive 16; }}\n" for address in clients]
    (WORK / "upstreams.conf").write_text("".join(groups))
    path.write_text(NGINX_CONFIGURATION)
    with running(logs / "nginx.log", *host.enter, "prlimit", "--nofile=4096:", "nginx", "-p", WORK, "-c", path):
        wait_until("nginx to listen", lambda: run(*host.enter, "ss", "-Htln"))
        yield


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
