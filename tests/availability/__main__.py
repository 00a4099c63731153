"""Builds the loads, runs each event on each store, and compares the results."""

import argparse
import dataclasses
import itertools
import json
import os
import shutil
import subprocess
import sys
import time
from collections import defaultdict
from collections.abc import Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from lib import shards
from lib.common import (
    REPOSITORY,
    TARGET,
    Failure,
)

from . import catalog, sandbox
from .catalog import EVENTS
from .events import Event
from .judge import Cell, regressions, violations
from .loads import CLIENTS, COMMANDS, SILENCE_TOPOLOGIES, TOPOLOGIES
from .report import STORES, print_report
from .trial import Trial


def main() -> int:
    options = parse_options()
    baseline = [Cell(**fields) for fields in json.loads(options.baseline.read_text())] if options.baseline else []
    prepare(options)
    cells, problems = run_trials(list(plan(options)), options.jobs)
    if not cells and options.shard is None:
        problems.append("no cell was measured. Clients other than Go need --no-auth in the grid")
    measured = {(cell.label(), cell.has_auth) for cell in cells}
    cells += [
        cell for cell in baseline if cell.store not in options.stores and (cell.label(), cell.has_auth) in measured
    ]
    problems += verdict(cells, must_compare="etcd" in options.stores or bool(options.baseline))
    options.json.write_text(json.dumps([dataclasses.asdict(cell) for cell in cells], indent=1))
    print_report(cells)
    print(f"\nThe results are in {options.json}.")
    for problem in problems:
        print(f"FAILED: {problem}")
    return 1 if problems else 0


def verdict(cells: list[Cell], must_compare: bool) -> Iterator[str]:
    for cell in (cell for cell in cells if cell.store == "dipper"):
        problems = list(violations(cell))
        if etcd_runs := [other for other in cells if other.store == "etcd" and other.label() == cell.label()]:
            problems += regressions(cell, etcd_runs)
        elif must_compare and not EVENTS[cell.event].only_loads:
            problems.append("etcd has no result to compare with")
        if problems:
            yield f"{cell.label()}: {'; '.join(problems)}"


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        "tests/availability/run", description="Run stock clients through maintenance and faults."
    )

    def add_selection(flag: str, names: Iterable[str], default: Iterable[str]) -> None:
        text = f"any of: {' '.join(names)}"
        parser.add_argument(flag, nargs="+", choices=list(names), default=list(default), metavar="NAME", help=text)

    parser.add_argument("dipper", type=Path, help="the dipper binary; dipperctl must be beside it")
    add_selection("--stores", STORES, STORES)
    add_selection("--clients", CLIENTS, [name for name, client in CLIENTS.items() if client.variant == "stock"])
    add_selection("--topologies", TOPOLOGIES | SILENCE_TOPOLOGIES, [])
    groups = " ".join(catalog.GROUPS)
    parser.add_argument("--events", nargs="+", default=["*"], metavar="GLOB", help=f"events, or any of: {groups}")
    parser.add_argument("--no-auth", action="store_true", help="run the whole grid without authentication")
    parser.add_argument("--jobs", type=int, default=1, metavar="N", help="trials to run concurrently")
    parser.add_argument("--rounds", type=int, default=1, metavar="N", help="runs of each event")
    parser.add_argument("--shard", metavar="K/N", help="run only the Kth of N parts of those events")
    parser.add_argument("--json", type=Path, default=TARGET / "availability.json", help="file for the results")
    parser.add_argument("--baseline", type=Path, help="results of an earlier run, for the store that is not selected")
    parser.add_argument("--logs", type=Path, help="directory in which to keep the output of the members and loads")
    parser.add_argument("--no-build", action="store_true", help="use the load programs of the last run")
    parser.add_argument("--etcd", type=Path, help="the etcd binary (default: that of scripts/etcd-newest)")
    rust_load = TARGET / "debug/examples/availability_load"
    parser.add_argument("--rust-load", type=Path, default=rust_load, help="the load program of dipper-client")
    options = parser.parse_args()
    options.events = catalog.select(options.events)
    if options.shard is not None:
        options.events = shards.select(options.shard, {name: EVENTS[name].seconds for name in options.events})
    return options


