"""Restores a snapshot file into a new release, and checks that the leftover values never restore it again."""

from lib.common import check, check_refused, log
from lib.kube import state
from lib.kube.gateway import encode
from lib.kube.kubectl import create, resource
from lib.kube.node import VOLUMES

from .release import NAME, Release

FIRST = f"{NAME}-0"
RESTORE = {"restore.existingClaim": "backups", "restore.path": "daily/backup.db"}


def test() -> None:
    source, release = Release("source"), Release("restore")
    source.install({"replicaCount": 1})
    state.populate(source.member(FIRST))
    saved = state.read(source.member(FIRST))
    source.kubectl("exec", FIRST, "--", "dipperctl", "snapshot", "save", "/var/lib/dipper/backup.db")
    check_refused(lambda: source.apply(RESTORE), "an upgrade cannot restore")
    source.uninstall()

    check_refused(lambda: release.apply(RESTORE), "cannot find the claim backups")
    create_backups(release, (source.volume(FIRST) / "backup.db").read_bytes())
    release.password = source.password
    release.kubectl("create", "secret", "generic", "login", f"--from-literal=password={release.password}")
    release.values["auth.existingSecret"] = "login"
    fail_to_restore(release)

    log("restore the snapshot")
    release.apply(RESTORE)
    release.trust_generated_certificate()
    release.await_redundancy()
    for pod in release.declared():
        restored = state.check_continues(release.member(pod), saved)
        check(restored.cluster_id != saved.cluster_id, "the copy has the original's cluster ID")
    keep_leftover_values(release)


def create_backups(release: Release, snapshot: bytes) -> None:
    """Creates the claim `backups` with the snapshot, and a damaged copy of it."""
    directory = VOLUMES / "backups"
    (directory / "daily").mkdir(parents=True)
    (directory / "daily/backup.db").write_bytes(snapshot)
    (directory / "daily/damaged.db").write_bytes(snapshot[:-1] + bytes([snapshot[-1] ^ 0xFF]))
    shared = {"storageClassName": "", "accessModes": ["ReadOnlyMany"]}
    volume = shared | {"capacity": {"storage": "1Gi"}, "hostPath": {"path": str(directory)}}
    claim = shared | {"resources": {"requests": {"storage": "1Gi"}}, "volumeName": "backups"}
    create(resource("PersistentVolume", "backups", spec=volume))
    create(resource("PersistentVolumeClaim", "backups", release.namespace, spec=claim))


def fail_to_restore(release: Release) -> None:
    log("fail to restore a damaged snapshot")
    damaged = RESTORE | {"restore.path": "daily/damaged.db"}
    check_refused(lambda: release.apply(damaged), f"{NAME}-restore")
    release.require_logged([f"job/{NAME}-restore"], "sha256")
    # Helm now upgrades the failed release, which would run no hook and found an empty cluster.
    check_refused(lambda: release.apply(RESTORE), "an upgrade cannot restore")
    check(not release.pods(), "members were started without the snapshot")
    release.uninstall()
    release.kubectl("delete", f"job/{NAME}-restore", f"configmap/{NAME}-restore", f"persistentvolumeclaim/data-{FIRST}")


def keep_leftover_values(release: Release) -> None:
    log("upgrade and lose the restored volume, with the restore values still set")
    release.member(FIRST).call("kv/put", key=encode("after the restore"))
    current = state.read(release.member(FIRST))
    release.apply({})
    release.lose_volumes(FIRST)
    release.await_redundancy()
    for pod in release.declared():
        check(state.read(release.member(pod)) == current, f"{pod} lacks the current state")

    log("install again, with and without the volumes")
    release.uninstall()
    check_refused(lambda: release.apply({}), "exists and may hold data")
    release.kubectl("delete", "persistentvolumeclaim", *(f"data-{pod}" for pod in release.declared()))
    check_refused(lambda: release.apply({}), "were used for an earlier installation")
