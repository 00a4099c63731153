"""Runs each event on each store, and reports the kinds that only Dipper gives."""

import argparse
import itertools
import os
import shutil
import subprocess
import sys
import time
from collections import Counter, defaultdict
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from lib.common import REPOSITORY, TARGET, Failure

from . import probes, trial, verdict
from .events import EVENTS
from .trial import Trial
from .verdict import Sighting

STORES = ("dipper", "etcd")


def main() -> int:
    options = parse_options()
    differences = verdict.read_differences()
    trials = prepare(options)
    with ThreadPoolExecutor(options.jobs) as pool:
        problems = [problem for problem in pool.map(run_trial, trials) if problem]

    seen: dict[str, Counter[Sighting]] = {store: Counter() for store in STORES}
    for each in trials:
        seen[each.store].update(verdict.read_sightings(each.logs, each.event))
    recorded = verdict.read_record()
    of_etcd = recorded | {sighting.kind.text for sighting in seen["etcd"]}
    if options.record:
        verdict.write_record(of_etcd)
    unexplained = verdict.unexplained(seen["dipper"], of_etcd, differences)
    listed = [each for each in verdict.unexplained(seen["dipper"], of_etcd, []) if each not in unexplained]

    new_to_record = [sighting for sighting in seen["etcd"] if sighting.kind.text not in recorded]
    print_kinds("New kinds of etcd, which --record adds to its record", new_to_record, seen["etcd"])
    print_kinds(f"Kinds that only Dipper gives, and that {verdict.DIFFERENCES.name} allows", listed, seen["dipper"])
    print_kinds("Kinds that only Dipper gives, and that are NOT ALLOWED", unexplained, seen["dipper"])
    if unexplained:
        problems.append(f"Dipper gave kinds that etcd never has. {verdict.DIFFERENCES} says what to do")
    print(f"\nThe output of the members and probes is in {options.logs}.")
    for problem in problems:
        print(f"FAILED: {problem}")
    return 1 if problems else 0


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser("tests/kinds/run", description="Compare what clients receive from both stores.")
    parser.add_argument("dipper", type=Path, help="the dipper binary; dipperctl must be beside it")
    parser.add_argument("--stores", nargs="+", choices=STORES, default=STORES)
    parser.add_argument("--events", nargs="+", choices=list(EVENTS), default=list(EVENTS))
    parser.add_argument("--rounds", type=int, default=1, metavar="N", help="runs of each event")
    parser.add_argument("--jobs", type=int, default=2, metavar="N", help="trials to run concurrently")
    parser.add_argument("--record", action="store_true", help=f"add etcd's kinds to {verdict.RECORD.name}")
    parser.add_argument("--logs", type=Path, default=TARGET / "kinds", help="directory for the output of each trial")
    parser.add_argument("--no-build", action="store_true", help="use the probes of the last run")
    options = parser.parse_args()
    if options.rounds < 1:
        parser.error("--rounds must be at least 1")
    return options


def prepare(options: argparse.Namespace) -> list[Trial]:
    """Checks for the programs, builds those that need the network, and returns the trials."""
    if os.getuid() != 0:
        sys.exit("tests/kinds/run needs root for its network namespaces")
    for tool in ("luajit", "nginx"):
        if not shutil.which(tool):
            sys.exit(f"{tool} is missing: run `scripts/setup test`")
    dipper = options.dipper.resolve()
    dipperctl = dipper.with_name("dipperctl")
    for program in (dipper, dipperctl):
        if not program.exists():
            sys.exit(f"{program} is missing: run `scripts/cargo build --workspace --bins --examples`")
    if not options.no_build:
        probes.build()
    etcd = Path(subprocess.check_output([REPOSITORY / "scripts/etcd-3.7"], text=True).strip())

    trials = []
    for number, event, store in itertools.product(range(1, options.rounds + 1), options.events, options.stores):
        logs = options.logs.resolve() / f"{store}.{event}.{number}"
        shutil.rmtree(logs, ignore_errors=True)
        logs.mkdir(parents=True)
        binary = dipper if store == "dipper" else etcd
        trials.append(Trial(store, event, binary, dipperctl, etcd.with_name("etcdutl"), logs))
    return trials


def run_trial(each: Trial) -> str | None:
    """Returns the reason why the trial did not complete, if any."""
    started, problem = time.monotonic(), None
    try:
        trial.run(each)
    except Failure as error:
        problem = f"{each.logs.name} did not complete: {error}"
    print(problem or f"{each.logs.name} completed in {time.monotonic() - started:.0f} s", flush=True)
    return problem


def print_kinds(title: str, sightings: list[Sighting], counts: Counter[Sighting]) -> None:
    by_kind = defaultdict(list)
    for sighting in sorted(sightings):
        by_kind[sighting.kind].append(sighting)
    if by_kind:
        print(f"\n{title}:")
    for kind, group in by_kind.items():
        clients = ", ".join(sorted({f"{each.library}.{each.route}" for each in group}))
        events = ", ".join(sorted({each.event for each in group}))
        print(f"  {kind.text}{' [the call failed]' if kind.fails_call else ''}")
        print(f"      {sum(counts[each] for each in group)} times, to {clients}, in {events}")


if __name__ == "__main__":
    sys.exit(main())
