"""The chart with other values: existing Secrets, the archive and the join secret, and recovery from disasters."""

import json
import ssl
from pathlib import Path

from lib.certificates import issue
from lib.common import Json, check, check_refused, log, require, wait_for
from lib.kube import state
from lib.kube.gateway import Gateway
from lib.kube.kubectl import create, resource

from . import recovery
from .release import NAME, Release
from .writer import Writer

CERTIFICATES = Path("/run/certificates")


def test_secrets() -> None:
    """Loses every volume of a cluster with mutual TLS on both ports, restores the archive, and loses the quorum."""
    release = Release("secrets")
    create_secrets(release)
    claim = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}
    create(resource("PersistentVolumeClaim", "archive", release.namespace, spec=claim))
    # The chart cannot check this Secret, whose keys become variables. A member would not start with either.
    flags = {"ETCD_FORCE_NEW_CLUSTER": "invalid", "ETCD_CONFIG_FILE": "/missing"}
    create(resource("Secret", "storage", release.namespace, stringData=flags))
    release.apply({
        "auth.existingSecret": "login",
        "auth.existingSecretKey": "root",
        "tls.peer.existingSecret": "members",
        "tls.client": {"enabled": True, "existingSecret": "members", "requireCertificate": True},
        "archive.existingClaim": "archive",
        "archive.existingSecret": "storage",
    })
    release.await_redundancy()
    generated = release.get("secrets", f"--selector=app.kubernetes.io/name={NAME}")["items"]
    check(not generated, "the chart generated a Secret although all were given")
    release.kubectl("exec", f"{NAME}-0", "--", "dipperctl", "endpoint", "health", "--cluster")
    with Writer(release.service()) as writer:
        no_certificate = ssl.create_default_context(cafile=CERTIFICATES / "ca.crt")
        stranger = Gateway(release.member(f"{NAME}-0").host, release.password, no_certificate)
        # The alert races with the connection's reset, so the error varies.
        check_refused(lambda: stranger.call("auth/status"), "Error")

    log("lose all volumes, and restore the archive")
    reinstall_without_volumes(release, writer.acknowledged[-1].revision, {})
    release.await_closed()
    release.kubectl("exec", f"{NAME}-0", "--", "dipperctl", "restore", "--from=/mnt/archive", "--yes")
    release.await_redundancy()
    for pod in release.declared():
        writer.verify(release.member(pod))

    log("lose all volumes again, with autoRestore")
    reinstall_without_volumes(release, state.read(release.service()).revision, {"archive.autoRestore": True})
    release.await_redundancy()
    for pod in release.declared():
        writer.verify(release.member(pod))
    recovery.lose_one_volume_and_roll_back_another(release)
    release.uninstall()


def test_join_secret() -> None:
    """Grows a single member to 3 without peer TLS, with a generated client certificate. Then loses the quorum."""
    release = Release("join")
    release.apply({"replicaCount": 1, "tls.peer.enabled": False})
    release.password = release.secret(f"{NAME}-root", "password")
    release.trust_generated_certificate()
    release.await_redundancy()
    with Writer(release.service()) as writer:
        release.apply({"replicaCount": 3})
        release.await_redundancy()
        writer.await_writes()
    for pod in release.declared():
        writer.verify(release.member(pod))
    recovery.lose_two_volumes(release)
    for pod in release.declared():
        writer.verify(release.member(pod))
    release.uninstall()


def create_secrets(release: Release) -> None:
    """Creates the Secrets `login` and `members`, and gives the release's clients the matching credentials."""
    CERTIFICATES.mkdir()
    domain = f"{release.namespace}.svc.cluster.local"
    issue(CERTIFICATES, "ca")
    issue(CERTIFICATES, "tls", f"subjectAltName=DNS:*.{NAME}-headless.{domain},DNS:{NAME}.{domain}")
    issue(CERTIFICATES, "client", "extendedKeyUsage=clientAuth")
    files = [f"--from-file={CERTIFICATES / name}" for name in ("ca.crt", "tls.crt", "tls.key")]
    release.kubectl("create", "secret", "generic", "members", *files)
    release.password = "it's $(not) a: \"template\""
    release.kubectl("create", "secret", "generic", "login", f"--from-literal=root={release.password}")
    release.tls = ssl.create_default_context(cafile=CERTIFICATES / "ca.crt")
    release.tls.load_cert_chain(CERTIFICATES / "client.crt", CERTIFICATES / "client.key")


def reinstall_without_volumes(release: Release, revision: int, changes: dict[str, Json]) -> None:
    """Waits until the archive has `revision`, and installs the release again on empty volumes."""
    wait_for("the archive", lambda: require_archived(release, revision))
    release.uninstall()
    release.kubectl("delete", "persistentvolumeclaim", *(f"data-{pod}" for pod in release.declared()))
    release.gateways.clear()
    release.apply(changes)


def require_archived(release: Release, revision: int) -> None:
    command = ["dipperctl", "snapshot", "list", "--from=/mnt/archive", "--write-out=json"]
    spans = json.loads(release.kubectl("exec", f"{NAME}-0", "--", *command))
    require(any(span["to_revision"] >= revision for span in spans), f"revision {revision} is not in {spans}")
