"""Restores a snapshot file into a new release through a port-forward, as docs/operate/helm.md does."""

import re
import tempfile
from pathlib import Path

from lib.common import check, check_refused, log, run, running, wait_until
from lib.kube import state
from lib.kube.gateway import encode

from .release import NAME, Release

FIRST = f"{NAME}-0"


def test(dipperctl: Path) -> None:
    source, release = Release("source"), Release("restore")
    source.install({"replicaCount": 1})
    state.populate(source.member(FIRST))
    saved = state.read(source.member(FIRST))
    source.kubectl("exec", FIRST, "--", "dipperctl", "snapshot", "save", "/var/lib/dipper/backup.db")
    source.uninstall()

    log("install a release that awaits a restore")
    release.apply({"extraArgs": ["--await-restore"]})
    release.password = release.secret(f"{NAME}-root", "password")
    release.trust_generated_certificate()
    release.await_closed()
    check_refused(lambda: release.member(FIRST).call("kv/range", **state.ALL_KEYS), "no leader")

    log("restore the snapshot")
    restore_through_port_forward(release, dipperctl, source.volume(FIRST) / "backup.db")
    release.await_redundancy()
    restored = state.read(release.member(FIRST))
    check(without_lease_ids(restored) == without_lease_ids(saved), f"{saved} was restored as {restored}")
    check(restored.revision == saved.revision + state.REVISION_BUMP, f"the revision is {restored.revision}")

    log("lose a volume, with the flag still set")
    release.member(FIRST).call("kv/put", key=encode("after the restore"))
    current = state.read(release.member(FIRST))
    release.lose_volumes(FIRST)
    release.await_redundancy()
    for pod in release.declared():
        check(state.read(release.member(pod)) == current, f"{pod} lacks the current state")
    release.uninstall()


def restore_through_port_forward(release: Release, dipperctl: Path, snapshot: Path) -> None:
    with tempfile.TemporaryDirectory() as directory:
        ca, output = Path(directory) / "ca.crt", Path(directory) / "port-forward"
        ca.write_text(release.secret(f"{NAME}-client-tls", "ca.crt"))
        with running(output, "kubectl", f"--namespace={release.namespace}", "port-forward", f"service/{NAME}", ":2379"):
            port = wait_until("the port-forward", lambda: re.search(r"127\.0\.0\.1:(\d+)", output.read_text()))[1]
            access = f"--endpoints=https://localhost:{port}", f"--cacert={ca}", f"--user=root:{release.password}"
            run(dipperctl, *access, "restore", snapshot, "--yes")


def without_lease_ids(read: state.State) -> str:
    """Returns the contents as text. A restore gives a new ID to a lease that the cluster does not have."""
    [lease] = read.contents["leases"]
    return str(read.contents).replace(lease["ID"], "LEASE")
