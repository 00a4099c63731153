"""A cluster of Dipper or etcd members, and an operator's actions on it."""

import signal
from pathlib import Path

from lib.common import run, wait_until
from lib.members import Member, Members

from .network import PEER_NETWORK, WORK, Host

CLIENT_PORT = 2379
METRICS_PORT = 2381
PASSWORD = "availability"


class Machine(Host, Member):
    """The host of a member, with separate client and peer addresses."""

    def __init__(self, index: int, zone: str) -> None:
        Host.__init__(self, f"m{index}", f"10.1.0.{10 + index}")
        self.zone, self.peer_address = zone, f"10.2.0.{10 + index}"
        Member.__init__(self, self.name, f"http://{self.address}:{CLIENT_PORT}", f"http://{self.peer_address}:2380")
        self.data = WORK / self.name
        self.add_interface(self.peer_address, PEER_NETWORK)

    def is_ready(self, query: str = "") -> bool:
        return self.get(f"/readyz{query}")[0] == 200


class Cluster(Members[Machine]):
    """One member on each machine. `form` leaves the leader on the first one."""

    def __init__(self, store: str, binary: Path, dipperctl: Path, machines: list[Machine], logs: Path) -> None:
        super().__init__(machines, WORK, logs)
        self.is_dipper, self.dipperctl = store == "dipper", dipperctl
        for machine in machines:
            flags = [f"--zone={machine.zone}", "--drain-delay=3s"] if self.is_dipper else []
            machine.command = [*machine.enter, binary, "--bcrypt-cost=4", *flags]

    def form(self) -> None:
        self.start()
        self.initial_state = "existing"
        self.await_ready(*self.members)
        wait_until("the leader to move", lambda: self.move_leader(self.members[0]))

    def enable_auth(self) -> None:
        leader = self.leader()
        leader.call("auth/user/add", name="root", password=PASSWORD)
        leader.call("auth/role/add", name="root")
        leader.call("auth/user/grant", user="root", role="root")
        leader.call("auth/enable")
        self.log_in()

    def log_in(self) -> None:
        """Gets a token for the test's own requests. An etcd member forgets tokens when it restarts."""
        first = self.members[0]
        first.headers = {}
        response = wait_until("a login", lambda: first.call("auth/authenticate", name="root", password=PASSWORD))
        for machine in self.members:
            machine.headers = {"Authorization": response["token"]}

    def term(self) -> int:
        return int(self.leader().call("maintenance/status")["raftTerm"])

    def stop(self, *machines: Machine, how: signal.Signals = signal.SIGTERM) -> None:
        self.send(*machines, how=how)
        self.await_exit(*machines)

    def await_ready(self, *machines: Machine) -> None:
        for machine in machines:
            wait_until(f"{machine.name} to be ready", machine.is_ready)

    def leader(self) -> Machine:
        """Waits for a leader. The members are asked in turn, so one round can miss a leader that is being moved."""
        return wait_until("a leader", lambda: next(filter(Machine.is_leader, self.processes), None))

    def move_leader(self, target: Machine) -> bool:
        """Requests a transfer unless `target` is the leader, and returns whether it is the leader afterwards."""
        if (leader := self.leader()) is not target:
            leader.call("maintenance/transfer-leadership", targetID=str(target.member_id()))
        return self.leader() is target

    def control(self, *arguments: str) -> str:
        """Runs dipperctl, which also works with etcd, against the running members."""
        endpoints = ",".join(machine.client_url for machine in self.processes)
        return run(self.dipperctl, f"--endpoints={endpoints}", "--command-timeout=20s", *arguments)

    def change_members(self, *arguments: str) -> None:
        """Runs `dipperctl member`. Both stores refuse changes until their members have been connected for 5 s."""
        wait_until(f"member {arguments[0]}", lambda: self.control("member", *arguments))
