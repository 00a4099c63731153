"""Builds the loads, enters new namespaces, and runs each event on each store."""

import argparse
import dataclasses
import itertools
import json
import os
import shutil
import subprocess
import sys
import time
from collections.abc import Iterable
from pathlib import Path

from lib import shards
from lib.common import (
    REPOSITORY,
    TARGET,
    Failure,
)

from .balancer import Balancer
from .cluster import ZONES, Cluster, Machine
from .events import EVENTS
from .judge import Cell, violations
from .loads import CLIENTS, COMMANDS, TOPOLOGIES, Application
from .network import WORK, set_up_router
from .report import STORES, print_report
from .trial import run_trial

# When the test exits, for whatever reason, the kernel ends its processes and removes its mounts and interfaces.
SANDBOX = ["setpriv", "--pdeathsig", "KILL", "unshare", "--net", "--mount", "--pid", "--mount-proc", "--kill-child"]


def main() -> int:
    options = parse_options()
    if not (options.in_sandbox and os.getpid() == 1):
        return enter_sandbox(options)
    cells, problems = run_events(options)
    problems += [f"{cell.label()}: {text}" for cell in cells if cell.store == "dipper" for text in violations(cell)]
    if options.baseline:
        earlier = [Cell(**fields) for fields in json.loads(options.baseline.read_text())]
        labels = {cell.label() for cell in cells}
        cells += [cell for cell in earlier if cell.store not in options.stores and cell.label() in labels]
    options.json.write_text(json.dumps([dataclasses.asdict(cell) for cell in cells], indent=1))
    print_report(cells)
    print(f"\nThe results are in {options.json}.")
    for problem in problems:
        print(f"FAILED: {problem}")
    return 1 if problems else 0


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
    add_selection("--topologies", TOPOLOGIES, TOPOLOGIES)
    add_selection("--events", EVENTS, EVENTS)
    parser.add_argument("--shard", metavar="K/N", help="run only the Kth of N parts of those events")
    parser.add_argument("--json", type=Path, default=TARGET / "availability.json", help="file for the results")
    parser.add_argument("--baseline", type=Path, help="results of an earlier run, for the store that is not selected")
    parser.add_argument("--logs", type=Path, help="directory in which to keep the output of the members and loads")
    parser.add_argument("--no-build", action="store_true", help="use the load programs of the last run")
    parser.add_argument("--etcd", type=Path, help="the etcd binary (default: that of scripts/etcd-3.7)")
    rust_load = TARGET / "debug/examples/availability_load"
    parser.add_argument("--rust-load", type=Path, default=rust_load, help="the load program of dipper-client")
    parser.add_argument("--in-sandbox", action="store_true", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.shard is not None:
        options.events = shards.select(options.shard, {name: EVENTS[name].seconds for name in options.events})
    return options


def enter_sandbox(options: argparse.Namespace) -> int:
    """Builds everything that needs the network, and runs this program again in new namespaces."""
    if os.getuid() != 0:
        sys.exit("tests/availability/run needs root for its network namespaces")
    if not shutil.which("haproxy"):
        sys.exit("haproxy is missing: run `scripts/setup test`")
    languages = {CLIENTS[name].language for name in options.clients}
    programs = [options.dipper, options.dipper.with_name("dipperctl")] + [options.rust_load] * ("rust" in languages)
    for program in programs:
        if not program.exists():
            sys.exit(f"{program} is missing: run `scripts/cargo build --workspace --bins --examples`")
    if not options.no_build:
        subprocess.run([REPOSITORY / "tests/clients/run", "--build", *sorted(languages & COMMANDS.keys())], check=True)
    arguments = [*sys.argv[1:], "--in-sandbox"]
    if "etcd" in options.stores and not options.etcd:
        arguments += ["--etcd", subprocess.check_output([REPOSITORY / "scripts/etcd-3.7"], text=True).strip()]
    # Programs inherit no proxy settings and no ETCD_* variables.
    variables = {"PATH": os.environ["PATH"], "PYTHONPATH": f"{REPOSITORY}/tests", "CARGO_TARGET_DIR": str(TARGET)}
    return subprocess.call([*SANDBOX, sys.executable, "-B", "-m", "availability", *arguments], env=variables)


def run_events(options: argparse.Namespace) -> tuple[list[Cell], list[str]]:
    """Returns the cells, and the reasons why events did not complete."""
    set_up_router()
    machines = [Machine(index) for index in range(len(ZONES))]
    balancer = Balancer(machines)
    commands = COMMANDS | {"rust": [str(options.rust_load.resolve())]}
    applications = [
        Application(index, client, topology, commands[CLIENTS[client].language])
        for index, (topology, client) in enumerate(itertools.product(options.topologies, options.clients))
        if topology == "all" or CLIENTS[client].variant != "one-endpoint"
    ]
    cells, problems = [], []
    for store, name in itertools.product(options.stores, options.events):
        only = EVENTS[name].only_loads
        hosts = [host for host in applications if not only or (store == "dipper" and host.name in only)]
        if not hosts:
            continue
        logs = (options.logs or WORK) / f"{store}-{name}"
        shutil.rmtree(logs, ignore_errors=True)
        logs.mkdir(parents=True)
        binary = options.dipper if store == "dipper" else options.etcd
        cluster = Cluster(store, binary.resolve(), options.dipper.resolve().with_name("dipperctl"), machines, logs)
        started = time.monotonic()
        try:
            new = run_trial(store, name, cluster, balancer, hosts)
            cells += new
            outcome = f"{sum(cell.failed() for cell in new)} of {sum(cell.requests for cell in new)} requests failed"
        except Failure as error:
            outcome = f"did not complete: {error}"
            problems.append(f"{store}, {name}: {outcome}")
        print(f"{store}, {name} ({time.monotonic() - started:.0f} s): {outcome}", flush=True)
    return cells, problems


if __name__ == "__main__":
    sys.exit(main())
