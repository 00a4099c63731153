"""The grid: short and partial faults of the leader, a follower or all of three members."""

import os
import signal
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from functools import partial
from typing import NamedTuple

from lib.common import check

from .cluster import Machine
from .delays import delay_packets
from .events import FOLLOWER, LEADER, Event, Scene, leader_kill
from .loads import TOPOLOGIES
from .network import Links, drop_packets, links_between, throttle, throttle_statistics

TARGETS = {"leader": "Leader", "follower": "Follower", "all": "All"}
# Leadership has 10 s to leave a member with a slow disk or process, and the latency is measured after that.
SLOW_SECONDS = 13
# gRPC's keepalive needs 12 s to give up on a connection, and a later request 5 s to time out.
FROZEN_SECONDS = 20
# The time for which a member runs between two pauses.
RUNNING_SECONDS = 0.02
# With this padding, the four Go loads write 160 kB/s.
PADDING_BYTES, WIDE_KB_PER_SECOND, NARROW_KB_PER_SECOND = 4000, 1000, 50
# The usual time before and after the fault.
OVERHEAD_SECONDS = 8
# These also run without authentication, and then with every client.
SAMPLE = ("follower-cut-1.5s", "follower-cut-8s", "leader-cut-1.5s", "all-cut-1.5s", "follower-disk-hung")


class Fault(NamedTuple):
    name: str
    title: str
    # Returns after the fault has healed. Fails if it had no effect.
    inject: Callable[[Scene, list[Machine]], None]
    seconds: float = SLOW_SECONDS
    slows_disks: bool = False
    padding_bytes: int = 0


def events() -> dict[str, Event]:
    grid = {f"{target}-{fault.name}": event_of(target, fault) for target in TARGETS for fault in faults()}
    killed = Fault("killed", "`kill -9`", lambda scene, _: leader_kill(scene), 4)
    frozen = Fault("frozen", f"frozen for {FROZEN_SECONDS} s", partial(pause, FROZEN_SECONDS), FROZEN_SECONDS)
    grid["leader-killed"] = event_of("leader", killed)
    grid["leader-frozen"] = event_of("leader", frozen)._replace(go_variants=("go-keepalive",))
    for name in SAMPLE:
        grid[f"{name}-no-auth"] = grid[name]._replace(title=f"{grid[name].title}, no login", has_auth=False)
    return grid


def faults() -> Iterator[Fault]:
    for seconds in (0.3, 0.7, 1.5, 3, 8):
        yield Fault(f"cut-{seconds}s", f"cut for {seconds} s", partial(lose, 100, seconds), seconds)
    for percent in (1, 10, 40):
        yield Fault(f"loss-{percent}", f"{percent}% loss", partial(lose, percent, SLOW_SECONDS))
    for ms in (10, 100):
        yield Fault(f"delay-{ms}ms", f"{ms} ms delay", partial(delay, ms / 1000))
    for name, rate in (("wide", WIDE_KB_PER_SECOND), ("narrow", NARROW_KB_PER_SECOND)):
        yield Fault(f"link-{name}", f"{rate:,} kB/s link", partial(limit_rate, rate), padding_bytes=PADDING_BYTES)
    for ms in (10, 100, 2000):
        yield Fault(f"disk-{ms}ms", f"{ms:,} ms fsync", partial(slow_disks, ms / 1000), slows_disks=True)
    yield Fault("disk-hung", "hung disk", partial(slow_disks, 2 * SLOW_SECONDS), slows_disks=True)
    for ms in (10, 200, 2000):
        yield Fault(f"pause-{ms}ms", f"{ms:,} ms pauses", partial(pause, ms / 1000))


def event_of(target: str, fault: Fault) -> Event:
    def run(scene: Scene) -> None:
        fault.inject(scene, scene.cluster.members if target == "all" else [scene.victim])
        scene.await_healthy()

    return Event(
        f"{TARGETS[target]}: {fault.title}",
        run,
        LEADER if target == "leader" else FOLLOWER,
        round(fault.seconds) + OVERHEAD_SECONDS,
        is_planned=False,
        is_grid=True,
        zones="abc",
        topologies=tuple(TOPOLOGIES),
        has_auth=True,
        slows_disks=fault.slows_disks,
        padding_bytes=fault.padding_bytes,
        lasting_seconds=fault.seconds if fault.seconds >= SLOW_SECONDS else 0,
        has_one_slow_member=fault.seconds == SLOW_SECONDS and target != "all",
    )


def peer_links(scene: Scene, machines: list[Machine]) -> Links:
    everyone = [machine.peer_address for machine in scene.cluster.members]
    return links_between([machine.peer_address for machine in machines], everyone)


def lose(percent: int, seconds: float, scene: Scene, machines: list[Machine]) -> None:
    with drop_packets(peer_links(scene, machines), percent, seconds):
        scene.hold_fault(seconds)


def delay(seconds: float, scene: Scene, machines: list[Machine]) -> None:
    with delay_packets(peer_links(scene, machines), seconds):
        scene.hold_fault(SLOW_SECONDS)


def limit_rate(kb_per_second: int, scene: Scene, machines: list[Machine]) -> None:
    ends = [(machine.peer_address, enter) for machine in machines for enter in ([], machine.enter)]
    with ExitStack() as limits:
        for address, enter in ends:
            limits.enter_context(throttle(address, kb_per_second * 1000, enter))
        scene.hold_fault(SLOW_SECONDS)
        statistics = [throttle_statistics(address, enter) for address, enter in ends]
    check(all(each["bytes"] for each in statistics), "a throttled link carried no traffic")
    if kb_per_second == NARROW_KB_PER_SECOND:
        check(any(each["overlimits"] for each in statistics), "the narrow link delayed no packet")


def slow_disks(seconds: float, scene: Scene, machines: list[Machine]) -> None:
    assert scene.disks, "the fault sets slows_disks"
    with scene.disks.slowed([scene.cluster.processes[machine].pid for machine in machines], seconds):
        scene.hold_fault(SLOW_SECONDS)


def pause(seconds: float, scene: Scene, machines: list[Machine]) -> None:
    """Stops the members for `seconds` at a time, at least once."""
    cluster = scene.cluster
    end = time.monotonic() + max(seconds, SLOW_SECONDS)
    while (left := end - time.monotonic()) > 0:
        cluster.send(*machines, how=signal.SIGSTOP)
        time.sleep(min(seconds, left))
        cluster.check_running()
        for machine in machines:
            state = os.waitid(os.P_PID, cluster.processes[machine].pid, os.WSTOPPED | os.WEXITED | os.WNOWAIT)
            check(state and state.si_code == os.CLD_STOPPED, f"{machine.name} did not stop")
        cluster.send(*machines, how=signal.SIGCONT)
        time.sleep(RUNNING_SECONDS)
