"""Runs command line tools, and adds up their CPU time."""

import os
import shlex
import shutil
import signal
import subprocess
import tempfile
import threading
from pathlib import Path

from lib.common import Failure, check, wait_until
from lib.rpc import TIMEOUT_SECONDS

from .cpu import cpu_ms


class Tool:
    """One process. Its output goes to files, so that its cost does not depend on the speed of a reader."""

    def __init__(self, command: list[str], stdin: bytes, directory: Path) -> None:
        self.command = command
        self.files = Path(tempfile.mkdtemp(prefix="tool-", dir=directory))
        self.final_ms: float | None = None
        (self.files / "stdin").write_bytes(stdin)
        with (
            (self.files / "stdin").open("rb") as source,
            (self.files / "stdout").open("wb") as output,
            (self.files / "stderr").open("wb") as errors,
        ):
            environment = {**os.environ, "TMPDIR": str(self.files)}
            self.process = subprocess.Popen(
                command, stdin=source, stdout=output, stderr=errors, cwd=self.files, env=environment
            )

    def cpu_ms(self) -> float:
        return cpu_ms([self.process.pid]) if self.final_ms is None else self.final_ms

    def finish(self, exit_codes: tuple[int, ...] = (0,)) -> bytes:
        """Waits for the exit, and returns the standard output."""
        wait_until_exit(self.process.pid)
        self.kill()
        check(self.process.returncode in exit_codes, self.describe_exit())
        return (self.files / "stdout").read_bytes()

    def await_output(self, text: bytes, times: int = 1, stream: str = "stdout") -> None:
        def has_output() -> bool:
            self.check_running()
            return (self.files / stream).read_bytes().count(text) >= times

        wait_until(f"{text!r} from `{shlex.join(self.command)}`", has_output, TIMEOUT_SECONDS)

    def check_running(self) -> None:
        if os.waitid(os.P_PID, self.process.pid, os.WEXITED | os.WNOHANG | os.WNOWAIT):
            self.kill()
            raise Failure(self.describe_exit())

    def kill(self) -> None:
        """Ends the process if it still runs, and records its CPU time, which Popen's methods would discard."""
        if self.final_ms is None:
            os.kill(self.process.pid, signal.SIGKILL)
            _, status, usage = os.wait4(self.process.pid, 0)
            self.process.returncode = os.waitstatus_to_exitcode(status)
            self.final_ms = (usage.ru_utime + usage.ru_stime) * 1000

    def describe_exit(self) -> str:
        errors = (self.files / "stderr").read_text(errors="replace")[-1000:]
        return f"`{shlex.join(self.command)}` exited with {self.process.returncode}: {errors}"


class Tools:
    """The tools that one row has started."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.started: list[Tool] = []

    def start(self, *command: object, stdin: bytes = b"") -> Tool:
        words = [word.decode() if isinstance(word, bytes) else str(word) for word in command]
        self.started.append(Tool(words, stdin, self.directory))
        return self.started[-1]

    def cpu_ms(self) -> float:
        return sum(tool.cpu_ms() for tool in self.started)

    def clear(self) -> None:
        while self.started:
            tool = self.started.pop()
            tool.kill()
            shutil.rmtree(tool.files)


def wait_until_exit(pid: int) -> None:
    """Waits for at most TIMEOUT_SECONDS, and does not reap the process."""
    waiter = threading.Thread(target=os.waitid, args=(os.P_PID, pid, os.WEXITED | os.WNOWAIT), daemon=True)
    waiter.start()
    waiter.join(TIMEOUT_SECONDS)
    check(not waiter.is_alive(), f"the tool did not exit within {TIMEOUT_SECONDS} s")
