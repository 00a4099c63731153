"""Three members of a store that takes etcd's flags, Dipper or etcd."""

import pathlib, subprocess
from collections.abc import Sequence, Set

from lib.members import Member, Members, on_loopback

KILL_LEADER = pathlib.Path(__file__).resolve().parents[2] / "jepsen" / "scripts" / "kill-leader.sh"


class Store(Members[Member]):
    def __init__(self, binary: pathlib.Path, directory: pathlib.Path, ports: Sequence[int]) -> None:
        """Needs two ports for each member."""
        # In a session of its own: Ctrl-C ends this test, and the test ends the members.
        super().__init__(on_loopback(["setsid", "env", f"--chdir={directory}", binary], ports), directory)
        self.clients = [member.client_url for member in self.members]

    def move_leader_to(self, ports: Set[int]) -> None:
        """To a member that has one of these ports."""
        wanted = next(member for member in self.members if int(member.client_url.rpartition(":")[2]) in ports)
        leader = next(filter(Member.is_leader, self.members))
        if leader != wanted:
            leader.call("maintenance/transfer-leadership", targetID=str(wanted.member_id()))

    def kill_leader(self) -> Member:
        """Returns which member it was; another one leads by then."""
        pids = ",".join(map(str, self.pids()))
        endpoints = ",".join(client.removeprefix("http://") for client in self.clients)
        subprocess.run([KILL_LEADER, "--endpoints", endpoints, "--pids", pids], check=True, stdout=subprocess.DEVNULL)
        (killed,) = [member for member, process in self.processes.items() if process.poll() is not None]
        return killed
