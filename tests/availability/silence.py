"""A member that goes silent under the API server's client settings, and events in which the guard must cut nothing."""

import signal
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

from lib.common import REPOSITORY, check, check_alive, run, running, wait_until

from .cluster import METRICS_PORT, Machine
from .events import FOLLOWER, LEADER, Event, Scene, rolling_restart, zone_drain
from .loads import SILENCE_TOPOLOGIES, Application
from .network import WORK, drop_packets, links_between

# An election is lost after 10 s without a renewal, which can be due 2 s after the fault.
SILENT_SECONDS = 15
STALL_SECONDS = 3
RECIPE = REPOSITORY / "deploy/haproxy.cfg"


def events() -> dict[str, Event]:
    def event(title: str, inject: Callable[[Scene], None], victim: int, seconds: int = SILENT_SECONDS + 8) -> Event:
        return Event(
            title,
            inject,
            victim,
            seconds,
            is_planned=inject in (rolling_restart, zone_drain),
            zones="abc",
            topologies=tuple(SILENCE_TOPOLOGIES),
            is_about_silence=True,
            has_silent_member=inject in (kill_host, freeze),
        )

    return {
        "silence-follower-dead": event("Follower's host drops all packets", kill_host, FOLLOWER),
        "silence-leader-dead": event("Leader's host drops all packets", kill_host, LEADER),
        "silence-follower-frozen": event("Follower frozen", freeze, FOLLOWER),
        "silence-leader-frozen": event("Leader frozen", freeze, LEADER),
        "silence-all-frozen": event(f"All frozen for {STALL_SECONDS} s", stall_all, LEADER, 12),
        "silence-restart": event("Rolling restart", rolling_restart, LEADER),
        "silence-drain": event("Drain and restart of the leader", zone_drain, LEADER, 29),
    }


def kill_host(scene: Scene) -> None:
    clients = [scene.balancer.address, *(load.host.address for load in scene.loads)]
    peers = [machine.peer_address for machine in scene.cluster.members]
    links = links_between([scene.victim.address], clients) | links_between([scene.victim.peer_address], peers)
    with drop_packets(links):
        scene.hold_fault(SILENT_SECONDS)
    scene.await_healthy()


def freeze(scene: Scene) -> None:
    stall(scene, [scene.victim], SILENT_SECONDS)


def stall_all(scene: Scene) -> None:
    stall(scene, scene.cluster.members, STALL_SECONDS)


def stall(scene: Scene, machines: list[Machine], seconds: float) -> None:
    scene.cluster.send(*machines, how=signal.SIGSTOP)
    scene.hold_fault(seconds)
    scene.cluster.send(*machines, how=signal.SIGCONT)
    scene.await_healthy()


@contextmanager
def guard(host: Application, dipperctl: Path, flags: list[str], logs: Path) -> Iterator[None]:
    """Runs `dipperctl guard` on a client's host."""
    log = guard_log(host, logs)
    with running(log, *host.enter, dipperctl, "guard", f"--endpoints={host.endpoints}", *flags) as process:

        def is_active() -> bool:
            check_alive(process, log)
            return "the guard is active" in log.read_text()

        wait_until("the guard", is_active)
        yield
        check_alive(process, log)


def count_cuts(host: Application, logs: Path) -> int:
    return guard_log(host, logs).read_text().count(" cut member ")


def guard_log(host: Application, logs: Path) -> Path:
    return logs / f"{host.name}.guard.log"


@contextmanager
def local_haproxy(host: Application, machines: list[Machine], logs: Path) -> Iterator[None]:
    """Runs HAProxy on a client's host, with the shipped configuration."""
    recipe = RECIPE.read_text()
    check(recipe.count("10.0.0.") == len(machines), f"{RECIPE} is not for {len(machines)} members")
    check(f"port {METRICS_PORT}" in recipe, f"{RECIPE} checks another port")
    for number, machine in enumerate(machines, 1):
        recipe = recipe.replace(f"10.0.0.{number}:", f"{machine.address}:")
    path = WORK / f"{host.name}.cfg"
    path.write_text(recipe)
    with running(logs / f"{host.name}.haproxy.log", *host.enter, "haproxy", "-db", "-f", path):
        wait_until("HAProxy to listen", lambda: run(*host.enter, "ss", "-Htln"))
        yield
