"""Starts Kubernetes in the sandbox, and runs the parts of the test."""

import sys
from collections.abc import Callable
from functools import partial
from pathlib import Path

from lib.common import Failure, log
from lib.kube import launcher, pod_logs, tools
from lib.kube.kubectl import kubectl
from lib.kube.node import LOGS, Node

from . import (
    compose,
    faults,
    objects,
    options,
    recovery,
    rendering,
    restore,
    scaling,
    upgrades,
)

PARTS: dict[str, Callable[..., None]] = {
    "rendering": rendering.test,
    "objects": objects.test,
    "faults": faults.test,
    "upgrades": upgrades.test,
    "scaling": scaling.test,
    "recovery": recovery.test,
    "restore": restore.test,
    "secrets": options.test_secrets,
    "join": options.test_join_secret,
    "compose": compose.test,
}


def test(work: Path, dipper: Path, dipperctl: Path, parts: list[str]) -> None:
    log("starting Kubernetes")
    node = Node()
    node.start(work, dipper, dipperctl)
    pod_logs.keep()
    runnable = PARTS | {"restore": partial(restore.test, dipperctl)}
    for part in parts:
        try:
            launcher.run_part(part, runnable[part])
        except Failure:
            node.check_running()
            (LOGS / "events.log").write_text(kubectl("events", "--all-namespaces"))
            print(kubectl("get", "pods", "--all-namespaces", "--output=wide"), flush=True)
            raise


if __name__ == "__main__":
    sys.exit(launcher.main("helm", "Tests the Helm chart on a real Kubernetes.", list(PARTS), tools.install, test))
