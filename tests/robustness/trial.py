"""One run: three members, etcd's traffic, a sequence of faults, and etcd's checks. It runs in namespaces of its own."""

import json
import os
import pickle
import shutil
import subprocess
import sys
from dataclasses import dataclass, field
from pathlib import Path
from random import Random

from availability.cluster import Cluster, Machine
from availability.network import set_up_router
from availability.sandbox import SANDBOX
from lib.common import REPOSITORY, TARGET, Failure, check, log, run

from .faults import FAULTS, Scene, await_writes

JUDGE = TARGET / "robustness-judge"
TRAFFICS = ("put", "put-delete-lease", "kubernetes", "kubernetes-create-delete")
# Small, because filling a tmpfs takes time and memory. etcd preallocates two WAL files of 64 MB.
DISK_SIZES = {"dipper": "96m", "etcd": "224m"}
# The time that the traffic may take to end, and the watches to deliver its last revision.
FINISH_SECONDS_MAX = 90


@dataclass(frozen=True)
class Trial:
    store: str
    seed: int
    traffic: str
    rate: str
    faults: tuple[str, ...]
    # With a low value, a member that was down catches up from a snapshot.
    snapshot_count: int
    binary: Path
    # The binary that the members start with. It differs from `binary` only before an upgrade.
    first_binary: Path
    dipperctl: Path
    request_timeout_ms: int
    # The value of DIPPER_MUTANT.
    bug: str = ""

    @property
    def title(self) -> str:
        return f"{self.bug or self.store}.{self.seed}"

    @property
    def directory(self) -> Path:
        return TARGET / "robustness" / self.title


@dataclass
class Outcome:
    """The result of a trial. It has passed if it has no problem."""

    problem: str
    # Both are empty if the history was not checked.
    checks: dict[str, str] = field(default_factory=dict)
    counts: dict[str, int] = field(default_factory=dict)

    def rejections(self) -> list[str]:
        """Returns the violations that etcd's checks have found. A timeout or a failure of the harness is none."""
        failed = {name: result for name, result in self.checks.items() if result.startswith("Failure")}
        return [f"{name}: {result}" for name, result in failed.items() if name != "assumptions"]


def run_in_sandbox(trial: Trial) -> Outcome:
    shutil.rmtree(trial.directory, ignore_errors=True)
    trial.directory.mkdir(parents=True)
    # Programs inherit no proxy settings and no ETCD_* variables.
    variables = {"PATH": os.environ["PATH"], "PYTHONPATH": f"{REPOSITORY}/tests", "CARGO_TARGET_DIR": str(TARGET)}
    command = [*SANDBOX, sys.executable, "-B", "-m", __name__]
    with (trial.directory / "faults.log").open("wb") as output:
        done = subprocess.run(
            command, input=pickle.dumps(trial), stdout=output, stderr=subprocess.PIPE, env=variables, check=False
        )
    problem = f"{done.stderr.decode().strip()} (exit code {done.returncode})" if done.returncode else ""
    verdict = trial.directory / "history/verdict.json"
    if not verdict.exists():
        return Outcome(problem or "the judge wrote no verdict")
    return Outcome(problem, **json.loads(verdict.read_text()))


def run_trial(trial: Trial) -> None:
    check(os.getpid() == 1, "a trial changes mounts and routes, so it must run in a sandbox")
    cluster = form_cluster(trial)
    is_recorded = record(trial, cluster)
    cluster.check_running()
    cluster.kill()
    data = [str(machine.data) for machine in cluster.members if trial.store == "etcd"]
    with start_judge(trial, "Validate", f"-etcd-data={','.join(data)}") as judge:
        is_valid = judge.wait() == 0
    check(is_recorded, "the traffic, a member's watch or the comparison of hashes failed: see Record.log")
    check(is_valid, "the history did not pass: see Validate.log")


def form_cluster(trial: Trial) -> Cluster:
    set_up_router()
    machines = [Machine(index, zone="") for index in range(3)]
    cluster = Cluster(trial.store, trial.first_binary, trial.dipperctl, machines, trial.directory)
    for machine in machines:
        machine.data.mkdir()
        run("mount", "-t", "tmpfs", "-o", f"size={DISK_SIZES[trial.store]},mode=700", "tmpfs", machine.data)
        machine.command = [
            *machine.enter,
            *(["env", f"DIPPER_MUTANT={trial.bug}"] if trial.bug else []),
            trial.first_binary,
            "--watch-progress-notify-interval=100ms",
            f"--snapshot-count={trial.snapshot_count}",
            f"--snapshot-catchup-entries={trial.snapshot_count // 2}",
        ]
    cluster.form()
    return cluster


def record(trial: Trial, cluster: Cluster) -> bool:
    """Injects the faults during the traffic, and returns whether the judge ended without an error."""
    scene = Scene(cluster, Random(trial.seed), trial.first_binary, trial.binary)
    endpoints = ",".join(machine.client_url for machine in cluster.members)
    load = [f"-traffic={trial.traffic}", f"-rate={trial.rate}", f"-request-timeout={trial.request_timeout_ms}ms"]
    judge = start_judge(trial, "Record", f"-endpoints={endpoints}", *load)
    await_writes(cluster, 200)
    for name in trial.faults:
        log(f"{name} begins")
        FAULTS[name](scene)
        cluster.await_ready(*cluster.members)
        log(f"{name} has ended")
        await_writes(cluster)
    await_writes(cluster, 150)
    log("the traffic ends")
    try:
        # Closing the judge's input ends the traffic.
        judge.communicate(timeout=FINISH_SECONDS_MAX)
    except subprocess.TimeoutExpired:
        raise Failure(f"the traffic or a watch did not end within {FINISH_SECONDS_MAX} s: see Record.log") from None
    return judge.returncode == 0


def start_judge(trial: Trial, step: str, *flags: str) -> subprocess.Popen[bytes]:
    command = [str(JUDGE), "-test.v", f"-test.run=^Test{step}$", f"-history={trial.directory}/history", *flags]
    with (trial.directory / f"{step}.log").open("wb") as output:
        return subprocess.Popen(command, stdin=subprocess.PIPE, stdout=output, stderr=output)


if __name__ == "__main__":
    try:
        run_trial(pickle.load(sys.stdin.buffer))
    except Failure as error:
        sys.exit(str(error))
