"""Planned operations and faults of five members. Each starts on a new cluster whose leader is m0, in zone a."""

import os
import shutil
import signal
import time
from collections.abc import Callable
from contextlib import AbstractContextManager, suppress
from dataclasses import dataclass
from typing import NamedTuple

from lib.common import (
    Failure,
    require,
    wait_until,
)

from .balancer import Balancer
from .cluster import Cluster, Machine
from .delays import Disks
from .loads import LEASE_SECONDS, TIMEOUT_SECONDS, Load
from .network import cut, throttle

LEADER, FOLLOWER = 0, 2
BACKLOG_BYTES, BACKLOG_PUTS, SLOW_LINK_BYTES_PER_SECOND = 10_000_000, 100, 1_000_000
# etcd needs more than a minute on the slow link, so the limit is lifted after this time.
SLOW_LINK_SECONDS_MAX = 15
CUT_SECONDS = 8
ZONE_CUT_SECONDS = 15
# Longer than the load balancer's health checks need to notice a stopped member.
DOWN_SECONDS = 3
# Time in the drained state before and after a restart. A request that waits for a drained member times out in it.
DRAINED_SECONDS = TIMEOUT_SECONDS + 1
# Longer than the interval between lease renewals.
RENEWAL_SECONDS = LEASE_SECONDS / 3 + 0.5
# Longer than grpc-go's maximum reconnect backoff of 120 s.
RECONNECT_SECONDS_MAX = 150


@dataclass
class Scene:
    cluster: Cluster
    balancer: Balancer
    victim: Machine
    loads: list[Load]
    disks: Disks | None
    # The Unix time at which the event began.
    start: float = 0

    def hold_fault(self, seconds: float) -> None:
        """Dates the event from now, because setting up a fault takes a while on a busy machine, and sleeps."""
        self.start = time.time()
        time.sleep(seconds)

    def zone(self, name: str) -> list[Machine]:
        return [machine for machine in self.cluster.members if machine.zone == name]

    def isolate_victim(self) -> AbstractContextManager[None]:
        others = [machine.peer_address for machine in self.cluster.members if machine is not self.victim]
        return cut([self.victim.peer_address], others)

    def await_healthy(self) -> None:
        self.cluster.await_ready(*self.cluster.members)
        self.balancer.await_all_up()


def rolling_restart(scene: Scene) -> None:
    for machine in scene.cluster.members:
        scene.cluster.stop(machine)
        scene.cluster.start(machine)
        scene.await_healthy()


