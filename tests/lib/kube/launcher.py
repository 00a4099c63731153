"""Parses the command line of tests/helm/run or tests/kubeadm/run, and runs the test again inside the sandbox."""

import argparse
import os
import shutil
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path

from lib.common import TARGET, Failure, check, log

from . import sandbox, tools

# Takes a work directory, dipper, dipperctl and the selected parts.
Test = Callable[[Path, Path, Path, list[str]], None]


def main(name: str, description: str, parts: list[str], install: Callable[[], None], test: Test) -> int:
    """Calls `install` on the host and `test` in the sandbox, and returns the exit code of the package `name`."""
    parser = argparse.ArgumentParser(f"tests/{name}/run", description=f"{description} Needs root.")
    parser.add_argument("dipper", type=Path)
    parser.add_argument("dipperctl", type=Path)
    parser.add_argument("--only", action="append", choices=parts, help="run only this part; may be repeated")
    parser.add_argument("--inside", type=Path, help=argparse.SUPPRESS)
    arguments = parser.parse_args()
    programs = arguments.dipper.resolve(), arguments.dipperctl.resolve()
    try:
        if arguments.inside:
            enter(arguments.inside)
            test(arguments.inside, *programs, arguments.only or parts)
            return 0
        for program in programs:
            check(program.is_file() and os.access(program, os.X_OK), f"{program} is not an executable file")
        check(os.geteuid() == 0, "root is required, for namespaces, mounts and cgroups")
        install()
        return run_in_sandbox(name)
    except Failure as failure:
        print(f"tests/{name}/run: {failure}", file=sys.stderr)
        return 1
    except KeyboardInterrupt:
        return 130


def run_part(name: str, part: Callable[[], None]) -> None:
    log(f"== {name}")
    began = time.monotonic()
    part()
    log(f"== {name} passed in {time.monotonic() - began:.0f} s")


def run_in_sandbox(name: str) -> int:
    kept_logs = TARGET / f"{name}-logs"
    with tempfile.TemporaryDirectory(prefix=f"dipper-{name}-") as directory:
        work = Path(directory)
        command = [sys.executable, "-B", "-m", name, *sys.argv[1:], f"--inside={work}"]
        try:
            return sandbox.run_inside(command, work.name)
        finally:
            shutil.rmtree(kept_logs, ignore_errors=True)
            if (work / "logs").exists():
                shutil.copytree(work / "logs", kept_logs, ignore=shutil.ignore_patterns("pods", "containers"))
                log(f"the logs are in {kept_logs}")


def enter(work: Path) -> None:
    check(os.getpid() == 1, "--inside is only for the test's own use")
    sandbox.become_init()
    # The user's kubeconfig, proxies and ETCD_* variables must not reach the test.
    # deploy/packaging/oci-image needs this Python.
    path = [*tools.PATH, Path(sys.executable).parent, os.environ["PATH"]]
    os.environ.clear()
    os.environ.update(PATH=os.pathsep.join(map(str, path)), HOME=str(work), CARGO_TARGET_DIR=str(TARGET))
