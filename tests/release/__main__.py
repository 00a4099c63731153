"""Runs the parts of a release's dry run in the sandbox. See tests/release/run."""

import argparse
import os
import sys
from functools import partial
from pathlib import Path

from lib.common import REPOSITORY, Failure, check, log, run
from lib.kube import launcher, tools
from lib.kube.node import Node

from . import chart, guard, local, system
from .artifacts import Artifacts

LOCAL_PARTS = {"tarball": local.test_tarball, "debian": local.test_debian, "image": local.test_image}
KUBERNETES_PARTS = {"chart": chart.test, "guard": guard.test}
PARTS = LOCAL_PARTS | KUBERNETES_PARTS


def main() -> int:
    parser = argparse.ArgumentParser("tests/release/run", description="Installs each file of a release. Needs root.")
    parser.add_argument("release", type=Path)
    parser.add_argument("--only", action="append", choices=PARTS, help="run only this part; may be repeated")
    parser.add_argument("--inside", type=Path, help=argparse.SUPPRESS)
    arguments = parser.parse_args()
    release, parts = arguments.release.resolve(), arguments.only or list(PARTS)
    if arguments.inside:
        launcher.enter(arguments.inside)
        test(arguments.inside, release, parts)
        return 0
    check((release / "SHA256SUMS").is_file(), f"{release} has no SHA256SUMS: create it with deploy/packaging/assemble")
    check(os.geteuid() == 0, "root is required, for namespaces, mounts and cgroups")
    # The sandbox cannot download anything.
    system.clean_debian()
    for tool in ("docker-registry", "helm"):
        run(REPOSITORY / "scripts/tool", tool)
    if KUBERNETES_PARTS.keys() & parts:
        tools.install()
    return launcher.run_in_sandbox("release")


def test(work: Path, release: Path, parts: list[str]) -> None:
    os.umask(0o022)
    run("ip", "link", "set", "lo", "up")
    artifacts = Artifacts(work, release)
    launcher.run_part("push", artifacts.push)
    for part in filter(parts.__contains__, LOCAL_PARTS):
        launcher.run_part(part, partial(PARTS[part], artifacts))
    if KUBERNETES_PARTS.keys() & parts:
        log("starting Kubernetes")
        Node().start(work, artifacts.unpacked / "dipper", artifacts.unpacked / "dipperctl")
    for part in filter(parts.__contains__, KUBERNETES_PARTS):
        launcher.run_part(part, partial(PARTS[part], artifacts))


if __name__ == "__main__":
    try:
        sys.exit(main())
    except Failure as failure:
        sys.exit(f"tests/release/run: {failure}")
    except KeyboardInterrupt:
        sys.exit(130)
