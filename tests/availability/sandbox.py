"""Runs a trial in namespaces of its own, so that trials can run concurrently."""

import os
import pickle
import shutil
import subprocess
import sys
from contextlib import redirect_stdout

from lib.common import REPOSITORY, TARGET, Failure, check

from .judge import Cell
from .trial import Trial, run_trial

# When the trial exits, for whatever reason, the kernel ends its processes and removes its mounts and interfaces.
SANDBOX = ["setpriv", "--pdeathsig", "KILL", "unshare", "--net", "--mount", "--pid", "--mount-proc", "--kill-child"]


def run(trial: Trial) -> list[Cell]:
    if trial.logs:
        shutil.rmtree(trial.logs, ignore_errors=True)
        trial.logs.mkdir(parents=True)
    # Programs inherit no proxy settings and no ETCD_* variables.
    variables = {"PATH": os.environ["PATH"], "PYTHONPATH": f"{REPOSITORY}/tests", "CARGO_TARGET_DIR": str(TARGET)}
    command = [*SANDBOX, sys.executable, "-B", "-m", __name__]
    done = subprocess.run(command, input=pickle.dumps(trial), stdout=subprocess.PIPE, env=variables, check=False)
    check(done.returncode == 0, f"the sandbox exited with {done.returncode}")
    result: list[Cell] | Failure = pickle.loads(done.stdout)
    if isinstance(result, Failure):
        raise result
    return result


def run_inside() -> list[Cell] | Failure:
    check(os.getpid() == 1, "a trial changes mounts and routes, so it must run in a sandbox")
    try:
        with redirect_stdout(sys.stderr):
            return run_trial(pickle.load(sys.stdin.buffer))
    except Failure as error:
        return error


if __name__ == "__main__":
    pickle.dump(run_inside(), sys.stdout.buffer)
