"""Three hosts that form a cluster, and the test's own requests to it."""

import json
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass

from lib.common import Json, check, wait_for, wait_until

from .hosts import Host

SETTINGS = "/etc/default/dipper"


@dataclass
class Cluster:
    workstation: Host
    hosts: list[Host]

    def on_all(self, commands: str) -> None:
        with ThreadPoolExecutor() as pool:
            list(pool.map(lambda host: host.run(commands), self.hosts))

    def restart(self) -> None:
        self.on_all("sudo systemctl stop dipper")
        self.on_all("sudo systemctl start --no-block dipper")
        self.await_healthy()

    def ctl(self, arguments: str) -> str:
        """Runs dipperctl as root, independently of the variables that the pages have set."""
        endpoints = ",".join(f"https://{host.address}:2379" for host in self.hosts)
        return self.workstation.run(
            f"env -i dipperctl --endpoints {endpoints} --cacert ca.crt --cert root.crt --key root.key {arguments}"
        )

    def await_healthy(self) -> None:
        wait_for("all members to be healthy", lambda: self.ctl("endpoint health"), timeout=60, interval=0.1)

    def put(self, value: str) -> int:
        """Writes the test's key, and returns the revision."""
        return int(json.loads(self.ctl(f"put key {value} -w json"))["header"]["revision"])

    def value(self) -> str:
        return self.ctl("get key --print-value-only")

    def check_value(self, expected: str) -> None:
        self.await_healthy()
        found = self.value()
        check(found == expected, f"the cluster has {found!r} instead of {expected!r}")

    def await_value(self, expected: str) -> None:
        wait_until(f"the value {expected!r}", lambda: self.value() == expected)

    def members(self) -> list[Json]:
        return list(json.loads(self.ctl("member list -w json"))["members"])

    def member_id(self, name: str) -> int:
        return next(int(member["ID"]) for member in self.members() if member.get("name") == name)

    def await_replaced(self, old_id: int) -> None:
        def is_replaced() -> bool:
            voters = [member["ID"] for member in self.members() if member.get("name") and not member.get("isLearner")]
            return len(voters) == len(self.hosts) and old_id not in voters

        wait_until("the new member to replace the old one", is_replaced)
        self.await_healthy()
