"""The events. Each starts on a new cluster of three members whose leader is m0, and fails if it has no effect."""

import shutil
import signal
import time
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

from availability.cluster import Cluster, Machine
from availability.network import WORK, cut
from lib.common import Failure, check, run, wait_until

from .probes import Probe

# Time for the clients to meet a state of the cluster.
PAUSE_SECONDS = 2
BLIP_SECONDS = 1.5
# Longer than the request timeout of either store, and than a member without a leader keeps a `hasleader` stream.
OUTAGE_SECONDS = 8
# The step that etcd's manual suggests for a restore.
REVISION_BUMP = 1_000_000_000


class Scene(NamedTuple):
    cluster: Cluster
    probes: list[Probe]
    etcdutl: Path

    def await_lost_streams(self, of: Callable[[list[bool]], bool]) -> None:
        """Waits until a stream has ended for `any` or `all` of the probes."""
        wait_until("the event to end streams", lambda: of([probe.has_lost_a_stream() for probe in self.probes]))


def rolling_restart(scene: Scene) -> None:
    for machine in scene.cluster.members:
        scene.cluster.stop(machine)
        start(scene.cluster, machine)
    scene.await_lost_streams(all)


def drain(scene: Scene) -> None:
    """Drains the leader's zone, and restarts its member. etcd can only move the leader."""
    cluster, (leader, follower, _) = scene.cluster, scene.cluster.members
    if cluster.is_dipper:
        try:
            cluster.control("zone", "drain", leader.zone, "--timeout=8s")
        except Failure as error:
            # The command times out if a client stays, as nginx does.
            check(not leader.is_ready(), f"the zone was not drained: {error}")
    else:
        wait_until("the leader to move", lambda: cluster.move_leader(follower))
    check(cluster.leader() is not leader, "the leader is still in the drained zone")
    time.sleep(PAUSE_SECONDS)
    cluster.stop(leader)
    cluster.start(leader)
    wait_until("the restart", lambda: leader.is_ready("?exclude=not_drained"))
    time.sleep(PAUSE_SECONDS)
    if cluster.is_dipper:
        cluster.control("zone", "undrain", leader.zone)
    cluster.await_ready(leader)
    scene.await_lost_streams(any)


def replacement(scene: Scene) -> None:
    """Removes the running leader, and adds an empty member at its addresses, first as a learner."""
    cluster, (victim, other, _) = scene.cluster, scene.cluster.members
    old = victim.member_id()

    def is_removed() -> bool:
        # The removal can take effect although its response is lost.
        if any(int(member["ID"]) == old for member in other.call("cluster/member/list")["members"]):
            other.call("cluster/member/remove", 20, ID=str(old))
        return True

    wait_until("the removal", is_removed)
    cluster.await_exit(victim)
    shutil.rmtree(victim.data)
    cluster.change_members("add", victim.name, "--learner", f"--peer-urls={victim.peer_url}")
    cluster.start(victim)
    new = wait_until("the learner to start", victim.member_id)
    check(new != old, "the member kept its ID")
    time.sleep(PAUSE_SECONDS)
    wait_until("the promotion", lambda: other.call("cluster/member/promote", ID=str(new)))
    cluster.await_ready(victim)
    scene.await_lost_streams(any)


def blip(scene: Scene) -> None:
    """Cuts off a follower briefly, and then the leader until it has been replaced."""
    cluster = scene.cluster
    first_term = cluster.term()
    for victim in (cluster.members[2], cluster.members[0]):
        others = [machine for machine in cluster.members if machine is not victim]
        with cut([victim.peer_address], [machine.peer_address for machine in others]):
            time.sleep(BLIP_SECONDS)
            await_leader_among(others)
        cluster.await_ready(*cluster.members)
        time.sleep(PAUSE_SECONDS)
    check(cluster.term() > first_term, "the blips caused no election")


def crash(scene: Scene) -> None:
    cluster, (victim, *others) = scene.cluster, scene.cluster.members
    cluster.stop(victim, how=signal.SIGKILL)
    await_leader_among(others)
    time.sleep(PAUSE_SECONDS)
    start(cluster, victim)
    scene.await_lost_streams(any)


def recovery(scene: Scene) -> None:
    """Loses two members for good, and makes the third the cluster as its store's manual says."""
    cluster, (survivor, *lost) = scene.cluster, scene.cluster.members
    before = revision(survivor)
    cluster.stop(*lost, how=signal.SIGKILL)
    time.sleep(OUTAGE_SECONDS)
    cluster.members = [survivor]
    if cluster.is_dipper:
        cluster.control("recover", "--yes")
    else:
        restore_etcd(scene, survivor)
    cluster.await_ready(survivor)
    check(revision(survivor) >= before + REVISION_BUMP, "the recovery did not raise the revision")
    scene.await_lost_streams(all)


def restore_etcd(scene: Scene, survivor: Machine) -> None:
    scene.cluster.stop(survivor)
    old = survivor.data.rename(WORK / "before-restore")
    run(
        *(scene.etcdutl, "snapshot", "restore", old / "member/snap/db", "--skip-hash-check"),
        *(f"--bump-revision={REVISION_BUMP}", "--mark-compacted"),
        *(f"--name={survivor.name}", f"--data-dir={survivor.data}"),
        f"--initial-cluster={survivor.name}={survivor.peer_url}",
        f"--initial-advertise-peer-urls={survivor.peer_url}",
    )
    scene.cluster.start(survivor)


def start(cluster: Cluster, machine: Machine) -> None:
    cluster.start(machine)
    cluster.await_ready(machine)
    time.sleep(PAUSE_SECONDS)


def await_leader_among(machines: list[Machine]) -> None:
    wait_until("an election", lambda: any(machine.is_leader() for machine in machines))


def revision(machine: Machine) -> int:
    status = wait_until(f"the status of {machine.name}", lambda: machine.call("maintenance/status"))
    return int(status["header"]["revision"])


EVENTS: dict[str, Callable[[Scene], None]] = {
    "rolling-restart": rolling_restart,
    "drain": drain,
    "replacement": replacement,
    "blip": blip,
    "crash": crash,
    "recovery": recovery,
}
