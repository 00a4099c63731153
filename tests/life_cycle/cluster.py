"""Three members with automatic membership, and the operator's actions on them."""

import os
import re
import secrets
import shutil
import signal
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

from lib.common import check, fetch, require, run, wait_for
from lib.members import Member, Members, on_loopback
from lib.rpc import BULK_FLAGS, Client

STEP_SECONDS_MAX = 1200
# The members share a busy machine, and an unplanned election would fail a write.
ELECTION_TIMEOUT = "--election-timeout=3000"


class Cluster(Members[Member]):
    def __init__(self, binary: Path, dipperctl: Path, ports: list[int], directory: Path, logs: Path) -> None:
        secret = directory / "join-secret"
        secret.write_text(secrets.token_hex())
        flags = [*BULK_FLAGS, ELECTION_TIMEOUT, f"--join-secret-file={secret}"]
        super().__init__(on_loopback([binary, *flags], ports), directory, logs)
        self.initial_state = "auto"
        self.dipperctl = dipperctl
        self.clients: dict[Member, Client] = {}

    @property
    def client(self) -> Client:
        return self.clients[self.members[0]]

    def ctl(self, *arguments: str | Path) -> str:
        """Runs dipperctl against the first member."""
        flags = [f"--endpoints={self.members[0].client_url}", f"--command-timeout={STEP_SECONDS_MAX}s"]
        return run(self.dipperctl, *flags, *arguments, timeout=STEP_SECONDS_MAX)

    def add_flag(self, flag: str) -> None:
        for member in self.members:
            member.command.append(flag)

    def start_ready(self, *members: Member) -> None:
        self.start(*members)
        self.await_ready()

    def await_ready(self) -> None:
        """Waits until all three members are voters and serve linearizable reads, and connects to them."""

        def attempt() -> None:
            self.check_running()
            for member in self.members:
                listed = member.call("cluster/member/list", linearizable=True)["members"]
                voters = [each for each in listed if not each.get("isLearner")]
                require(len(voters) == len(listed) == len(self.members), f"{member.name} lists {listed}")
                member.call("kv/range", key=b"-")

        wait_for("three voters", attempt, STEP_SECONDS_MAX)
        for client in self.clients.values():
            client.close()
        self.clients = {member: Client(member) for member in self.members}

    def stop(self, *members: Member) -> None:
        """Stops the members cleanly."""
        self.send(*members, how=signal.SIGTERM)
        for member in members:
            code = self.processes[member].wait(STEP_SECONDS_MAX)
            check(code == 0, f"{member.name} exited with {code} after SIGTERM")
        self.await_exit(*members)

    def destroy(self, *members: Member) -> None:
        """Kills the members and deletes their data."""
        self.check_running()
        self.send(*members, how=signal.SIGKILL)
        self.await_exit(*members)
        for member in members:
            shutil.rmtree(self.directory / member.name)

    def restore(self, *source: str | Path) -> None:
        """Runs `snapshot restore` for each member."""
        peers = ",".join(f"{member.name}={member.peer_url}" for member in self.members)

        def restore_member(member: Member) -> None:
            self.ctl(
                "snapshot",
                "restore",
                *source,
                f"--name={member.name}",
                f"--data-dir={self.directory / member.name}",
                f"--initial-cluster={peers}",
                f"--initial-advertise-peer-urls={member.peer_url}",
            )

        with ThreadPoolExecutor() as pool:
            list(pool.map(restore_member, self.members))

    def metric(self, name: str) -> list[float]:
        """Returns the metric of each member, or 0 where it is absent."""
        self.check_running()
        pages = [fetch(f"{member.client_url}/metrics", None, 60, None)[1] for member in self.members]
        matches = [re.search(rf"^{name} (\S+)$", page, re.MULTILINE) for page in pages]
        return [float(match[1]) if match else 0 for match in matches]

    def state_megabytes(self) -> list[int]:
        """Returns the disk space of each member's key-value state, which excludes its Raft log."""
        return [megabytes(self.directory / member.name / "kv") for member in self.members]

    def check_not_repaired(self) -> None:
        """Automatic membership replaces data that does not open, which would hide the faults that this suite seeks."""
        for member in self.members:
            for name in ("set-aside", "diverged"):
                check(not (self.directory / member.name / name).exists(), f"{member.name} moved its data to {name}/")


def megabytes(directory: Path) -> int:
    """Returns the size of the files below a directory that is in use, without reserved space. Hard links count once."""
    sizes = {}
    for parent, _, names in os.walk(directory):
        for name in set(names) - {"RESERVE"}:
            with suppress(FileNotFoundError):
                status = Path(parent, name).stat()
                sizes[status.st_ino] = status.st_size
    return sum(sizes.values()) // 1_000_000
