"""Paths of the repository, and helpers that run commands and wait for conditions."""

import shlex
import subprocess
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, TypeVar

REPOSITORY = Path(__file__).resolve().parents[2]
CHART = REPOSITORY / "deploy/helm/dipper"

Json = Any
T = TypeVar("T")


class Failure(Exception):
    """A check failed."""


class NotYet(Failure):
    """A command or request failed. `wait_for` tries again after this error, and after no other."""


def check(condition: object, problem: str) -> None:
    if not condition:
        raise Failure(problem)


def require(condition: object, problem: str) -> None:
    """Like `check`, for a condition that `wait_for` is waiting for."""
    if not condition:
        raise NotYet(problem)


def run(*command: str | Path, stdin: str = "", cwd: Path | None = None, timeout: float = 600) -> str:
    """Runs a command and returns its standard output."""
    words = [str(word) for word in command]
    done = subprocess.run(words, input=stdin, cwd=cwd, capture_output=True, text=True, timeout=timeout, check=False)
    require(done.returncode == 0, f"`{shlex.join(words)}` exited with {done.returncode}:\n{done.stdout}{done.stderr}")
    return done.stdout


def check_refused(attempt: Callable[[], object], reason: str) -> None:
    """Checks that a command or request fails, and that its error contains `reason`."""
    try:
        attempt()
    except NotYet as error:
        # The first line of a command's error repeats the command, which may contain the expected text too.
        check(reason in str(error).split("\n", 1)[-1], f"expected a refusal with {reason!r}, but: {error}")
    else:
        raise Failure(f"expected a refusal with {reason!r}, but the attempt succeeded")


def wait_for(what: str, attempt: Callable[[], T], timeout: float = 600) -> T:
    """Calls `attempt` until it does not raise NotYet, and returns its result."""
    deadline = time.monotonic() + timeout
    while True:
        try:
            return attempt()
        except NotYet as error:
            if time.monotonic() > deadline:
                raise Failure(f"waited {timeout:.0f} s for {what}: {error}") from None
        time.sleep(0.5)


def log(message: str) -> None:
    print(time.strftime("%H:%M:%S"), message, flush=True)
