"""Runs one event on a new cluster under all probes, in namespaces of its own."""

import os
import pickle
import subprocess
import sys
from contextlib import ExitStack, closing
from pathlib import Path
from typing import NamedTuple

from availability.cluster import Cluster, Machine
from availability.network import Host, set_up_router
from availability.sandbox import SANDBOX
from lib.common import REPOSITORY, TARGET, Failure, check, require, wait_for, wait_until

from . import proxy
from .events import EVENTS, Scene, revision
from .probes import COMMANDS, WATCHES, Probe

WORK_OF_A_PROBE = {"read", "write", "renewal", *WATCHES}
# Node's etcd3 pauses for up to 30 s before it reopens a watch stream, and may then pick a member that is down.
PROGRESS_SECONDS_MAX = 120


class Trial(NamedTuple):
    store: str
    event: str
    binary: Path
    dipperctl: Path
    etcdutl: Path
    # An empty directory, for the output of the members and probes.
    logs: Path


def run(trial: Trial) -> None:
    """Raises `Failure` unless the event has had its effect, and every probe has worked before and after it."""
    # Programs inherit no proxy settings and no ETCD_* variables.
    variables = {"PATH": os.environ["PATH"], "PYTHONPATH": f"{REPOSITORY}/tests", "CARGO_TARGET_DIR": str(TARGET)}
    command = [*SANDBOX, sys.executable, "-B", "-m", __name__]
    done = subprocess.run(command, input=pickle.dumps(trial), capture_output=True, env=variables, check=False)
    check(done.returncode == 0, done.stderr.decode(errors="replace").strip())


def run_inside(trial: Trial) -> None:
    check(os.getpid() == 1, "a trial changes mounts and routes, so it must run in a sandbox")
    with ExitStack() as running:
        scene = set_up(trial, running)
        cluster = scene.cluster
        await_work(scene, WORK_OF_A_PROBE)
        compact(scene)
        wait_until("the leader to be m0", lambda: cluster.move_leader(cluster.members[0]))
        for probe in scene.probes:
            probe.mark()
        EVENTS[trial.event](scene)
        await_work(scene, WORK_OF_A_PROBE)
        cluster.check_running()


def set_up(trial: Trial, running: ExitStack) -> Scene:
    """Starts the members, nginx and the probes, which end with `running`."""
    set_up_router()
    machines = [Machine(index, zone) for index, zone in enumerate("abc")]
    cluster = Cluster(trial.store, trial.binary, trial.dipperctl, machines, trial.logs)
    for machine in machines:
        machine.command.append("--watch-progress-notify-interval=2s")
    running.callback(cluster.kill)
    cluster.form()
    running.enter_context(proxy.nginx(machines, trial.logs))

    scene = Scene(cluster, [], trial.etcdutl)
    for library in COMMANDS:
        routes = {
            "direct": [machine.client_url for machine in machines],
            "nginx": [proxy.JSON_URL if library == "lua" else proxy.GRPC_URL],
        }
        for route, endpoints in routes.items():
            host = Host(f"{library}.{route}", f"10.1.2.{10 + len(scene.probes)}")
            scene.probes.append(running.enter_context(closing(Probe(host, library, endpoints, trial.logs))))
        await_work(scene, {"busy"})
    return scene


def compact(scene: Scene) -> None:
    """Compacts the history after the last event of the `compacted` watches, and before that of all other plain ones."""
    member = scene.cluster.members[0]
    await_work(scene, {"busy"})
    wait_until("the compaction", lambda: member.call("kv/compaction", revision=revision(member)))
    # An event may stop all writes before a probe's next one, which would leave its `busy` watch behind the compaction.
    await_work(scene, {"busy", "quiet"})


def await_work(scene: Scene, wanted: set[str]) -> None:
    """Waits for new successes of every probe. Keeps writing the keys of the wanted watches, which may be reopening."""
    keys = [probe.prefix + name for probe in scene.probes for name in wanted.intersection(WATCHES)]
    puts = [{"request_put": {"key": key.encode()}} for key in keys]
    for probe in scene.probes:
        probe.mark()

    def attempt() -> None:
        scene.cluster.members[0].call("kv/txn", success=puts)
        missing = {probe.name: lacks for probe in scene.probes if (lacks := wanted - probe.successes())}
        require(not missing, f"no success of {missing}")

    wait_for("the probes to work", attempt, PROGRESS_SECONDS_MAX, interval=0.2)


if __name__ == "__main__":
    try:
        run_inside(pickle.load(sys.stdin.buffer))
    except Failure as error:
        sys.exit(str(error))
