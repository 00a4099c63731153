"""Runs one event on a new cluster, under all loads."""

import time
from collections.abc import Callable
from contextlib import ExitStack, closing, suppress

from lib.common import (
    Failure,
    check_alive,
    require,
    wait_until,
)

from . import judge
from .balancer import Balancer
from .cluster import Cluster
from .events import EVENTS, Scene
from .loads import LEASE_SECONDS, TIMEOUT_SECONDS, Application, Load

# A load has warmed up when this many consecutive requests succeed within WARM_LATENCY_SECONDS_MAX each.
WARM_REQUESTS, WARM_LATENCY_SECONDS_MAX = 10, 0.25


def run_trial(
    store: str, name: str, cluster: Cluster, balancer: Balancer, hosts: list[Application]
) -> list[judge.Cell]:
    """Returns one cell for each host. The loads are new, so that no reconnect backoff is left from an earlier event."""
    event = EVENTS[name]
    victim = cluster.members[event.victim]
    endpoints = sorted(cluster.members, key=lambda machine: machine is not victim)
    with closing(cluster), ExitStack() as running:
        cluster.form()
        event.prepare(cluster)
        running.enter_context(balancer.running(cluster.logs))
        with balancer.pinned_to(victim):
            loads = [running.enter_context(closing(Load(host, endpoints, cluster.logs))) for host in hosts]
            scene = Scene(cluster, balancer, victim, loads)
            wait_until("the loads to start", lambda: check_started(scene))
        wait_until("the leader to be m0", lambda: cluster.move_leader(cluster.members[0]))

        start = time.time()
        event.run(scene)
        finished = time.time()
        # A lease whose renewals have stopped expires during this wait.
        settle(
            loads, lambda load: load.has_progressed(finished) and judge.is_complete(load, finished), LEASE_SECONDS + 2
        )
        end = time.time()
        settle(loads, lambda load: judge.is_complete(load, end), TIMEOUT_SECONDS + judge.WATCH_DELAY_SECONDS_MAX)

        cluster.check_running()
        leader = cluster.leader()
        cells = []
        for load in loads:
            check_alive(load.process, load.errors)
            cell = judge.Cell(store, name, load.host.topology, load.host.client)
            cell.has_recovered = load.read().has_progressed(finished)
            judge.fill(cell, load, leader, start, end)
            cells.append(cell)
        return cells


def check_started(scene: Scene) -> bool:
    """Raises `NotYet` unless all loads are warm and connected to the victim."""
    for load in scene.loads:
        check_alive(load.process, load.errors)
        require(load.read().has_progressed(0), f"{load.host.name} has made no progress")
        last = max(load.requests)
        recent = [load.requests.get(number) for number in range(last - WARM_REQUESTS, last)]
        is_warm = all(
            each and not each.error and each.finished - each.sent < WARM_LATENCY_SECONDS_MAX for each in recent
        )
        require(is_warm, f"the requests of {load.host.name} fail or are slow")
    balanced = sum(load.host.topology == "balancer" for load in scene.loads)
    require(int(scene.balancer.statistics(scene.victim)["scur"]) >= balanced, "the load balancer avoids the victim")
    for host in (load.host for load in scene.loads):
        # dipper-client chooses its members by latency.
        if host.topology == "all" and host.client != "dipper-client":
            require(host.is_connected_to(scene.victim.address), f"{host.name} is not connected to the victim")
    return True


def settle(loads: list[Load], condition: Callable[[Load], bool], seconds: float) -> None:
    """Waits until all loads meet `condition`. After a timeout, the cells show what is missing."""
    with suppress(Failure):
        wait_until("the loads", lambda: all(condition(load.read()) for load in loads), seconds)
