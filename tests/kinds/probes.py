"""Starts the probes, which are client programs that print what they receive.

A probe takes the arguments `URL,URL,... PREFIX` and runs until it is killed. Every 200 ms it writes and reads the key
PREFIX + `busy`. It holds a lease with a TTL of 6 s, and watches the key PREFIX + NAME for each name in WATCHES. It
recreates a lease or a watch that has ended. Each line of its output starts with the Unix time in milliseconds,
followed by one of these:

    ok read|write|renewal|NAME          a request succeeded, or a watch delivered events
    status SUBJECT CODE TEXT            an attempt or a stream ended with this gRPC status; the library may retry it
    failed SUBJECT CODE TEXT            the application's call returned this error
    http STATUS CODE                    the HTTP status that came with an error (JSON only)
    empty NAME                          a watch delivered a response without events, other than its creation or end
    canceled CREATED COMPACTED REASON   the server canceled a watch; the flags are `true` or `false`
    gave-up CODE TEXT                   the library ended a watch instead of resuming it (Go and Node only)
    lease-lost
    number FIELD VALUE                  the largest magnitude so far of a response's field
    wrong-compare                       a compare with the key's current revision failed (JSON only)

SUBJECT is read, write, watch, hasleader-watch or keep-alive.
"""

import os
import subprocess
from pathlib import Path

from availability.loads import BUILT, SOURCES
from availability.network import Host
from lib.common import REPOSITORY, check_alive, spawn

# Only `progress` sets `progress_notify`, and in Go and Python also `hasleader`. The last event of `compacted` precedes
# a compaction, and that of `quiet` follows it.
WATCHES = ("busy", "quiet", "compacted", "progress")
STREAMS = ("watch", "hasleader-watch", "keep-alive")
# In the order in which they start. Behind nginx, each then opens its streams on connections that an earlier one used.
COMMANDS = {
    "node": ["env", f"NODE_PATH={BUILT}/node/node_modules", "node", f"{SOURCES}/node/probe.js"],
    "go": [f"{BUILT}/go/probe"],
    "grpcio": ["env", f"PYTHONPATH={BUILT}/grpcio", f"{BUILT}/grpcio/bin/python", "-B", f"{SOURCES}/grpcio/probe.py"],
    "lua": ["luajit", f"{SOURCES}/lua/probe.lua"],
}


def build() -> None:
    subprocess.run([REPOSITORY / "tests/clients/run", "--build", "node", "grpcio"], check=True)
    command = ["go", "build", "-o", *COMMANDS["go"], "./probe"]
    subprocess.run(command, cwd=SOURCES / "go", env=os.environ | {"CGO_ENABLED": "0"}, check=True)


class Probe:
    """A running probe. Its output is in LOGS/LIBRARY.ROUTE.out."""

    def __init__(self, host: Host, library: str, endpoints: list[str], logs: Path) -> None:
        self.name, self.prefix = host.name, f"{host.name}/"
        self.output, self.errors = logs / f"{self.name}.out", logs / f"{self.name}.err"
        command = [*host.enter, *COMMANDS[library], ",".join(endpoints), self.prefix]
        self.process = spawn(self.output, *command, errors=self.errors)
        self.offset = 0

    def close(self) -> None:
        self.process.kill()
        self.process.wait()

    def mark(self) -> None:
        """Makes the other methods ignore the output so far."""
        self.offset = self.output.read_bytes().rfind(b"\n") + 1

    def successes(self) -> set[str]:
        return {fields[1] for fields in self.lines() if fields[0] == "ok"}

    def has_lost_a_stream(self) -> bool:
        return any(fields[0] == "status" and fields[1] in STREAMS for fields in self.lines())

    def lines(self) -> list[list[str]]:
        check_alive(self.process, self.errors)
        return read_lines(self.output, self.offset)


def read_lines(output: Path, offset: int = 0) -> list[list[str]]:
    """Returns the fields of each complete line, without its time."""
    lines = output.read_bytes()[offset:].decode(errors="replace").split("\n")[:-1]
    return [line.split()[1:] for line in lines]