def prepare(options: argparse.Namespace) -> None:
    """Checks for the programs, and builds those that need the network."""
    if os.getuid() != 0:
        sys.exit("tests/availability/run needs root for its network namespaces")
    for tool in ("haproxy", "nginx"):
        if not shutil.which(tool):
            sys.exit(f"{tool} is missing: run `scripts/setup test`")
    languages = {CLIENTS[name].language for name in options.clients}
    programs = [options.dipper, options.dipper.with_name("dipperctl")] + [options.rust_load] * ("rust" in languages)
    for program in programs:
        if not program.exists():
            sys.exit(f"{program} is missing: run `scripts/cargo build --workspace --bins --examples`")
    if not options.no_build:
        subprocess.run([REPOSITORY / "tests/clients/run", "--build", *sorted(languages & COMMANDS.keys())], check=True)
    if "etcd" in options.stores and not options.etcd:
        options.etcd = Path(subprocess.check_output([REPOSITORY / "scripts/etcd-newest"], text=True).strip())


def plan(options: argparse.Namespace) -> Iterator[Trial]:
    programs = COMMANDS | {"rust": [str(options.rust_load.resolve())]}
    dipperctl = options.dipper.resolve().with_name("dipperctl")
    for number, name, store in itertools.product(range(1, options.rounds + 1), options.events, options.stores):
        event = EVENTS[name]
        has_auth = event.has_auth and not options.no_auth
        binary = options.dipper if store == "dipper" else options.etcd
        if event.only_loads and store != "dipper":
            continue
        # All clients in all topologies would saturate two cores, so the grid has one trial per language.
        groups = defaultdict(list)
        for client, topology in select_loads(options, event, has_auth):
            groups[f"{name}.{CLIENTS[client].language}" if event.is_grid else name].append((client, topology))
        for group, loads in groups.items():
            title = f"{store}.{group}.{number}"
            logs = options.logs and options.logs.resolve() / title
            yield Trial(title, store, name, has_auth, loads, binary.resolve(), dipperctl, programs, logs)


def select_loads(options: argparse.Namespace, event: Event, has_auth: bool) -> list[tuple[str, str]]:
    clients = [name for name in options.clients if CLIENTS[name].language == "go" or not has_auth]
    if event.is_about_silence:
        clients = ["go-apiserver"] if {"go", "go-apiserver"} & set(clients) else []
    loads = [(client, topology) for topology in options.topologies or event.topologies for client in clients]
    if ("go", "all") in loads:
        loads += [(client, "all") for client in event.go_variants if client not in clients]
    return [load for load in loads if not event.only_loads or ".".join(load) in event.only_loads]


def run_trials(trials: list[Trial], jobs: int) -> tuple[list[Cell], list[str]]:
    """Returns the cells, and the reasons why trials did not complete."""
    problems = []

    def run(trial: Trial) -> list[Cell]:
        started = time.monotonic()
        try:
            new = sandbox.run(trial)
            outcome = f"{sum(cell.failed() for cell in new)} of {sum(cell.requests for cell in new)} requests failed"
        except Failure as error:
            new, outcome = [], f"did not complete: {error}"
            problems.append(f"{trial.title}: {outcome}")
        print(f"{trial.title} ({time.monotonic() - started:.0f} s): {outcome}", flush=True)
        return new

    # JVMs need several times the CPU of the other clients.
    light = [trial for trial in trials if all(CLIENTS[client].language != "java" for client, _ in trial.loads)]
    heavy = [trial for trial in trials if trial not in light]
    cells: list[Cell] = []
    for batch, workers in ((light, jobs), (heavy, max(1, jobs // 3))):
        with ThreadPoolExecutor(workers) as pool:
            cells += itertools.chain.from_iterable(pool.map(run, batch))
    return cells, problems


if __name__ == "__main__":
    sys.exit(main())
