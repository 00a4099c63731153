"""Three members with tiny thresholds and short intervals, and their clients."""

import time
from collections.abc import Iterable
from pathlib import Path
from typing import Any

import grpc  # type: ignore
import rpc_pb2  # type: ignore
import rpc_pb2_grpc  # type: ignore
from lib.common import NotYet, fetch, require, wait_for
from lib.members import Member, Members, on_loopback
from lib.rpc import CHANNEL_OPTIONS, Message

STEP_SECONDS_MAX = 120
REQUEST_SECONDS_MAX = 10
PASSWORD = "aging"
ENTRIES_PER_FLUSH = 4
FLAGS = [
    # The smallest budget, so that the caches fill early and freed memory returns to the kernel immediately.
    "--memory-budget=32MiB",
    f"--snapshot-count={ENTRIES_PER_FLUSH}",
    "--snapshot-catchup-entries=2",
    "--auth-token-ttl=10",
    "--bcrypt-cost=4",
    "--backup-interval=10s",
    "--backup-keep=2",
    "--backup-retention=20s",
    "--metrics=extensive",
]


class Cluster(Members[Member]):
    """A restart resets a member's memory, and a Raft snapshot its state's files, so each member ages differently."""

    def __init__(self, dipper: Path, ports: list[int], directory: Path, logs: Path) -> None:
        super().__init__(on_loopback([dipper, *FLAGS], ports), directory, logs)
        self.undisturbed, self.paused, self.restarted = self.members
        self.archive = directory / "archive"
        password = directory / "password"
        password.write_text(PASSWORD)
        for member, name in zip(self.members, ["undisturbed", "paused", "restarted"], strict=True):
            member.name = name
            member.command += [
                f"--initial-root-password-file={password}",
                f"--backup-to={self.archive}",
                f"--backup-dir={self.backups_of(member)}",
            ]

    def backups_of(self, member: Member) -> Path:
        return self.directory / f"{member.name}-backups"

    def cpu_seconds(self, member: Member) -> float:
        """Reads the process's CPU clock, whose ID Linux derives from the process ID."""
        return time.clock_gettime(~self.processes[member].pid << 3 | 2)


def metrics(member: Member) -> dict[str, float]:
    """Returns the value of each series, by its name and labels."""

    def attempt() -> str:
        status, page = fetch(member.client_url + "/metrics", None, REQUEST_SECONDS_MAX, None)
        require(status == 200, f"{member.name}: /metrics: {page}")
        return page

    lines = wait_for("the metrics", attempt, STEP_SECONDS_MAX).splitlines()
    series = (line.rpartition(" ") for line in lines if line and not line.startswith("#"))
    return {name: float(value) for name, _, value in series}


class Session:
    """A user's connection to one member. It logs in when it has no valid token."""

    def __init__(self, member: Member, user: str = "root") -> None:
        self.member, self.user = member, user
        self.channel = grpc.insecure_channel(member.client_url.removeprefix("http://"), CHANNEL_OPTIONS)
        self.token = ""

    def close(self) -> None:
        self.channel.close()

    def call(self, method: str, request: Message) -> Message:
        """Repeats a request such as `KV.Put` until it succeeds."""
        return wait_for(method, lambda: self.attempt(method, request), STEP_SECONDS_MAX, interval=0.02)

    def attempt(self, method: str, request: Message) -> Message:
        try:
            return self.begin(method, request)
        except grpc.RpcError as error:
            raise self.failed(method, error) from None

    def begin(self, method: str, request: Message | Iterable[Message], timeout: float = REQUEST_SECONDS_MAX) -> Any:
        """Returns the response, or the stream of responses. Raises gRPC's errors."""
        if not self.token:
            login = rpc_pb2.AuthenticateRequest(name=self.user, password=PASSWORD)
            self.token = rpc_pb2_grpc.AuthStub(self.channel).Authenticate(login, timeout=REQUEST_SECONDS_MAX).token
        service, name = method.split(".")
        stub = getattr(rpc_pb2_grpc, f"{service}Stub")(self.channel)
        return getattr(stub, name)(request, timeout=timeout, metadata=[("token", self.token)])

    def failed(self, method: str, error: Any) -> NotYet:
        if error.code() == grpc.StatusCode.UNAUTHENTICATED:
            self.token = ""
        return NotYet(f"{self.member.name}: {method}: {error.code().name}: {error.details()}")
