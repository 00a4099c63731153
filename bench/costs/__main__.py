"""Measures the CPU time of each kind of request and command at two sizes, on Dipper and on etcd.

Run it with `make bench NAME=costs`, or with `scripts/python-grpc -m bench.costs` in the repository root.
It fails if a row cannot run or the stores' results differ. A slow row is only marked.
"""

import argparse
import os
import random
import re
import resource
import signal
import sys
import time
from dataclasses import replace
from pathlib import Path

from lib.common import Failure, check

from . import report
from .catalog import SCENES
from .measure import measure_idle_cores, measure_scene
from .namespace import enter_network_namespace
from .results import DIPPER, ETCD, Results
from .scene import Scene
from .store import Programs


def main() -> None:
    arguments = parse_arguments()
    scenes = selected_scenes(arguments)
    if arguments.list:
        print("\n".join(scene.name_of(row) for scene in scenes for row in scene.rows))
        return
    results = show_saved(arguments, scenes) if arguments.report else run(arguments, scenes)
    print(report.summary(results))
    faults = report.faults(results)
    check(not faults, "; ".join(faults))


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="bench.costs", description=__doc__)
    add = parser.add_argument
    add("patterns", nargs="*", metavar="PATTERN", help="select the rows whose name matches a regular expression")
    add("--skip", action="append", default=[], metavar="PATTERN", help="leave out matching rows; can be repeated")
    add("--list", action="store_true", help="print the names of the selected rows")
    add("--dipper", type=Path, metavar="PATH", help="Dipper's binary, with dipperctl beside it")
    add("--etcd", type=Path, metavar="PATH", help="etcd's binary, with etcdctl and etcdutl beside it")
    add("--only", choices=(DIPPER, ETCD), help="measure one store")
    add("--seed", type=int, default=random.randrange(1_000_000), help="seed of the sizes and data (default: random)")
    add("--scale", type=float, default=1.0, help="multiply each N, for example by 0.02 for a quick run")
    add("--json", type=Path, metavar="FILE", help="save the figures after each scene")
    add("--report", type=Path, nargs="+", metavar="FILE", help="combine saved runs of one seed instead of measuring")
    return parser.parse_args()


def selected_scenes(arguments: argparse.Namespace) -> list[Scene]:
    """Returns the scenes that have a selected row, without their other rows."""

    def is_selected(name: str) -> bool:
        is_named = any(re.search(pattern, name) for pattern in arguments.patterns or [""])
        return is_named and not any(re.search(pattern, name) for pattern in arguments.skip)

    scenes = []
    for scene in SCENES:
        rows = scene.rows_for(arguments.only or DIPPER)
        if rows := [row for row in rows if is_selected(scene.name_of(row))]:
            scenes.append(replace(scene, rows=rows))
    check(scenes, "no row is selected. --list prints the names")
    return scenes


def show_saved(arguments: argparse.Namespace, scenes: list[Scene]) -> Results:
    try:
        results = Results.load(arguments.report)
    except (OSError, ValueError) as error:
        raise Failure(f"cannot combine the saved runs: {error}") from None
    names = {scene.name_of(row) for scene in scenes for row in scene.rows}
    results.lines = {name: line for name, line in results.lines.items() if line.row in names}
    check(results.lines, "the saved runs have none of the selected rows")
    print(report.title(results))
    print(report.table(results.lines.values()))
    return results


def run(arguments: argparse.Namespace, scenes: list[Scene]) -> Results:
    began = time.monotonic()
    stores = [find_programs(arguments, name) for name in (DIPPER, ETCD) if arguments.only in (None, name)]
    prepare_process()
    if any(scene.needs_namespace for scene in scenes):
        enter_network_namespace()
    results = Results(arguments.seed, arguments.scale)
    print(report.title(results), flush=True)
    idle_cores = {programs: measure_idle_cores(programs) for programs in stores}
    for scene in scenes:
        lines = measure_scene(scene, idle_cores, results.seed, results.scale)
        results.lines.update(lines)
        print(report.table(lines.values()), flush=True)
        if arguments.json:
            results.save(arguments.json)
    print(f"\nThe run took {time.monotonic() - began:.0f} s.")
    return results


def find_programs(arguments: argparse.Namespace, store: str) -> Programs:
    server = getattr(arguments, store)
    check(server, f"--{store} is missing. Give the binary's path, or measure the other store with --only")
    programs = Programs.beside(store, server.absolute())
    for path in (programs.server, programs.ctl, programs.utl):
        check(os.access(path, os.X_OK), f"{path} is not an executable. Check --{store}")
    return programs


def prepare_process() -> None:
    # An exception unwinds the stack, which stops the members and removes their data.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    _, files_max = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))
    # The caller's settings must not redirect a tool or configure a member.
    for name in list(os.environ):
        if name.startswith(("ETCD", "DIPPER")) or name.upper().endswith("_PROXY"):
            del os.environ[name]


if __name__ == "__main__":
    try:
        main()
    except Failure as failure:
        sys.exit(f"FAILED: {failure}")
