"""Builds the judge, draws a trial from each seed, and reports the outcomes."""

import argparse
import dataclasses
import os
import shutil
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from random import Random

from lib.common import REPOSITORY

from .faults import FAULTS
from .trial import JUDGE, TRAFFICS, Outcome, Trial, run_in_sandbox

FAULTS_PER_SEED = 3
# Injected bugs of kv/src/mutants.rs, each with the traffic and the faults that expose it.
BUGS = {
    "noop-delete-bumps": ("put-delete-lease", ()),
    "reput-keeps-lease": ("put-delete-lease", ()),
    "read-without-index": ("put", ("partition",)),
    "progress-not-synced": ("put", ()),
    "rotten-row": ("put", ()),
}
# Whether a bug shows in one run depends on the timing.
SEEDS_PER_BUG_MAX = 5


def main() -> int:
    options = parse_options()
    if os.getuid() != 0:
        sys.exit("tests/robustness/run needs root for its network namespaces")
    build_judge()
    with ThreadPoolExecutor(options.jobs) as pool:
        if options.bugs is None:
            trials = [draw(options, store, seed) for store in options.stores for seed in options.seeds]
            results = [not outcome.problem for outcome in pool.map(lambda trial: run(trial, options.keep), trials)]
            print(f"{sum(results)} of {len(results)} runs passed")
        else:
            results = list(pool.map(lambda bug: is_rejected(options, bug), options.bugs or BUGS))
            print(f"{sum(results)} of {len(results)} injected bugs were rejected")
    return 0 if all(results) else 1


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser("tests/robustness/run", description="Run etcd's robustness tests under faults.")
    parser.add_argument("dipper", type=Path, help="the dipper binary; dipperctl and dipper-mutant must be beside it")
    parser.add_argument("--seed", type=int, default=Random().randrange(10**9), help="the first seed (default: random)")
    parser.add_argument("--runs", type=int, default=10, metavar="N", help="the number of seeds (default: 10)")
    parser.add_argument("--stores", nargs="+", choices=["dipper", "etcd"], default=["dipper"])
    parser.add_argument("--faults", nargs="+", choices=["all", *FAULTS], help="these faults, instead of the seed's")
    parser.add_argument("--bugs", nargs="*", choices=BUGS, help="check that these injected bugs, or all, are rejected")
    parser.add_argument("--jobs", type=int, default=1, metavar="N", help="runs at a time")
    parser.add_argument("--timeout-ms", type=int, default=200, metavar="N", help="of a request (default: etcd's 200)")
    parser.add_argument("--keep", action="store_true", help="keep the logs and histories of all runs")
    options = parser.parse_args()
    if options.runs < 1:
        parser.error("--runs must be at least 1")
    options.seeds = range(options.seed, options.seed + options.runs)
    return options


def build_judge() -> None:
    """Builds the judge with the flags of scripts/etcd-3.7, so that they share compiled packages, and tests it."""
    command = ["go", "-C", f"{REPOSITORY}/tests/robustness/judge", "test", "-c", "-vet=off", "-o", str(JUDGE)]
    subprocess.run(command, env={**os.environ, "CGO_ENABLED": "0"}, check=True)
    subprocess.run([JUDGE, "-test.run=^TestPersisted"], check=True)


def draw(options: argparse.Namespace, store: str, seed: int) -> Trial:
    random = Random(f"plan {seed}")
    traffic = random.choice(TRAFFICS)
    rate = random.choice(["medium", "high"])
    snapshot_count = random.choice([50, 1000, 10_000])
    faults = random.sample(list(FAULTS), len(FAULTS))
    if options.faults != ["all"]:
        faults = options.faults or faults[:FAULTS_PER_SEED]
    # The upgrade comes first, so that the other faults meet the new release.
    faults = sorted(faults, key=lambda name: name != "upgrade")

    dipper = options.dipper.resolve()
    binary = dipper if store == "dipper" else program_from("scripts/etcd-3.7")
    first_binary = program_from("scripts/release", "last") if store == "dipper" and "upgrade" in faults else binary
    dipperctl = dipper.with_name("dipperctl")
    return Trial(
        store, seed, traffic, rate, tuple(faults), snapshot_count, binary, first_binary, dipperctl, options.timeout_ms
    )


def is_rejected(options: argparse.Namespace, bug: str) -> bool:
    """Returns whether etcd's checks find a violation with the bug, and none in the same run without it."""
    traffic, faults = BUGS[bug]
    mutant = options.dipper.resolve().with_name("dipper-mutant")
    dipperctl = mutant.with_name("dipperctl")
    for seed in range(options.seed, options.seed + SEEDS_PER_BUG_MAX):
        trial = Trial("dipper", seed, traffic, "high", faults, 10_000, mutant, mutant, dipperctl, options.timeout_ms, bug)
        if run(trial, options.keep).rejections():
            # A name that no bug has enables none.
            return not run(dataclasses.replace(trial, bug=f"without-{bug}"), options.keep).problem
    print(f"FAILED: {bug} was not rejected in {SEEDS_PER_BUG_MAX} runs", flush=True)
    return False


def run(trial: Trial, keeps_files: bool) -> Outcome:
    started = time.monotonic()
    outcome = run_in_sandbox(trial)
    plan = f"{trial.traffic} at a {trial.rate} rate; {', '.join(trial.faults) or 'no fault'}"
    result = "passed"
    if outcome.rejections():
        result = f"REJECTED by {'; '.join(outcome.rejections())}"
    elif outcome.problem:
        result = f"FAILED: {outcome.problem}"
    lines = [f"{trial.title} ({plan}; {time.monotonic() - started:.0f} s): {result}"]
    if outcome.counts:
        lines.append(", ".join(f"{count} {name}" for name, count in outcome.counts.items()))
    is_expected = trial.bug in BUGS and outcome.rejections()
    if keeps_files or (outcome.problem and not is_expected):
        lines.append(f"see {trial.directory}")
    else:
        shutil.rmtree(trial.directory)
    print("\n    ".join(lines), flush=True)
    return outcome


def program_from(script: str, *arguments: str) -> Path:
    return Path(subprocess.check_output([REPOSITORY / script, *arguments], text=True).strip())


if __name__ == "__main__":
    sys.exit(main())
