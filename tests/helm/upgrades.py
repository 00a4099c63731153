"""Upgrades while a pod is down: those that would stop a second member are refused, and repairs are not."""

from lib.common import check, check_refused, log, wait_for
from lib.kube import images

from .release import NAME, Release
from .writer import Writer


def test() -> None:
    release = Release("upgrades")
    release.install({"zoneFromNode": True})
    check(release.metric(f"{NAME}-0", 'dipper_zone_info{zone="a"}') == 1, "the member lacks its node's zone")
    with Writer(release.service(timeout=3)) as writer:
        refuse_second_restart(release)
        repair_wrong_value(release)
        writer.await_writes()
    for pod in release.declared():
        writer.verify(release.member(pod))
    release.uninstall()


def refuse_second_restart(release: Release) -> None:
    log("upgrade while dipper-1 is down")
    containers = release.containers()
    with release.frozen(f"{NAME}-1"):
        release.await_readiness({pod: pod != f"{NAME}-1" for pod in release.declared()})
        check_refused(lambda: release.apply({"image.tag": images.NEXT_TAG}), f"while pod {NAME}-1 is not ready")
        release.apply({"service.annotations": {"restarts": "nothing"}})
        # The message's advice, for a pod that needs the upgrade.
        release.patch(updateStrategy={"type": "OnDelete", "rollingUpdate": None})
        release.apply({"image.tag": images.NEXT_TAG})
    release.kubectl("delete", "pod", f"{NAME}-1")
    release.await_redundancy()
    for pod, container in release.containers().items():
        check((container == containers[pod]) == (pod != f"{NAME}-1"), f"{pod} has the wrong container")
    release.patch(updateStrategy={"type": "RollingUpdate"})
    release.kubectl("rollout", "status", f"statefulset/{NAME}", "--timeout=590s")
    release.await_redundancy()
    for name, each in release.pods().items():
        check(each["spec"]["containers"][0]["image"].endswith(images.NEXT_TAG), f"{name} was not upgraded")


def repair_wrong_value(release: Release) -> None:
    log("break the first pod of a rollout with a wrong value, and correct it")
    release.apply({"extraArgs": ["--no-such-flag"]})
    wait_for("the pod to fail", lambda: release.require_logged([f"{NAME}-2"], "is not a dipper flag"))
    release.apply({"extraArgs": []})
    release.await_redundancy()
