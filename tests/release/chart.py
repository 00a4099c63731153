"""The tutorial on the Helm chart. Helm pulls the chart from the registry, and the kubelet pulls the image."""

import json

from helm.release import NAME, SMALL_REQUESTS, Release
from lib.common import check, run
from lib.kube.images import VERSION
from lib.kube.kubectl import create, resource
from lib.kube.node import VOLUMES

from . import local, tutorial
from .artifacts import Artifacts
from .system import System


def test(artifacts: Artifacts) -> None:
    release = Release("tutorial")
    claim = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}
    create(resource("PersistentVolumeClaim", "archive", release.namespace, spec=claim))
    # Like the tutorial's cluster, this one has an archive, and neither users nor client TLS.
    values = {
        "image.repository": f"{artifacts.registry}/dipper",
        "archive.existingClaim": "archive",
        "auth.enabled": False,
        "tls.client.enabled": False,
    }
    settings = [f"--set-json={path}={json.dumps(value)}" for path, value in values.items()]
    chart = [f"oci://{artifacts.registry}/charts/dipper", f"--version={VERSION}", "--plain-http"]
    run("helm", "install", f"--namespace={release.namespace}", NAME, *chart, *SMALL_REQUESTS, *settings)
    release.await_redundancy()
    images = {pod["status"]["containerStatuses"][0]["image"] for pod in release.pods().values()}
    check(images == {artifacts.image}, f"the pods run {images}")

    system = System(artifacts.work / "on-chart")
    programs = local.unpack_tarball(artifacts, system)
    archive = VOLUMES / release.get("persistentvolumeclaim", "archive")["spec"]["volumeName"]
    run("mount", "--mkdir", "--bind", archive, system.home / "run/archive")
    endpoints = ",".join(f"{release.member(pod).host}:2379" for pod in release.declared())
    export = f"export PATH={programs}:$PATH ETCDCTL_ENDPOINTS={endpoints}"
    tutorial.follow(system, export, lambda endpoint: f"advertise-client-urls=http://{endpoint}")
    release.uninstall()
