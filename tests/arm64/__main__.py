"""Smoke-tests the arm64 build under qemu-user on an amd64 host: run ARM64_BINARIES AMD64_BINARIES.

Each directory has dipper and dipperctl. Three members write data as one architecture, are killed, and continue as the other.
"""

import json
import os
import pathlib
import select
import subprocess
import sys
import tempfile

from lib.common import check, run
from lib.members import Member, Members, on_loopback, reserved_ports

QEMU = ["qemu-aarch64", "-L", "/usr/aarch64-linux-gnu"]
WAIT_MAX_S = 180
# In byte order. Comparing signed chars, as on amd64, would sort the last key first.
KEYS = ["a", "z", "é"]


class Build:
    def __init__(self, name: str, directory: str, emulator: list[str]) -> None:
        self.name = name
        self.dipper = [*emulator, f"{directory}/dipper"]
        self.dipperctl = [*emulator, f"{directory}/dipperctl", "--dial-timeout=60s", "--command-timeout=60s"]


class Cluster(Members[Member]):
    def __init__(self, directory: pathlib.Path, ports: list[int]) -> None:
        super().__init__(on_loopback([], ports), directory)
        self.clients = [member.client_url for member in self.members]
        self.expected: list[str] = []

    def ctl(self, build: Build, member: int, *arguments: str) -> str:
        return run(*build.dipperctl, f"--endpoints={self.clients[member]}", *arguments, timeout=WAIT_MAX_S)

    def exercise(self, build: Build, prefix: str) -> None:
        """Puts a key through each member, and checks that every member has all keys so far and the same hash."""
        for member, key in enumerate(KEYS):
            # Large enough to be stored out of line.
            value = f"{prefix}{key}-" * 20_000
            self.ctl(build, member, "put", prefix + key, value)
            self.expected += [prefix + key, value]
        hashes = set()
        for member in range(3):
            check(self.ctl(build, member, "get", "", "--prefix").splitlines() == self.expected, f"m{member} has other keys")
            hashes.add(json.loads(self.ctl(build, member, "endpoint", "hashkv", "-w", "json"))[0]["HashKV"]["hash"])
        check(len(hashes) == 1, f"the members' hashes differ: {hashes}")

    def check_watch(self, build: Build) -> None:
        """Checks that a watch delivers a past event, and then a live one."""
        put = json.loads(self.ctl(build, 0, "put", "watched", "past", "-w", "json"))
        command = [*build.dipperctl, f"--endpoints={self.clients[1]}", "watch", "watched", f"--rev={put['header']['revision']}"]
        with subprocess.Popen(command, stdout=subprocess.PIPE) as watch:
            try:
                assert watch.stdout
                expect(watch.stdout.fileno(), b"PUT\nwatched\npast\n")
                self.ctl(build, 2, "del", "watched")
                expect(watch.stdout.fileno(), b"DELETE\nwatched\n\n")
            finally:
                watch.kill()


def expect(descriptor: int, expected: bytes) -> None:
    found = b""
    while len(found) < len(expected) and select.select([descriptor], [], [], WAIT_MAX_S)[0]:
        if not (more := os.read(descriptor, len(expected) - len(found))):
            break
        found += more
    check(found == expected, f"the watch printed {found!r}, not {expected!r}")


def main(arm64_directory: str, amd64_directory: str) -> None:
    check(os.uname().machine == "x86_64", "this test needs an amd64 host; on arm64, run make test")
    arm64, amd64 = Build("arm64", arm64_directory, QEMU), Build("amd64", amd64_directory, [])
    # The builds of the three members at each start of a cluster.
    for starts in ([[arm64] * 3, [arm64] * 3], [[amd64] * 3, [arm64] * 3, [arm64, amd64, amd64]]):
        with tempfile.TemporaryDirectory() as directory, reserved_ports(6) as ports:
            cluster = Cluster(pathlib.Path(directory), ports)
            for number, builds in enumerate(starts):
                for member, build in zip(cluster.members, builds):
                    member.command = [*build.dipper, "--election-timeout=5000"]
                with cluster.running(WAIT_MAX_S):
                    cluster.exercise(builds[0], str(number))
                    cluster.check_watch(builds[0])
                names = ", ".join(build.name for build in builds)
                print(f"ok: put, get and watch {'after a restart as' if number else 'in a new cluster of'} {names}", flush=True)


if __name__ == "__main__":
    if len(sys.argv) != 3:
        raise SystemExit(__doc__)
    main(*sys.argv[1:])
