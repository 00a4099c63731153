"""A cluster of either store, with the clients and tools through which rows use it."""

import base64
import random
import signal
import ssl
import tempfile
import time
from collections.abc import Callable, Iterable
from contextlib import ExitStack, closing
from dataclasses import dataclass
from pathlib import Path

import grpc  # type: ignore
from lib.common import fetch
from lib.members import Member, Members, on_loopback, reserved_ports
from lib.rpc import TIMEOUT_SECONDS, Change, Client, Message, batches, prefix

from .pipeline import Fields, Pipeline
from .results import DIPPER
from .tools import Tool, Tools
from .watching import WatchStream

START_SECONDS_MAX = 120
# The largest transactions of the `txn` scene need this limit.
FLAGS = ["--max-txn-ops=20000", "--log-level=error"]
# The reserve file would cost each of the many clusters 300 MiB of disk.
DIPPER_FLAGS = ["--preallocate=false"]


@dataclass(frozen=True)
class Programs:
    store: str
    server: Path
    ctl: Path
    # The tool for offline commands.
    utl: Path

    @staticmethod
    def beside(store: str, server: Path) -> "Programs":
        if store == DIPPER:
            return Programs(store, server, server.with_name("dipperctl"), server.with_name("dipperctl"))
        return Programs(store, server, server.with_name("etcdctl"), server.with_name("etcdutl"))


@dataclass(frozen=True)
class Size:
    n: int
    value_bytes: int


class TlsMember(Member):
    """A member that requires a client certificate. The paths are those of the CA, the certificate and its key."""

    def __init__(self, plain: Member, ca: Path, certificate: Path, key: Path) -> None:
        flags = [f"--trusted-ca-file={ca}", f"--cert-file={certificate}", f"--key-file={key}", "--client-cert-auth"]
        url = plain.client_url.replace("http:", "https:")
        super().__init__(plain.name, url, plain.peer_url, [*plain.command, *flags])
        self.ctl_flags = [f"--cacert={ca}", f"--cert={certificate}", f"--key={key}"]
        self.credentials = grpc.ssl_channel_credentials(ca.read_bytes(), key.read_bytes(), certificate.read_bytes())
        self.context = ssl.create_default_context(cafile=ca)
        self.context.load_cert_chain(certificate, key)

    def get(self, path: str) -> tuple[int, str]:
        return fetch(self.client_url + path, None, START_SECONDS_MAX, self.context)


