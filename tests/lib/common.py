"""Paths of the repository, and helpers that run commands, send requests and wait for conditions."""

import http.client
import os
import shlex
import ssl
import subprocess
import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any, TypeVar
from urllib.parse import urlsplit

REPOSITORY = Path(__file__).resolve().parents[2]
CHART = REPOSITORY / "deploy/helm/dipper"
TARGET = Path(os.environ.get("CARGO_TARGET_DIR") or Path.home() / ".cache/dipper-target").resolve()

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


def spawn(output: Path, *command: str | Path, errors: Path | None = None) -> subprocess.Popen[bytes]:
    """Starts a process that appends to the file `output`."""
    with output.open("ab") as stdout, (errors or output).open("ab") as stderr:
        return subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=stdout, stderr=stderr)


@contextmanager
def running(output: Path, *command: str | Path) -> Iterator[subprocess.Popen[bytes]]:
    """Like `spawn`, but kills the process at the end of the block."""
    with spawn(output, *command) as process:
        try:
            yield process
        finally:
            process.kill()


def check_alive(process: subprocess.Popen[bytes], output: Path) -> None:
    if process.poll() is not None:
        raise Failure(f"{output.stem} exited with {process.returncode}:\n{output.read_text(errors='replace')[-3000:]}")


def fetch(
    url: str, body: str | None, timeout: float, tls: ssl.SSLContext | None, headers: dict[str, str] | None = None
) -> tuple[int, str]:
    """Sends a GET, or a POST of `body`, on a new connection and without a proxy. Returns the status and the body."""
    scheme, address, *_ = urlsplit(url)
    connection = http.client.HTTPConnection(address, timeout=timeout)
    if scheme == "https":
        connection = http.client.HTTPSConnection(address, timeout=timeout, context=tls)
    try:
        with closing(connection):
            connection.request("GET" if body is None else "POST", url.partition(address)[2], body, headers or {})
            response = connection.getresponse()
            return response.status, response.read().decode()
    except (OSError, http.client.HTTPException) as error:
        raise NotYet(f"{url}: {error!r}") from None


def check_refused(attempt: Callable[[], object], reason: str) -> None:
    """Checks that a command or request fails, and that its error contains `reason`."""
    try:
        attempt()
    except NotYet as error:
        # The first line of a command's error repeats the command, which may contain the expected text too.
        check(reason in str(error).split("\n", 1)[-1], f"expected a refusal with {reason!r}, but: {error}")
    else:
        raise Failure(f"expected a refusal with {reason!r}, but the attempt succeeded")


def wait_for(what: str, attempt: Callable[[], T], timeout: float = 600, interval: float = 0.5) -> T:
    """Calls `attempt` until it does not raise NotYet, and returns its result."""
    deadline = time.monotonic() + timeout
    while True:
        try:
            return attempt()
        except NotYet as error:
            if time.monotonic() > deadline:
                raise Failure(f"waited {timeout:.0f} s for {what}: {error}") from None
        time.sleep(interval)


def wait_until(what: str, condition: Callable[[], T | None], timeout: float = 40) -> T:
    """Like `wait_for`, but also waits while the result is false."""

    def attempt() -> T:
        if result := condition():
            return result
        raise NotYet("timed out")

    return wait_for(what, attempt, timeout, interval=0.1)


def log(message: str) -> None:
    print(time.strftime("%H:%M:%S"), message, flush=True)
