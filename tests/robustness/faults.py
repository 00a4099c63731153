"""The faults. Each one shows that it took effect, and ends with all members running."""

import errno
import os
import re
import shutil
import signal
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from random import Random

from availability.cluster import Cluster, Machine
from availability.network import drop_packets, links_between
from lib.common import check, log, require, wait_for, wait_until


@dataclass
class Scene:
    cluster: Cluster
    random: Random
    # The binary that the members started with, and the one that an upgrade installs.
    first_binary: Path
    binary: Path

    def pick_victim(self) -> Machine:
        """Returns the leader in half of the cases, and otherwise a follower."""
        leader = self.cluster.leader()
        victim = self.random.choice([leader, leader, *self.peers_of(leader)])
        log(f"the victim is {victim.name}, and the leader {leader.name}")
        return victim

    def peers_of(self, machine: Machine) -> list[Machine]:
        return [other for other in self.cluster.members if other is not machine]

    def hold(self) -> None:
        """Lets a fault last. The shortest time ends before an election, and the longest after one."""
        time.sleep(self.random.uniform(0.3, 2.5))


def kill(scene: Scene) -> None:
    victim = scene.pick_victim()
    scene.cluster.stop(victim, how=signal.SIGKILL)
    scene.hold()
    scene.cluster.start(victim)


def kill_all(scene: Scene) -> None:
    scene.cluster.stop(*scene.cluster.members, how=signal.SIGKILL)
    scene.cluster.start()


def freeze(scene: Scene) -> None:
    victim = scene.pick_victim()
    scene.cluster.send(victim, how=signal.SIGSTOP)
    status = Path(f"/proc/{scene.cluster.processes[victim].pid}/status")
    wait_until(f"{victim.name} to stop", lambda: "T (stopped)" in status.read_text())
    scene.hold()
    scene.cluster.send(victim, how=signal.SIGCONT)


def partition(scene: Scene) -> None:
    """Cuts a member's peer links in one or both directions, or one link of the leader. Clients reach all members."""
    victim, leader = scene.pick_victim(), scene.cluster.leader()
    links = links_between([victim.peer_address], [peer.peer_address for peer in scene.peers_of(victim)])
    shapes = {
        "isolated": links,
        "outgoing": {(source, destination) for source, destination in links if source == victim.peer_address},
        "incoming": {(source, destination) for source, destination in links if destination == victim.peer_address},
        "one link": links_between([leader.peer_address], [scene.random.choice(scene.peers_of(leader)).peer_address]),
    }
    shape = scene.random.choice(["isolated", *shapes])
    log(f"the cut is: {shape}")
    with drop_packets(shapes[shape]):
        scene.hold()


def full_disk(scene: Scene) -> None:
    """Fills a member's disk, as another program would. Either store may exit then, and is started again."""
    cluster, victim = scene.cluster, scene.pick_victim()
    process, ballast = cluster.processes[victim], victim.data / "ballast"

    def has_noticed() -> bool:
        # Dipper frees its reserve, so one filling is not enough.
        fill(ballast)
        return not cluster.is_dipper or process.poll() is not None or metric(victim, "dipper_paused") == 1

    wait_until(f"{victim.name} to notice its full disk", has_noticed)
    scene.hold()
    ballast.unlink()
    wait_until(f"{victim.name} to resume or exit", lambda: process.poll() is not None or is_serving(victim))
    if process.poll() is not None:
        output = cluster.log_of(victim).read_text(errors="replace")
        check(os.strerror(errno.ENOSPC).lower() in output.lower(), f"{victim.name} exited, but not for lack of space")
        log(f"{victim.name} exited with {process.returncode}")
        cluster.start(victim)


def replacement(scene: Scene) -> None:
    """Replaces a member with an empty one at the same addresses."""
    cluster, victim = scene.cluster, scene.pick_victim()
    old = victim.member_id()
    cluster.stop(victim, how=signal.SIGKILL)
    for path in victim.data.iterdir():
        if path.is_dir():
            shutil.rmtree(path)
        else:
            path.unlink()
    if cluster.is_dipper:
        cluster.change_members("replace", victim.name, "--no-wait")
    else:
        cluster.change_members("remove", f"{old:x}")
        cluster.change_members("add", victim.name, f"--peer-urls={victim.peer_url}")
    cluster.start(victim)

    def is_replaced() -> bool:
        members = victim.call("cluster/member/list")["members"]
        return not any(member.get("isLearner") or int(member["ID"]) == old for member in members)

    wait_until("the new member's promotion", is_replaced)


def upgrade(scene: Scene) -> None:
    """Restarts each member with the new binary, in any order. For etcd, both binaries are the same."""
    cluster = scene.cluster
    for machine in scene.random.sample(cluster.members, len(cluster.members)):
        cluster.stop(machine, how=scene.random.choice([signal.SIGTERM, signal.SIGKILL]))
        machine.command[machine.command.index(scene.first_binary)] = scene.binary
        cluster.start(machine)
        cluster.await_ready(machine)
        await_writes(cluster)
    if cluster.is_dipper:
        wait_until("the cluster version to rise", lambda: all(map(has_newest_cluster_version, cluster.members)))


FAULTS: dict[str, Callable[[Scene], None]] = {
    "upgrade": upgrade,
    "kill": kill,
    "kill-all": kill_all,
    "freeze": freeze,
    "partition": partition,
    "full-disk": full_disk,
    "replacement": replacement,
}


def await_writes(cluster: Cluster, count: int = 50) -> None:
    """Waits until every member has applied `count` further revisions, so that no fault meets an idle cluster."""

    def revisions() -> list[int]:
        cluster.check_running()
        return [int(machine.call("maintenance/status")["header"]["revision"]) for machine in cluster.members]

    goal = max(wait_until("the members' revisions", revisions)) + count
    wait_for(f"revision {goal}", lambda: require(min(now := revisions()) >= goal, f"the members have {now}"), 60, 0.1)


def is_serving(machine: Machine) -> bool:
    return bool(machine.call("kv/range", timeout=1, key=b"key"))


def fill(ballast: Path) -> None:
    """Grows a file until its disk has no free block."""
    with ballast.open("ab") as file:
        while free := shutil.disk_usage(ballast).free:
            try:
                # Half at a time, because the member is writing too.
                os.posix_fallocate(file.fileno(), ballast.stat().st_size, max(free // 2, 4096))
            except OSError as error:
                if error.errno != errno.ENOSPC:
                    raise


def metric(machine: Machine, name: str) -> float:
    found = re.findall(rf"^{name} (\S+)$", machine.get("/metrics")[1], re.MULTILINE)
    require(found, f"{machine.name} has no metric {name}")
    return float(found[0])


def has_newest_cluster_version(machine: Machine) -> bool:
    return metric(machine, "dipper_cluster_version") == metric(machine, "dipper_cluster_version_supported")