class Store:
    """A cluster in a temporary directory. Its clients use the first member."""

    def __init__(self, programs: Programs, size: Size, members: int = 1) -> None:
        self.programs = programs
        self.n = size.n
        self.value_bytes = size.value_bytes
        self.resources = ExitStack()
        self.directory = Path(self.resources.enter_context(tempfile.TemporaryDirectory(prefix="dipper-costs-")))
        ports = self.resources.enter_context(reserved_ports(2 * members))
        flags = FLAGS + DIPPER_FLAGS if programs.store == DIPPER else FLAGS
        self.cluster = Members(on_loopback([programs.server, *flags], ports), self.directory)
        self.client = self.connect()
        self.random = random.Random(0)
        # A point in the history, which `mark_past` sets.
        self.old_revision = 0
        self.old_time = ""
        # The state of the current row, which `end_row` releases.
        self.run_number = 0
        self.tools = Tools(self.directory)
        self.streams: list[WatchStream] = []
        self.destination: Store | None = None
        self.cleanups: list[Callable[[], object]] = []

    @property
    def member(self) -> Member:
        return self.cluster.members[0]

    def pids(self) -> list[int]:
        """Returns the processes of the running members, including those of the destination."""
        return self.cluster.pids() + (self.destination.pids() if self.destination else [])

    def start(self) -> None:
        self.cluster.start()
        self.cluster.await_healthy(START_SECONDS_MAX)
        self.client.close()
        self.client = self.connect()
        self.client.revision()

    def stop(self, how: signal.Signals = signal.SIGTERM) -> None:
        self.client.close()
        self.cluster.send(*self.cluster.members, how=how)
        self.cluster.await_exit(*self.cluster.members)

    def kill(self) -> None:
        self.stop(signal.SIGKILL)

    def restart(self) -> None:
        self.stop()
        self.start()

    def add_destination(self) -> "Store":
        """Returns a second cluster for the current row, which is not started yet."""
        if self.destination:
            self.destination.close()
        self.destination = Store(self.programs, Size(self.n, self.value_bytes))
        return self.destination

    def end_row(self) -> bool:
        """Releases the row's resources. Returns whether that closed connections, which causes work in the member."""
        had_connections = bool(self.cleanups)
        self.tools.clear()
        self.streams = []
        while self.cleanups:
            self.cleanups.pop()()
        if self.destination:
            self.destination.close()
            self.destination = None
        return had_connections

    def close(self) -> None:
        with self.resources:
            self.resources.callback(self.cluster.kill)
            self.end_row()
            self.client.close()

    def connect(self) -> Client:
        return Client(self.member, self.member.credentials if isinstance(self.member, TlsMember) else None)

    def pipeline(self) -> Pipeline:
        """Returns a new connection as the client's user, which stays open until the end of the row."""
        pipeline = Pipeline(self.member.client_url, self.client.metadata)
        self.cleanups.append(pipeline.close)
        return pipeline

    def call_all(self, method: str, requests: Iterable[Fields], concurrency: int = 64) -> list[Message]:
        with closing(Pipeline(self.member.client_url, self.client.metadata)) as pipeline:
            return pipeline.call_all(method, requests, concurrency)

    def catch_up(self, watches: Iterable[Fields], events: int) -> list[Message]:
        """Creates the watches on a new connection, and closes it when it has received that many events."""
        with closing(Pipeline(self.member.client_url, self.client.metadata)) as pipeline:
            return WatchStream(pipeline, watches).await_events(events)

    def put(self, key: bytes, value: bytes = b"") -> int:
        """Returns the new revision."""
        return int(self.client.request("Put", key=key, value=value).header.revision)

    def put_each(self, changes: Iterable[Change], concurrency: int = 64) -> int:
        """Writes each key in its own revision, in no defined order. Returns the number of puts."""
        return len(self.call_all("Put", ({"key": key, "value": value} for key, value in changes), concurrency))

    def load(self, changes: Iterable[Change], lease: int = 0) -> None:
        """Writes distinct keys in large transactions."""
        for batch in batches(changes):
            self.client.write(batch, lease)

    def count(self, key_prefix: bytes) -> int:
        return int(self.client.range(**prefix(key_prefix), count_only=True).count)

    def compact(self) -> None:
        self.client.compact(self.client.revision())

    def value(self) -> bytes:
        """Returns random printable text of the scene's value size."""
        return base64.b64encode(self.random.randbytes(self.value_bytes * 3 // 4 + 1))[: self.value_bytes]

    def mark_past(self) -> None:
        """Records the current revision and time, for later reads of the history."""
        self.old_revision = self.client.revision()
        # Members record times in milliseconds, so no write may be close to this one.
        time.sleep(0.02)
        self.old_time = f"@{time.time():.3f}"
        time.sleep(0.02)

    def start_ctl(self, *arguments: object, stdin: bytes = b"") -> Tool:
        flags = [f"--endpoints={self.member.client_url}", f"--dial-timeout={START_SECONDS_MAX}s"]
        if isinstance(self.member, TlsMember):
            flags += self.member.ctl_flags
        return self.tools.start(self.programs.ctl, *flags, *arguments, stdin=stdin)

    def ctl(self, *arguments: object, stdin: bytes = b"") -> bytes:
        """Runs dipperctl or etcdctl, and returns its output."""
        return self.start_ctl(f"--command-timeout={TIMEOUT_SECONDS}s", *arguments, stdin=stdin).finish()

    def utl(self, *arguments: object) -> bytes:
        """Runs an offline command of dipperctl or etcdutl, and returns its output."""
        return self.tools.start(self.programs.utl, *arguments).finish()
