"""Scaling down removes the members before their pods, so it tolerates a failure at any moment."""

from concurrent.futures import ThreadPoolExecutor

from lib.common import check, check_refused, log, require, wait_for

from .release import NAME, Release
from .writer import Writer

FIRST = f"{NAME}-0"


def test() -> None:
    release = Release("scaling")
    release.install({"replicaCount": 5})
    with Writer(release.service(timeout=3)) as writer:
        give_up(release)
        scale_down(release)
        writer.await_writes()
    for pod in release.declared():
        writer.verify(release.member(pod))
    release.uninstall()
    check_refused(lambda: release.get("configmap", NAME), "not found")


def give_up(release: Release) -> None:
    log("scale down with too little time, and return to the old size")
    containers = release.containers()
    check_refused(lambda: release.apply({"replicaCount": 3}, "--timeout=1s"), "pre-upgrade hooks failed")
    release.apply({})
    declared = release.get("configmap", NAME)["data"]["members"].split()
    check(len(declared) == 5, f"the declared members are {declared}")
    release.await_redundancy()
    check(release.containers() == containers, "a pod was deleted or restarted")


def scale_down(release: Release) -> None:
    log("scale from 5 to 3")
    with ThreadPoolExecutor() as pool:
        upgrade = pool.submit(release.apply, {"replicaCount": 3})

        def require_fewer_pods() -> None:
            failure = upgrade.done() and upgrade.exception()
            check(not failure, f"the upgrade has failed: {failure}")
            require(release.get("statefulset", NAME)["spec"]["replicas"] == 3, "the StatefulSet still has 5 pods")

        wait_for("the deletion of the pods", require_fewer_pods)
        members = release.member(FIRST).call("cluster/member/list", linearizable=True)["members"]
        check(len(members) == 3, f"the pods are being deleted, but the members are {members}")
        upgrade.result()
    release.await_redundancy()
