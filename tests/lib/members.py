"""Starts and stops members of Dipper or etcd."""

import base64
import json
import signal
import socket
import ssl
import subprocess
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Generic, TypeVar

from .common import Failure, Json, check_alive, fetch, require, spawn, wait_for

EXIT_SECONDS_MAX = 40
# For self-signed certificates, such as those of --auto-tls.
UNVERIFIED = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
UNVERIFIED.check_hostname, UNVERIFIED.verify_mode = False, ssl.CERT_NONE


class Member:
    """A member's addresses and command. `Members.start` appends the flags for its name, directory and URLs."""

    def __init__(self, name: str, client_url: str, peer_url: str, command: Sequence[str | Path] = ()) -> None:
        self.name, self.client_url, self.peer_url = name, client_url, peer_url
        self.listen_urls = [client_url]
        self.command = list(command)
        self.headers: dict[str, str] = {}

    def get(self, path: str) -> tuple[int, str]:
        return fetch(self.client_url + path, None, 1, UNVERIFIED)

    def call(self, method: str, timeout: float = 5, **fields: object) -> Json:
        """Calls an RPC through the JSON gateway."""
        body = json.dumps(fields, default=lambda data: base64.b64encode(data).decode())
        status, response = fetch(f"{self.client_url}/v3/{method}", body, timeout, UNVERIFIED, self.headers)
        require(status == 200, f"{self.name}: {method}: {response}")
        return json.loads(response)

    def is_leader(self) -> bool:
        status = self.call("maintenance/status")
        return bool(status.get("leader") == status["header"]["member_id"])

    def member_id(self) -> int:
        return int(self.call("maintenance/status")["header"]["member_id"])


M = TypeVar("M", bound=Member)


class Members(Generic[M]):
    """The processes of one cluster. Each has its data in DIRECTORY/NAME, and its output in NAME.log."""

    def __init__(self, members: list[M], directory: Path, logs: Path | None = None) -> None:
        self.members, self.directory, self.logs = members, directory, logs or directory
        self.initial_state = "new"
        self.processes: dict[M, subprocess.Popen[bytes]] = {}

    def start(self, *members: M) -> None:
        """Starts the given members, or all, without waiting for them."""
        for member in members or self.members:
            self.processes[member] = spawn(
                self.log_of(member),
                *member.command,
                f"--name={member.name}",
                f"--data-dir={self.directory / member.name}",
                "--initial-cluster=" + ",".join(f"{each.name}={each.peer_url}" for each in self.members),
                f"--initial-cluster-state={self.initial_state}",
                "--listen-client-urls=" + ",".join(member.listen_urls),
                f"--advertise-client-urls={member.client_url}",
                f"--listen-peer-urls={member.peer_url}",
                f"--initial-advertise-peer-urls={member.peer_url}",
            )

    def await_healthy(self, timeout: float = 30) -> None:
        """Waits until each started member has passed /health. Fails immediately if one exits."""
        pending = list(self.processes)

        def attempt() -> None:
            self.check_running()
            while pending:
                status, body = pending[0].get("/health")
                require(status == 200 and '"true"' in body, f"{pending[0].name}: {body}")
                pending.pop(0)

        # The benchmarks time restarts with this wait, so it polls often.
        wait_for("the members to be healthy", attempt, timeout, interval=0.02)

    def check_running(self) -> None:
        for member, process in self.processes.items():
            check_alive(process, self.log_of(member))

    def log_of(self, member: M) -> Path:
        return self.logs / f"{member.name}.log"

    def pids(self) -> list[int]:
        return [process.pid for process in self.processes.values()]

    def send(self, *members: M, how: signal.Signals) -> None:
        for member in members:
            self.processes[member].send_signal(how)

    def await_exit(self, *members: M) -> None:
        for member in members:
            try:
                self.processes[member].wait(EXIT_SECONDS_MAX)
            except subprocess.TimeoutExpired:
                raise Failure(f"{member.name} did not exit within {EXIT_SECONDS_MAX} s") from None
            del self.processes[member]

    def kill(self) -> None:
        """Kills all members, and keeps their data."""
        self.send(*self.processes, how=signal.SIGKILL)
        for process in self.processes.values():
            process.wait()

    @contextmanager
    def running(self, timeout: float = 30) -> Iterator[None]:
        """Runs the block once all members are healthy, and then kills them. An error prints the ends of their logs."""
        try:
            self.start()
            self.await_healthy(timeout)
            yield
        except Exception:
            for path in map(self.log_of, self.processes):
                print(f"--- {path.name}\n{path.read_text(errors='replace')[-2000:]}", flush=True)
            raise
        finally:
            self.kill()


def on_loopback(command: Sequence[str | Path], ports: Sequence[int], scheme: str = "http") -> list[Member]:
    """Returns the members m0, m1, ..., one for every two ports."""
    urls = [f"{scheme}://127.0.0.1:{port}" for port in ports]
    return [Member(f"m{i}", urls[2 * i], urls[2 * i + 1], command) for i in range(len(urls) // 2)]


@contextmanager
def reserved_ports(count: int) -> Iterator[list[int]]:
    """Yields loopback ports that the kernel gives to no outgoing connection, even while their server is down.

    A server can still listen on them, because its socket also has SO_REUSEADDR.
    """
    with ExitStack() as stack:
        sockets = [stack.enter_context(socket.socket()) for _ in range(count)]
        for each in sockets:
            each.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            each.bind(("127.0.0.1", 0))
        yield [each.getsockname()[1] for each in sockets]


def free_ports(count: int) -> list[int]:
    with reserved_ports(count) as ports:
        return ports