def slow_catch_up(scene: Scene) -> None:
    cluster, victim = scene.cluster, scene.victim
    cluster.stop(victim)
    for number in range(BACKLOG_PUTS):
        value = os.urandom(BACKLOG_BYTES // BACKLOG_PUTS)
        written = cluster.members[LEADER].call("kv/put", key=f"backlog/{number}".encode(), value=value)
    revision = int(written["header"]["revision"])

    def has_caught_up() -> bool:
        return int(victim.call("maintenance/status")["header"]["revision"]) >= revision

    started = time.monotonic()
    with throttle(victim.peer_address, SLOW_LINK_BYTES_PER_SECOND):
        cluster.start(victim)
        with suppress(Failure):
            wait_until("the catch-up", has_caught_up, SLOW_LINK_SECONDS_MAX)
    wait_until("the catch-up", has_caught_up)
    seconds = time.monotonic() - started
    require(seconds > 0.8 * BACKLOG_BYTES / SLOW_LINK_BYTES_PER_SECOND, f"the catch-up took only {seconds:.1f} s")
    scene.await_healthy()


def restart_cut_off(scene: Scene) -> None:
    scene.cluster.stop(scene.victim)
    with scene.isolate_victim():
        scene.cluster.start(scene.victim)
        time.sleep(CUT_SECONDS)
    scene.await_healthy()


def zone_stop(scene: Scene) -> None:
    leader, follower = scene.zone("a")
    scene.cluster.send(follower, how=signal.SIGTERM)
    time.sleep(0.005)
    scene.cluster.stop(leader)
    scene.cluster.await_exit(follower)
    time.sleep(1)
    scene.cluster.start(leader, follower)
    scene.await_healthy()


def removal(scene: Scene) -> None:
    scene.cluster.change_members("remove", f"{scene.victim.member_id():x}")
    scene.cluster.await_exit(scene.victim)


def replacement(scene: Scene) -> None:
    """Replaces a member with an empty one at the same addresses, so that the clients' endpoints stay valid."""
    cluster, victim = scene.cluster, scene.victim
    old = victim.member_id()
    cluster.stop(victim)
    shutil.rmtree(victim.data)
    if cluster.is_dipper:
        cluster.change_members("replace", victim.name, "--no-wait")
    else:
        cluster.change_members("remove", f"{old:x}")
        cluster.change_members("add", victim.name, f"--peer-urls={victim.peer_url}")
    cluster.start(victim)

    def is_replaced() -> bool:
        members = cluster.members[LEADER].call("cluster/member/list")["members"]
        return not any(member.get("isLearner") or int(member["ID"]) == old for member in members)

    wait_until("the new member's promotion", is_replaced)
    scene.await_healthy()


def zone_drain(scene: Scene) -> None:
    cluster, zone = scene.cluster, scene.zone("a")
    if cluster.is_dipper:
        try:
            cluster.control("zone", "drain", "a", "--timeout=8s")
        except Failure as error:
            # The command times out if a client stays, as Node's etcd3, jetcd and a client with one endpoint may.
            print(f"    {error}", flush=True)
            require(not any(machine.is_ready() for machine in zone), "zone a was not drained")
    else:
        wait_until("the leader to move", lambda: cluster.move_leader(cluster.members[FOLLOWER]))
    require(cluster.leader() not in zone, "the leader is still in zone a")
    time.sleep(DRAINED_SECONDS)
    cluster.stop(*zone)
    cluster.start(*zone)
    time.sleep(DRAINED_SECONDS)
    if cluster.is_dipper:
        await_drained_restart(zone)
        cluster.control("zone", "undrain", "a")
    scene.await_healthy()


def drained_zone_loss(scene: Scene) -> None:
    """Checks that clients no longer depend on a zone once `zone drain` has succeeded, and return after the undrain."""
    cluster, zone = scene.cluster, scene.zone("a")
    members = [machine.member_id() for machine in zone]
    go_loads = [load for load in scene.loads if load.host.client == "go"]

    def has_responded(since: float) -> bool:
        return any(load.read().heard_from.get(member, 0) > since for load in go_loads for member in members)

    require(has_responded(0) or not go_loads, "zone a did not serve the Go client before the drain")
    cluster.control("zone", "drain", "a", "--timeout=30s")
    # A load needs a moment to print a response that it has already received.
    drained = time.time() + 0.2
    time.sleep(RENEWAL_SECONDS)
    require(not has_responded(drained), "a drained member responded to the Go client after `zone drain` had returned")
    cluster.send(*zone, how=signal.SIGSTOP)
    time.sleep(RENEWAL_SECONDS)
    cluster.stop(*zone, how=signal.SIGKILL)
    cluster.start(*zone)
    await_drained_restart(zone)
    cluster.control("zone", "undrain", "a")
    undrained = time.time()
    wait_until("zone a to serve the Go client", lambda: has_responded(undrained) or not go_loads, RECONNECT_SECONDS_MAX)
    scene.await_healthy()


def await_drained_restart(zone: list[Machine]) -> None:
    wait_until("the drained members to restart", lambda: all(each.is_ready("?exclude=not_drained") for each in zone))
    require(not any(machine.is_ready() for machine in zone), "a drained member passes /readyz after its restart")


def follower_cut_off(scene: Scene) -> None:
    with scene.isolate_victim():
        time.sleep(CUT_SECONDS)
    scene.await_healthy()


def prefer_zone_a(cluster: Cluster) -> None:
    if cluster.is_dipper:
        wait_until("zone a to be preferred", lambda: cluster.control("zone", "prefer", "a"))


def zone_link_cut(scene: Scene) -> None:
    with cut(*([machine.peer_address for machine in scene.zone(name)] for name in "ab")):
        time.sleep(ZONE_CUT_SECONDS)
    scene.await_healthy()


def leader_kill(scene: Scene) -> None:
    scene.cluster.stop(scene.victim, how=signal.SIGKILL)
    time.sleep(DOWN_SECONDS)
    scene.cluster.leader()
    scene.cluster.start(scene.victim)
    scene.await_healthy()


class Event(NamedTuple):
    title: str
    run: Callable[[Scene], None]
    # The member that is first in each client's endpoints, and that has the load balancer's connections.
    victim: int
    # The usual duration on Dipper, for balancing shards.
    seconds: int
    is_planned: bool = True
    prepare: Callable[[Cluster], None] = lambda _: None
    # If not empty, the event runs only on Dipper, and only with these loads.
    only_loads: tuple[str, ...] = ()
    # The zone of each member.
    zones: str = "aabbc"
    topologies: tuple[str, ...] = ("all", "haproxy")
    is_grid: bool = False
    # Only the Go load can log in, so the other clients skip such an event.
    has_auth: bool = False
    # Further clients that run with all endpoints whenever the Go client does.
    go_variants: tuple[str, ...] = ()
    slows_disks: bool = False
    padding_bytes: int = 0
    # The duration of the fault, if the cluster has time to adapt to it.
    lasting_seconds: float = 0
    has_one_slow_member: bool = False
    # Such an event runs the Go client with the API server's settings, and no other client.
    is_about_silence: bool = False
    # In any other event, the guard must cut nothing.
    has_silent_member: bool = False


FIVE_MEMBER_EVENTS = {
    "rolling-restart": Event("Rolling restart", rolling_restart, LEADER, 32),
    "slow-catch-up": Event("Restart, then 10 MB to catch up at 1 MB/s", slow_catch_up, FOLLOWER, 25),
    "restart-cut-off": Event("Restart with the peer links down for 8 s", restart_cut_off, FOLLOWER, 18),
    "zone-stop": Event("SIGTERM to both members of the leader's zone", zone_stop, LEADER, 11),
    "removal": Event("Removal of the leader", removal, LEADER, 11),
    "replacement": Event("Replacement of a follower", replacement, FOLLOWER, 11),
    "zone-drain": Event("Drain and restart of the leader's zone", zone_drain, LEADER, 29),
    "drained-zone-loss": Event(
        "Drain, then SIGSTOP and `kill -9`", drained_zone_loss, LEADER, 25, only_loads=("go.all", "dipper-client.all")
    ),
    "follower-cut-off": Event("Follower cut off for 8 s", follower_cut_off, FOLLOWER, 15, is_planned=False),
    "zone-link-cut": Event(
        "Link between two zones cut for 15 s", zone_link_cut, FOLLOWER, 22, is_planned=False, prepare=prefer_zone_a
    ),
    "leader-kill": Event("`kill -9` of the leader", leader_kill, LEADER, 12, is_planned=False),
}
