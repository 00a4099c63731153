"""Runs the scenarios, one cluster at a time. `run` starts this module in a sandbox: DIPPER PROMETHEUS [SCENARIO...]."""

import json
import os
import re
import sys
from collections.abc import Callable
from pathlib import Path

from availability.cluster import CLIENT_PORT, Machine
from availability.delays import Disks
from availability.network import WORK, set_up_router
from lib.common import REPOSITORY, Failure, check, log, running

from .protections import OTHER_TARGETS, protections, shared_archive, unattended
from .scenarios import SCENARIOS, WITHOUT_FAULT
from .stage import PROMETHEUS, Stage

RULES = (REPOSITORY / "deploy/prometheus/dipper.rules.yml").read_text()


def main(dipper: str, prometheus: str, *selected: str) -> int:
    check(os.getpid() == 1, "the scenarios change mounts and routes, so they must run in a sandbox")
    is_real_time = selected == (unattended.__name__,)
    shortened = {**SCENARIOS, protections: 3, shared_archive: 1}
    sizes: dict[Callable[[Stage], None], int] = {unattended: 3} if is_real_time else shortened
    known = {scenario.__name__: scenario for scenario in sizes}
    check(set(selected) <= set(known), f"the scenarios are {', '.join(known)}")
    set_up_router()
    disks, stages = Disks(), {}
    for number, name in enumerate(selected or known):
        machines = [Machine(3 * number + i, "abc"[i]) for i in range(sizes[known[name]])]
        stages[name] = Stage(f"etcd-{name}", Path(dipper), machines, disks)

    problems = []
    with running(WORK / "prometheus.log", prometheus, *configure(list(stages.values()), is_real_time)):
        for name, stage in stages.items():
            log(name)
            try:
                known[name](stage)
            except Failure as error:
                problems.append(f"{name}: {error}")
                for path in map(stage.log_of, stage.processes):
                    print(f"--- {path.name}\n{path.read_text(errors='replace')[-1500:]}", flush=True)
            finally:
                stage.kill()
    if not selected:
        untested = set(re.findall(r"- alert: (\w+)", RULES)).difference(*(stage.fired for stage in stages.values()))
        problems += [f"no fault fired {name}, and WITHOUT_FAULT lacks it" for name in untested - set(WITHOUT_FAULT)]
        problems += [f"remove {name} from WITHOUT_FAULT" for name in set(WITHOUT_FAULT) - untested]
    for problem in problems:
        print(f"FAILED: {problem}")
    log(f"scenarios: {len(problems)} failures" if problems else "scenarios: ok")
    return 1 if problems else 0


def configure(stages: list[Stage], is_real_time: bool) -> list[str]:
    """Writes a configuration with one job per cluster, and returns Prometheus's flags."""
    jobs = []
    for stage in stages:
        targets = [f"{machine.address}:{CLIENT_PORT}" for machine in stage.members]
        jobs.append({"job_name": stage.job, "static_configs": [{"targets": targets}]})
    jobs += [{"job_name": job, "static_configs": [{"targets": [target]}]} for job, target in OTHER_TARGETS.items()]
    interval = "15s" if is_real_time else "1s"
    intervals = {"scrape_interval": interval, "evaluation_interval": interval}
    file = WORK / "prometheus.yml"
    file.write_text(json.dumps({"global": intervals, "rule_files": ["rules.yml"], "scrape_configs": jobs}))
    (WORK / "rules.yml").write_text(RULES if is_real_time else re.sub(r"(for: |\[)(\d+)([mh])\b", shorten, RULES))
    return [f"--config.file={file}", f"--storage.tsdb.path={WORK}/series", f"--web.listen-address={PROMETHEUS}"]


def shorten(duration: re.Match[str]) -> str:
    """Turns minutes into seconds, within bounds that keep a long `for` above the 5 s of a rate."""
    minutes = int(duration[2]) * {"m": 1, "h": 60}[duration[3]]
    seconds_max = 15 if duration[1] == "[" else 8
    return f"{duration[1]}{min(max(minutes, 3), seconds_max)}s"


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
