"""Keeps the test's Kubernetes away from the host.

The test runs as process 1 of new PID, mount, network, cgroup, IPC and UTS namespaces. When it exits, for whatever
reason, the kernel ends its processes and drops its mounts and interfaces. That leaves the cgroups, which the parent
process removes. The network namespace has no interface to the host.
"""

import os
import shlex
import signal
import socket
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

from lib.common import NotYet, run, wait_for

CGROUPS = Path("/sys/fs/cgroup")
# The kubelet writes these unless they have these values. No namespace covers them, so it gets files in their place.
KERNEL_SETTINGS = {
    "vm/overcommit_memory": 1,
    "vm/panic_on_oom": 0,
    "kernel/panic": 10,
    "kernel/panic_on_oops": 1,
    "kernel/keys/root_maxkeys": 1_000_000,
    "kernel/keys/root_maxbytes": 25_000_000,
}


class Hierarchy(NamedTuple):
    """A cgroup v1 hierarchy, and this process's cgroup in it."""

    controllers: str
    mount_point: Path
    own: str


def run_inside(command: list[str], name: str) -> int:
    """Runs `command` in new namespaces and in new cgroups called `name`, and returns its exit code."""
    for stop in (signal.SIGTERM, signal.SIGHUP):
        signal.signal(stop, signal.default_int_handler)
    with start_inside(command, name) as child:
        return child.wait()


@contextmanager
def start_inside(command: list[str], name: str) -> Iterator[subprocess.Popen[bytes]]:
    """Like `run_inside`, but yields the parent of the new process 1, and kills both at the end of the block."""
    # With cgroup v2, a cgroup that has processes cannot delegate controllers, so the new one is below the root.
    parents = [each.mount_point / each.own.lstrip("/") for each in v1_hierarchies()] or [CGROUPS]
    cgroups = [parent / name for parent in parents]

    namespaces = ["--pid", "--mount", "--net", "--ipc", "--uts", "--mount-proc", "--kill-child"]
    # Only process 1 joins the cgroups. They become the roots of its cgroup namespace.
    join = "".join(f"echo 0 >{shlex.quote(str(cgroup))}/cgroup.procs && " for cgroup in cgroups)
    enter = ["sh", "-c", join + 'exec unshare --cgroup "$@"', "sh"]
    try:
        for cgroup in cgroups:
            create_cgroup(cgroup)
        unshare = ["setpriv", "--pdeathsig", "KILL", "unshare", *namespaces, *enter, *command]
        with subprocess.Popen(unshare, start_new_session=True) as child:
            try:
                yield child
            finally:
                child.kill()
    finally:
        wait_for("the test's processes to exit", lambda: remove_cgroups(cgroups), timeout=60)


def become_init() -> None:
    """Forks, and returns in the child. The parent reaps orphans, such as containerd's shims, until the child exits."""
    child = os.fork()
    while child:
        exited, status = os.wait()
        if exited == child:
            os._exit(0 if status == 0 else 1)


def furnish(state: Path, logs: Path, hostname: str, nameserver: str) -> None:
    """Gives the namespaces the directories, cgroup mounts and kernel settings that a Kubernetes node needs."""
    socket.sethostname(hostname)
    # The mounts are private by now. The kubelet and containerd need them shared, which stays within this namespace.
    run("mount", "--make-rshared", "/")
    mount_cgroups()
    resolver = Path("/etc/resolv.conf").resolve()
    run("mount", "-t", "tmpfs", "tmpfs", "/run")
    if resolver.is_relative_to("/run"):
        resolver.parent.mkdir(parents=True, exist_ok=True)
        resolver.touch()
    cover(resolver, f"nameserver {nameserver}\n")
    for setting, value in KERNEL_SETTINGS.items():
        cover(Path("/proc/sys", setting), f"{value}\n")
    for source, target in ((state, "/var/lib"), (logs, "/var/log")):
        source.mkdir(parents=True, exist_ok=True)
        run("mount", "--bind", source, target)
    run("ip", "link", "set", "lo", "up")
    Path("/proc/sys/net/ipv4/ip_forward").write_text("1")


def cover(target: Path, text: str) -> None:
    """Mounts a file with `text` over `target`."""
    source = Path("/run", f"cover-{target.name}")
    source.write_text(text)
    run("mount", "--bind", source, target)


def v1_hierarchies() -> list[Hierarchy]:
    """Returns the mounted cgroup v1 hierarchies. There are none on a host with only cgroup v2."""
    found = []
    for line in Path("/proc/self/cgroup").read_text().splitlines():
        _, controllers, own = line.split(":", 2)
        mount_point = CGROUPS / (controllers.removeprefix("name=") or "unified")
        if (mount_point / "cgroup.procs").exists():
            found.append(Hierarchy(controllers, mount_point, own))
    return found


def create_cgroup(cgroup: Path) -> None:
    cgroup.mkdir()
    if (cgroup / "tasks").exists():
        # A v1 cpuset accepts no process until it has CPUs and memory nodes.
        for setting in ("cpuset.cpus", "cpuset.mems"):
            if (cgroup / setting).exists():
                (cgroup / setting).write_text((cgroup.parent / setting).read_text())


def remove_cgroups(cgroups: list[Path]) -> None:
    for cgroup in cgroups:
        for directory, _, _ in os.walk(cgroup, topdown=False):
            try:
                os.rmdir(directory)
            except OSError as error:
                raise NotYet(str(error)) from None


def mount_cgroups() -> None:
    """Mounts the cgroups again, so that the test's own are the roots."""
    hierarchies = v1_hierarchies()
    run("umount", "--recursive", CGROUPS)
    if not hierarchies:
        run("mount", "-t", "cgroup2", "cgroup2", CGROUPS)
        (CGROUPS / "init").mkdir()
        for process in (CGROUPS / "cgroup.procs").read_text().split():
            (CGROUPS / "init/cgroup.procs").write_text(process)
        # A sandbox inside this one gets only the controllers that are enabled here.
        for controller in (CGROUPS / "cgroup.controllers").read_text().split():
            (CGROUPS / "cgroup.subtree_control").write_text(f"+{controller}")
        return
    run("mount", "-t", "tmpfs", "tmpfs", CGROUPS)
    for controllers, mount_point, _ in hierarchies:
        mount_point.mkdir()
        if controllers:
            options = f"none,{controllers}" if controllers.startswith("name=") else controllers
            run("mount", "-t", "cgroup", "-o", options, "cgroup", mount_point)
        else:
            run("mount", "-t", "cgroup2", "cgroup2", mount_point)
