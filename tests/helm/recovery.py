"""Follows docs/operate/helm.md after disasters: all volumes go back to copies of different ages, and most volumes are lost."""

import json
import shutil
import time
from functools import partial
from pathlib import Path

from lib.common import check, check_refused, log, run, wait_for
from lib.kube import state
from lib.kube.kubectl import kubectl

from .release import NAME, Release
from .writer import Writer

FIRST, SECOND, THIRD = (f"{NAME}-{number}" for number in range(3))
# Longer than the 1.5 s by which the peers' knowledge of a member may lag, so that they notice an older copy.
COPY_INTERVAL_SECONDS = 3
# Number of revisions that the members skip when they notice that a quorum was rolled back.
REVISION_STEP = 1_000_000_000


def test() -> None:
    release = Release("recovery")
    release.install({})
    state.populate(release.member(FIRST))
    log("restore copies of 3 different ages")
    start_newest_first(release, [[FIRST], [SECOND], [THIRD]])
    log("restore 2 copies of the same age and a newer one, and start the newer one first")
    start_newest_first(release, [[FIRST, SECOND], [THIRD]])
    log("restore such copies again, and start the newer one last")
    start_newest_last(release)
    lose_two_volumes(release)
    # The steps above took the field `replicas` from Helm, which needs the manual's flag to take it back.
    release.apply({"replicaCount": 5}, "--force-conflicts")
    release.uninstall()


def start_newest_first(release: Release, groups: list[list[str]]) -> None:
    members = release.await_redundancy()
    writer, latest_revision = restore_copies(release, groups)
    release.patch(ordinals={"start": 1}, replicas=2)
    wait_for("the older copy to be noticed", lambda: release.require_logged([SECOND], "is an old copy"))
    release.patch(ordinals={"start": 0}, replicas=3)

    check(release.await_redundancy() == members, "a member was replaced")
    newest = state.read(release.member(THIRD))
    check(newest.revision > latest_revision, "the revision was not raised")
    check(newest.revision - REVISION_STEP < latest_revision, "the volumes were not rolled back")
    for pod in release.declared():
        writer.verify(release.member(pod))
        check(state.read(release.member(pod)) == newest, f"{pod} differs from {THIRD}")
        check(not (release.volume(pod) / "data/diverged").exists(), f"{pod} has diverged")
    check(release.metric(SECOND, "dipper_rollbacks_total") > 0, "the rollback was not counted in the metrics")


def start_newest_last(release: Release) -> None:
    """Lets the 2 older copies elect a leader. The newest must be kept and reported, and its member must rejoin."""
    writer, _ = restore_copies(release, [[FIRST, SECOND], [THIRD]])
    release.patch(replicas=2)
    release.await_readiness({FIRST: True, SECOND: True})
    older = state.read(release.member(FIRST))
    check(older.revision < writer.acknowledged[-1].revision, "the older copies lack no write")
    release.patch(replicas=3)

    release.await_redundancy()
    check(state.read(release.member(THIRD)) == older, f"{THIRD} differs from the cluster")
    check(release.metric(THIRD, "dipper_diverged_copies") == 1, "the kept copy is not in the metrics")
    (kept,) = (release.volume(THIRD) / "data/diverged").iterdir()
    dipperctl = partial(release.kubectl, "exec", THIRD, "--", "dipperctl")
    check_refused(partial(dipperctl, "doctor"), kept.name)
    file = "/var/lib/dipper/diverged.db"
    dipperctl("snapshot", "save", f"--data-dir=/var/lib/dipper/data/diverged/{kept.name}", file)
    revision = json.loads(dipperctl("snapshot", "status", "--write-out=json", file))["revision"]
    check(revision >= writer.acknowledged[-1].revision, f"the kept copy ends at revision {revision}")


def restore_copies(release: Release, groups: list[list[str]]) -> tuple[Writer, int]:
    """Copies the volumes of each group of pods in turn, under load. Then stops the pods, and puts the copies back.

    Returns a writer whose writes the last copy holds, and a later revision that no copy holds.
    """
    copies: dict[str, Path] = {}
    with Writer(release.service(timeout=3)) as writer:
        for group in groups:
            time.sleep(COPY_INTERVAL_SECONDS)
            writer.await_writes()
            held = len(writer.acknowledged)
            # After a linearizable read, a member holds all writes that were acknowledged before.
            for pod in group:
                writer.verify(release.member(pod))
            copies |= copy_volumes(release, group)
        writer.await_writes()
    latest_revision = writer.acknowledged[-1].revision
    del writer.acknowledged[held:]

    release.patch(replicas=0)
    release.await_no_pods()
    for pod, copy in copies.items():
        put_back(release.volume(pod), copy)
    return writer, latest_revision


def copy_volumes(release: Release, pods: list[str]) -> dict[str, Path]:
    """Copies the data of `pods` as a crash would leave it."""
    volumes = {pod: release.volume(pod) for pod in pods}
    copies = {pod: volume.with_suffix(".copy") for pod, volume in volumes.items()}
    with release.frozen(*pods):
        for pod in pods:
            run("cp", "--archive", volumes[pod] / "data", copies[pod])
    return copies


def put_back(volume: Path, copy: Path) -> None:
    shutil.rmtree(volume / "data")
    copy.rename(volume / "data")


def lose_two_volumes(release: Release) -> None:
    log("lose 2 of 3 volumes, and recover")
    check_refused(partial(release.kubectl, "exec", FIRST, "--", "dipperctl", "recover", "--yes"), "has a leader")
    before = state.read(release.member(FIRST))
    release.lose_volumes(SECOND, THIRD)
    recover(release, FIRST, before)


def lose_one_volume_and_roll_back_another(release: Release) -> None:
    """Leaves the newest data in dipper-2, so that dipperctl in dipper-0 has to call another pod."""
    log("lose a volume, roll back another, and recover from the third")
    copy, volume = copy_volumes(release, [FIRST])[FIRST], release.volume(FIRST)
    with Writer(release.service(timeout=3)):
        time.sleep(COPY_INTERVAL_SECONDS)
    before = state.read(release.member(THIRD))
    release.patch(replicas=0)
    release.await_no_pods()
    put_back(volume, copy)
    release.kubectl("delete", "persistentvolumeclaim", f"data-{SECOND}")
    release.patch(replicas=3)
    wait_for("the older copy to be noticed", lambda: release.require_logged([FIRST], "is an old copy"))
    recover(release, THIRD, before)


def recover(release: Release, survivor: str, before: state.State) -> None:
    """Runs `dipperctl recover` in dipper-0 while no pod is ready. All members must end with the state `before`."""
    release.await_readiness(dict.fromkeys(release.declared(), False))
    containers = release.containers()
    for pod in release.declared():
        kubectl("get", f"--raw=/api/v1/namespaces/{release.namespace}/pods/{pod}:2381/proxy/livez")
    command = partial(release.kubectl, "exec", FIRST, "--", "dipperctl", "recover")
    check_refused(command, "--yes")
    output = command("--yes")
    log(output)
    check(survivor in output, f"the plan does not name {survivor}")
    release.await_redundancy()
    check(release.containers() == containers, "a container was restarted during the recovery")
    for pod in release.declared():
        after = state.check_continues(release.member(pod), before)
        check(after.cluster_id == before.cluster_id, f"{pod} has another cluster ID")
