"""Creates clusters with kubeadm in the sandbox, and runs the parts of the test."""

import sys
from functools import partial
from pathlib import Path

from lib.common import REPOSITORY, TARGET, log, run
from lib.kube import launcher, sandbox, tools
from lib.kube.images import build_static
from lib.kube.launcher import run_part

from . import access, images, manual, migration, operations
from .cluster import start_hosts
from .host import OWN_ADDRESS, create_network

# These share a cluster on Dipper, and run in this order. `reset` leaves no cluster.
PARTS = {
    "kube-bench": access.test_kube_bench,
    "console": access.test_console,
    "failover": operations.test_failover,
    "certificates": operations.test_certificates,
    "upgrade": operations.test_upgrade,
    "reset": operations.test_reset,
}
ETCD = TARGET / "etcd-3.6.5/etcd"
ETCDUTL = TARGET / "etcd-3.7.1/etcdutl"


def install() -> None:
    tools.install()
    for script in ("setup test", "etcd-3.6", "etcd-3.7"):
        run(*f"scripts/{script}".split(), cwd=REPOSITORY, timeout=3600)


def test(work: Path, dipper: Path, dipperctl: Path, parts: list[str]) -> None:
    sandbox.furnish(work / "state", work / "logs", "test", nameserver=OWN_ADDRESS)
    create_network()
    log("building the images")
    archives = images.build(work, dipper, dipperctl)
    on_dipper = [part for part in PARTS if part in parts]
    if on_dipper:
        with start_hosts(work / "dipper", archives) as cluster:
            run_part("init and join", partial(cluster.create, manual.image_settings()))
            for part in on_dipper:
                run_part(part, partial(PARTS[part], cluster))
    if "migration" in parts:
        with start_hosts(work / "migration", [*archives, build_static(work, images.ETCD, ETCD, {})]) as cluster:
            run_part("init and join on etcd", partial(cluster.create, {}))
            run_part("migration", partial(migration.test, cluster, [dipperctl, ETCDUTL]))


if __name__ == "__main__":
    sys.exit(launcher.main("kubeadm", "Tests the drop-in image under kubeadm.", [*PARTS, "migration"], install, test))
