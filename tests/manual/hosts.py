"""Emulated hosts. Each has its own network, an in-memory overlay of this machine's root, and an operator's shell.

The scripts in `stubs` take the place of apt, sudo and systemctl.
"""

import os
import re
import select
import shutil
import subprocess
from pathlib import Path

from lib.common import REPOSITORY, check, require, run

OPERATOR_ID = 60123
COMMAND_SECONDS_MAX = 120
# A directory that all hosts share.
SHARE = "/mnt/share"
# These also hide a Dipper or etcd that is installed on this machine.
EMPTY_DIRECTORIES = (
    *("/dev", "/etc/default", "/etc/systemd/system", "/mnt", "/run", "/srv", "/tmp"),
    *("/var/backups", "/var/lib", "/var/log"),
)


def prepare(work: Path, programs: list[Path]) -> None:
    """Creates the bridge between the hosts, and the files that they all see in /test."""
    check(os.getpid() == 1, "this test changes mounts and networks: start it with tests/manual/run")
    os.umask(0o022)
    run("mount", "-t", "tmpfs", "tmpfs", work)
    run("ip", "link", "add", "hosts", "up", "type", "bridge")
    (work / "share").mkdir()
    (work / "test/programs").mkdir(parents=True)
    shutil.copytree(REPOSITORY / "deploy", work / "test/deploy")
    shutil.copytree(Path(__file__).with_name("stubs"), work / "test/bin")
    for program in programs:
        shutil.copy(program, work / "test" / ("bin" if program.name.startswith("etcd") else "programs"))
    # The dev build loads RocksDB from the build directory, which the hosts' users may be unable to read.
    (work / "test/lib").mkdir()
    for library in re.findall(r"=> (?!/lib|/usr/lib)(/\S+)", run("ldd", programs[0])):
        shutil.copy(library, work / "test/lib")
    run("chmod", "-R", "a+rX", work / "test")


class Host:
    def __init__(self, work: Path, name: str, number: int) -> None:
        self.name, self.address = name, f"10.0.0.{number}"
        self.root = work / name / "root"
        self.home = self.root / "srv/ops"
        self.mount_root(work)
        # The two capabilities serve the stub of sudo, and give no access to files.
        self.shell = subprocess.Popen(
            ["unshare", "--net", f"--root={self.root}", "--wd=/srv/ops"]
            + ["setpriv", f"--reuid={OPERATOR_ID}", f"--regid={OPERATOR_ID}", "--clear-groups"]
            + ["--inh-caps=+setuid,+setgid", "--ambient-caps=+setuid,+setgid", "bash"],
            env={"PATH": "/test/bin:/usr/sbin:/usr/bin:/sbin:/bin", "HOME": "/srv/ops", "USER": "ops"},
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )
        self.run("set -E -o pipefail; trap 'status=$?' ERR")
        run("ip", "link", "add", name, "up", "master", "hosts", "type", "veth", "peer", "eth0", "netns", str(self.shell.pid))
        self.run(f"sudo ip -batch - <<<'link set lo up\nlink set eth0 up\naddress add {self.address}/24 dev eth0'")

    def mount_root(self, work: Path) -> None:
        upper, scratch = self.root.with_name("upper"), self.root.with_name("scratch")
        for directory in (self.root, upper, scratch):
            directory.mkdir(parents=True)
        run("mount", "-t", "overlay", "overlay", "-o", f"lowerdir=/,upperdir={upper},workdir={scratch}", self.root)
        run("mount", "-t", "proc", "proc", self.path("/proc"))
        for path in EMPTY_DIRECTORIES:
            run("mount", "--mkdir", "-t", "tmpfs", "-o", "mode=755", "tmpfs", self.path(path))
        self.path("/tmp").chmod(0o1777)
        self.path("/dev/fd").symlink_to("/proc/self/fd")
        for device in ("/dev/null", "/dev/urandom"):
            self.path(device).touch()
            run("mount", "--bind", device, self.path(device))
        run("mount", "--mkdir", "--bind", work / "test", self.path("/test"))
        run("mount", "--mkdir", "--bind", work / "share", self.path(SHARE))
        self.append("/etc/ld.so.conf.d/00-test.conf", "/test/lib\n")
        run("chroot", self.root, "ldconfig", "-X")
        self.append("/etc/passwd", f"ops:x:{OPERATOR_ID}:{OPERATOR_ID}::/srv/ops:/bin/bash\n")
        self.home.mkdir(mode=0o700)
        os.chown(self.home, OPERATOR_ID, OPERATOR_ID)

    def run(self, commands: str) -> str:
        """Types commands into the operator's shell, and returns their output. Raises NotYet if any of them fails."""
        assert self.shell.stdin and self.shell.stdout
        print(f"status=0; {{ {commands}\n}} </dev/null >/tmp/output 2>&1; echo $((status | $?))", file=self.shell.stdin, flush=True)
        is_done = select.select([self.shell.stdout], [], [], COMMAND_SECONDS_MAX)[0]
        status = self.shell.stdout.readline().strip() if is_done else ""
        output = self.path("/tmp/output").read_text()
        check(status, f"{commands!r} did not finish on {self.name}:\n{output}")
        require(status == "0", f"{commands!r} failed on {self.name}:\n{output}")
        return output.strip()

    def path(self, path: str) -> Path:
        return self.root / path.lstrip("/")

    def append(self, path: str, text: str) -> None:
        with self.path(path).open("a") as file:
            file.write(text)

    def send(self, name: str, hosts: list["Host"]) -> None:
        """Copies a file between home directories. As with scp, the operator must be able to read it."""
        self.run(f"test -r {name}")
        for host in hosts:
            if host is not self:
                os.chown(shutil.copy(self.home / name, host.home), OPERATOR_ID, OPERATOR_ID)

    def new_disk(self) -> str:
        """Returns the arguments of `mount` for a directory that looks like a new ext4 file system."""
        disk = self.run("sudo mktemp -d /mnt/disk-XXXXXX")
        self.run(f"sudo chmod 755 {disk}; sudo mkdir -m 700 {disk}/lost+found")
        return f"--bind {disk}"
