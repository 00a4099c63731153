"""Three members of a store that takes etcd's flags, Dipper or etcd."""

import json, pathlib, subprocess, time, urllib.request
from collections.abc import Mapping, Sequence, Set
from typing import Any

KILL_LEADER = pathlib.Path(__file__).resolve().parents[2] / "jepsen" / "scripts" / "kill-leader.sh"
# For a member to start and to find a leader.
HEALTHY_SECONDS_MAX = 30


class Store:
    def __init__(self, binary: pathlib.Path, directory: pathlib.Path, ports: Sequence[int]) -> None:
        """Needs two ports for each member."""
        urls = [f"http://127.0.0.1:{port}" for port in ports]
        self.clients, peers = urls[::2], urls[1::2]
        self.directory = directory
        cluster = ",".join(f"m{i}={peer}" for i, peer in enumerate(peers))
        self.commands = [[str(binary), "--name", f"m{i}", "--data-dir", f"m{i}", "--initial-cluster", cluster,
                          "--listen-client-urls", client, "--advertise-client-urls", client,
                          "--listen-peer-urls", peer, "--initial-advertise-peer-urls", peer]
                         for i, (client, peer) in enumerate(zip(self.clients, peers))]
        self.processes: dict[int, subprocess.Popen[bytes]] = {}

    def start(self, *members: int) -> None:
        for member in members or range(len(self.commands)):
            with open(self.directory / f"m{member}.log", "ab") as log:
                # In a session of its own: Ctrl-C ends this test, and the test ends the members.
                self.processes[member] = subprocess.Popen(self.commands[member], cwd=self.directory, stdout=log,
                                                          stderr=log, start_new_session=True)

    def wait_healthy(self) -> None:
        deadline = time.monotonic() + HEALTHY_SECONDS_MAX
        for client in self.clients:
            while not is_healthy(client):
                if time.monotonic() > deadline:
                    raise SystemExit(f"the store's member at {client} is not healthy after {HEALTHY_SECONDS_MAX} s")
                time.sleep(0.05)

    def move_leader_to(self, ports: Set[int]) -> None:
        """To a member that has one of these ports."""
        members = {maintenance(client, "status")["header"]["member_id"]: client for client in self.clients}
        wanted = next(member for member, client in members.items() if int(client.rpartition(":")[2]) in ports)
        leader = maintenance(members[wanted], "status")["leader"]
        if leader != wanted:
            maintenance(members[leader], "transfer-leadership", {"targetID": wanted})

    def kill_leader(self) -> int:
        """Returns which member it was; another one leads by then."""
        pids = ",".join(str(process.pid) for _, process in sorted(self.processes.items()))
        endpoints = ",".join(client.removeprefix("http://") for client in self.clients)
        subprocess.run([KILL_LEADER, "--endpoints", endpoints, "--pids", pids], check=True, stdout=subprocess.DEVNULL)
        (killed,) = [member for member, process in self.processes.items() if process.poll() is not None]
        return killed


def maintenance(client: str, call: str, request: Mapping[str, str] = {}) -> Any:
    """The answer of the JSON gateway."""
    with urllib.request.urlopen(f"{client}/v3/maintenance/{call}", json.dumps(request).encode(), timeout=5) as answer:
        return json.load(answer)


def is_healthy(client: str) -> bool:
    try:
        with urllib.request.urlopen(f"{client}/health", timeout=1) as answer:
            return b'"true"' in answer.read()
    except OSError:
        return False
