"""A cluster of five Dipper or etcd members, and an operator's actions on it."""

import base64
import http.client
import json
import shutil
import signal
import subprocess
from pathlib import Path
from typing import Any

from .common import WORK, Failure, require, run, wait_for
from .network import PEER_NETWORK, Host

ZONES = "aabbc"
CLIENT_PORT = 2379


class Machine(Host):
    """The host of a member, with separate client and peer addresses."""

    def __init__(self, index: int) -> None:
        super().__init__(f"m{index}", f"10.1.0.{10 + index}")
        self.zone, self.peer_address = ZONES[index], f"10.2.0.{10 + index}"
        self.client_url, self.peer_url = f"http://{self.address}:{CLIENT_PORT}", f"http://{self.peer_address}:2380"
        self.data = WORK / f"{self.name}.data"
        self.add_interface(self.peer_address, PEER_NETWORK)

    def request(self, path: str, body: str | None = None, timeout: float = 5) -> tuple[int, bytes]:
        connection = http.client.HTTPConnection(self.address, CLIENT_PORT, timeout=timeout)
        try:
            connection.request("GET" if body is None else "POST", path, body)
            response = connection.getresponse()
            return response.status, response.read()
        except (OSError, http.client.HTTPException) as error:
            raise Failure(f"{self.name}: {path}: {error!r}") from None
        finally:
            connection.close()

    def call(self, method: str, **fields: object) -> Any:
        """Calls an RPC through the JSON gateway."""
        body = json.dumps(fields, default=lambda data: base64.b64encode(data).decode())
        status, response = self.request(f"/v3/{method}", body)
        require(status == 200, f"{self.name}: {method}: {response.decode()}")
        return json.loads(response)

    def is_ready(self, query: str = "") -> bool:
        return self.request(f"/readyz{query}", timeout=1)[0] == 200

    def is_leader(self) -> bool:
        status = self.call("maintenance/status")
        return bool(status.get("leader") == status["header"]["member_id"])

    def member_id(self) -> int:
        return int(self.call("maintenance/status")["header"]["member_id"])


class Cluster:
    """One member on each machine. `form` leaves the leader on the first one."""

    def __init__(self, store: str, binary: Path, dipperctl: Path, machines: list[Machine], logs: Path) -> None:
        self.is_dipper = store == "dipper"
        self.binary, self.dipperctl, self.machines, self.logs = binary, dipperctl, machines, logs
        self.processes: dict[Machine, subprocess.Popen[bytes]] = {}

    def form(self) -> None:
        self.start(*self.machines, state="new")
        self.await_ready(*self.machines)
        wait_for("the leader to move", lambda: self.move_leader(self.machines[0]))

    def close(self) -> None:
        self.stop(*self.processes, how=signal.SIGKILL)
        for machine in self.machines:
            shutil.rmtree(machine.data, ignore_errors=True)

    def start(self, *machines: Machine, state: str = "existing") -> None:
        for machine in machines:
            flags = {
                "name": machine.name,
                "data-dir": machine.data,
                "initial-cluster": ",".join(f"{each.name}={each.peer_url}" for each in self.machines),
                "initial-cluster-state": state,
                "listen-client-urls": machine.client_url,
                "advertise-client-urls": machine.client_url,
                "listen-peer-urls": machine.peer_url,
                "initial-advertise-peer-urls": machine.peer_url,
            }
            if self.is_dipper:
                flags |= {"zone": machine.zone, "drain-delay": "3s"}
            log = self.logs / f"{machine.name}.log"
            command = [str(self.binary), *(f"--{flag}={value}" for flag, value in flags.items())]
            self.processes[machine] = machine.spawn(command, log, log)

    def send(self, *machines: Machine, how: signal.Signals) -> None:
        for machine in machines:
            self.processes[machine].send_signal(how)

    def stop(self, *machines: Machine, how: signal.Signals = signal.SIGTERM) -> None:
        self.send(*machines, how=how)
        self.await_exit(*machines)

    def await_exit(self, *machines: Machine) -> None:
        for machine in machines:
            try:
                self.processes[machine].wait(40)
            except subprocess.TimeoutExpired:
                raise Failure(f"{machine.name} did not exit within 40 s") from None
            del self.processes[machine]

    def await_ready(self, *machines: Machine) -> None:
        for machine in machines:
            wait_for(f"{machine.name} to be ready", machine.is_ready)

    def leader(self) -> Machine:
        """Waits for a leader. The members are asked in turn, so one round can miss a leader that is being moved."""
        return wait_for("a leader", lambda: next(filter(Machine.is_leader, self.processes), None))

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
        wait_for(f"member {arguments[0]}", lambda: self.control("member", *arguments))
