"""Runs one event on a new cluster, under all loads."""

import time
from collections.abc import Callable
from contextlib import ExitStack, closing, suppress
from pathlib import Path
from typing import NamedTuple

from lib.common import (
    Failure,
    check_alive,
    require,
    wait_until,
)

from . import judge, silence, waiters
from .balancer import Balancer, nginx
from .catalog import EVENTS
from .cluster import METRICS_PORT, PASSWORD, Cluster, Machine
from .delays import Disks
from .events import Scene
from .loads import (
    CLIENTS,
    GRID_LEASES,
    LEASE_SECONDS,
    TIMEOUT_SECONDS,
    Application,
    Load,
)
from .network import WORK, set_up_router

# A load has warmed up when this many consecutive requests succeed within WARM_LATENCY_SECONDS_MAX each.
WARM_REQUESTS, WARM_LATENCY_SECONDS_MAX = 10, 0.25
# The minimum time for which requests are counted after a fault of the grid has healed.
AFTERMATH_SECONDS = 2
# A member that is no event's victim.
BYSTANDER = 1


class Trial(NamedTuple):
    title: str
    store: str
    event: str
    has_auth: bool
    # Pairs of a client and a topology.
    loads: list[tuple[str, str]]
    binary: Path
    dipperctl: Path
    # The load program of each language.
    programs: dict[str, list[str]]
    logs: Path | None


def run_trial(trial: Trial) -> list[judge.Cell]:
    """Returns one cell for each load. Must run in a new sandbox."""
    event = EVENTS[trial.event]
    with ExitStack() as running:
        scene = set_up(trial, running)
        cluster, loads = scene.cluster, scene.loads
        if event.is_grid:
            running.enter_context(waiters.compacting(cluster.members[BYSTANDER], loads))
        wait_until("the leader to be m0", lambda: cluster.move_leader(cluster.members[0]))
        first_term = cluster.term()

        scene.start = time.time()
        event.run(scene)
        finished = time.time()
        if event.is_grid:
            time.sleep(AFTERMATH_SECONDS)
        # A lease whose renewals have stopped expires during this wait.
        settle(
            loads, lambda load: load.has_progressed(finished) and judge.is_complete(load, finished), LEASE_SECONDS + 2
        )
        end = time.time()
        lock_holders = [load for load in loads if "lock" in load.read().woken]
        if trial.has_auth:
            cluster.log_in()
        if event.is_grid:
            waiters.wake(cluster.leader(), [load.host for load in loads])
        patience = TIMEOUT_SECONDS + judge.WATCH_DELAY_SECONDS_MAX
        settle(loads, lambda load: judge.is_complete(load, end) and not load.still_waiting(), patience)

        cluster.check_running()
        leader, leader_changes = cluster.leader(), cluster.term() - first_term
        cells = []
        for load in loads:
            check_alive(load.process, load.errors)
            cell = judge.Cell(trial.store, trial.event, load.host.topology, load.host.client, trial.has_auth)
            cell.has_recovered = load.read().has_progressed(finished)
            cell.has_stolen_lock = load in lock_holders
            cell.leader_changes = leader_changes
            if load.host.topology == "guard":
                cell.cuts = silence.count_cuts(load.host, trial.logs or WORK)
            judge.fill(cell, load, leader, scene.start, end)
            cells.append(cell)
        return cells


def set_up(trial: Trial, running: ExitStack) -> Scene:
    """Starts the members, load balancers and loads, which end with `running`."""
    event, logs = EVENTS[trial.event], trial.logs or WORK
    set_up_router()
    disks = Disks() if event.slows_disks else None
    machines = [Machine(index, zone) for index, zone in enumerate(event.zones)]
    victim = machines[event.victim]
    endpoints = sorted(machines, key=lambda machine: machine is not victim)
    hosts = [Application(index, client, topology, endpoints) for index, (client, topology) in enumerate(trial.loads)]

    cluster = Cluster(trial.store, trial.binary, trial.dipperctl, machines, logs)
    if any(host.topology == "local-haproxy" for host in hosts):
        for machine in machines:
            machine.command.append(f"--listen-metrics-urls=http://{machine.address}:{METRICS_PORT}")
    running.callback(cluster.kill)
    cluster.form()
    event.prepare(cluster)
    go_flags = [f"-victim={victim.member_id()}", f"-padding={event.padding_bytes}"]
    if event.is_grid:
        waiters.hold_locks(cluster.leader(), hosts)
        go_flags.append("-grid")
    if trial.has_auth:
        cluster.enable_auth()
        go_flags.append(f"-password={PASSWORD}")

    scene = Scene(cluster, Balancer(machines), victim, [], disks)
    running.enter_context(scene.balancer.running(logs))
    if proxied := [host.address for host in hosts if host.topology == "nginx"]:
        running.enter_context(nginx(endpoints, proxied, logs))
    login = [f"--user=root:{PASSWORD}"] if trial.has_auth else []
    for host in hosts:
        if host.topology == "guard":
            running.enter_context(silence.guard(host, trial.dipperctl, login, logs))
        elif host.topology == "local-haproxy":
            running.enter_context(silence.local_haproxy(host, machines, logs))
    with scene.balancer.pinned_to(victim):
        for host in hosts:
            language = CLIENTS[host.client].language
            load = Load(host, trial.programs[language], go_flags if language == "go" else [], logs)
            scene.loads.append(running.enter_context(closing(load)))
        wait_until("the loads to start", lambda: check_started(scene), 90)
    return scene


def check_started(scene: Scene) -> bool:
    """Raises `NotYet` unless all loads are warm and connected to the victim."""
    for load in scene.loads:
        check_alive(load.process, load.errors)
        require(load.read().has_progressed(0), f"{load.host.name} has made no progress")
        require(load.waiting == load.waiters, f"the waiters of {load.host.name} have not started")
        require(not load.waiters or len(load.renewed) >= GRID_LEASES, f"{load.host.name} lacks a lease")
        last = max(load.requests)
        recent = [load.requests.get(number) for number in range(last - WARM_REQUESTS, last)]
        is_warm = all(
            each and not each.error and each.finished - each.sent < WARM_LATENCY_SECONDS_MAX for each in recent
        )
        require(is_warm, f"the requests of {load.host.name} fail or are slow")
    balanced = sum(load.host.topology == "haproxy" for load in scene.loads)
    require(int(scene.balancer.statistics(scene.victim)["scur"]) >= balanced, "the load balancer avoids the victim")
    for host in (load.host for load in scene.loads):
        # dipper-client chooses its members by latency.
        if host.reaches_all and host.client != "dipper-client":
            require(host.is_connected_to(scene.victim.address), f"{host.name} is not connected to the victim")
    return True


def settle(loads: list[Load], condition: Callable[[Load], bool], seconds: float) -> None:
    """Waits until all loads meet `condition`. After a timeout, the cells show what is missing."""
    with suppress(Failure):
        wait_until("the loads", lambda: all(condition(load.read()) for load in loads), seconds)
