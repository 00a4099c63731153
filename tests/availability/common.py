"""Paths, commands and waiting."""

import os
import subprocess
import time
from collections.abc import Callable
from pathlib import Path
from typing import TypeVar

T = TypeVar("T")

ROOT = Path(__file__).resolve().parents[2]
TARGET = Path(os.environ.get("CARGO_TARGET_DIR") or Path.home() / ".cache/dipper-target").resolve()
# A tmpfs of the test's mount namespace, so that nothing is left behind and a busy disk does not affect the results.
WORK = Path("/run")
# Programs inherit no proxy settings and no ETCD_* variables.
ENVIRONMENT = {"PATH": os.environ["PATH"]}


class Failure(Exception):
    """An event that could not be carried out, had no effect, or failed one of its own checks."""


def run(*command: str | Path, stdin: str = "") -> str:
    """Runs a command that must succeed, and returns its output."""
    done = subprocess.run(command, input=stdin, env=ENVIRONMENT, text=True, capture_output=True, check=False)
    require(done.returncode == 0, f"{' '.join(map(str, command))}: exit code {done.returncode}: {done.stderr.strip()}")
    return done.stdout


def require(condition: object, problem: str) -> None:
    if not condition:
        raise Failure(problem)


def wait_for(what: str, condition: Callable[[], T | None], seconds: float = 40) -> T:
    """Returns the first true result of `condition`. An exception counts as false, and is reported after the timeout."""
    deadline = time.monotonic() + seconds
    while True:
        try:
            if result := condition():
                return result
            reason = ""
        except (Failure, OSError) as error:
            reason = f": {error}"
        require(time.monotonic() < deadline, f"timed out after {seconds} s waiting for {what}{reason}")
        time.sleep(0.1)
