"""The guard's pod sees only its own three files of kubeadm's certificates, and sees their renewal."""

from pathlib import Path

from lib.common import check, log, require, run, running, wait_for
from lib.kube import tools
from lib.kube.images import DIPPER
from lib.kube.kubectl import get, kubectl
from lib.kube.node import LOGS, NODE_ADDRESS

from .artifacts import Artifacts

PKI = "/etc/kubernetes/pki"
# The sandbox shares the machine's /etc, so the host's side of the mounts is elsewhere.
HOST_PKI = Path("/var/lib/pki")
FILES = {"etcd/ca.crt", "apiserver-etcd-client.crt", "apiserver-etcd-client.key"}
POD = ["--namespace=kube-system", "dipper-guard"]
CLIENT_URL = "https://127.0.0.1:12379"
PEER_URL = "http://127.0.0.1:12380"


def test(artifacts: Artifacts) -> None:
    kubeadm_config = artifacts.work / "kubeadm.yaml"
    kubeadm_config.write_text(f"""
apiVersion: kubeadm.k8s.io/v1beta4
kind: ClusterConfiguration
kubernetesVersion: v{tools.KUBERNETES_VERSION}
certificatesDir: {HOST_PKI}
---
apiVersion: kubeadm.k8s.io/v1beta4
kind: InitConfiguration
localAPIEndpoint: {{advertiseAddress: {NODE_ADDRESS}}}
""")
    for phase in ("ca", "etcd-ca", "etcd-server", "apiserver-etcd-client"):
        run("kubeadm", "init", "phase", "certs", phase, f"--config={kubeadm_config}")
    member: list[str | Path] = [
        artifacts.unpacked / "dipper",
        "--data-dir=/run/guarded",
        f"--listen-client-urls={CLIENT_URL}",
        f"--advertise-client-urls={CLIENT_URL}",
        f"--listen-peer-urls={PEER_URL}",
        f"--initial-advertise-peer-urls={PEER_URL}",
        f"--cert-file={HOST_PKI}/etcd/server.crt",
        f"--key-file={HOST_PKI}/etcd/server.key",
        f"--trusted-ca-file={HOST_PKI}/etcd/ca.crt",
        "--client-cert-auth",
    ]
    with running(LOGS / "guarded.log", *member):
        start_pod(artifacts)
        wait_for("the guard", lambda: require("the guard is active" in kubectl("logs", *POD), "it is not active"), timeout=180)
        seen = Path("/proc", run("pgrep", "--full", "^dipperctl guard").strip(), f"root{PKI}")
        names = {str(file.relative_to(seen)) for file in seen.rglob("*") if file.is_file()}
        check(names == FILES, f"the pod sees {names}")

        log("kubeadm certs renew")
        old = contents(seen)
        run("kubeadm", "certs", "renew", "apiserver-etcd-client", f"--config={kubeadm_config}")
        check(contents(HOST_PKI) != old, "kubeadm renewed nothing")
        check(contents(seen) == contents(HOST_PKI), "the pod still has the old certificate")
        restarts = get("pod", *POD)["status"]["containerStatuses"][0]["restartCount"]
        check(restarts == 0, f"the guard has restarted {restarts} times")


def start_pod(artifacts: Artifacts) -> None:
    manifest = (artifacts.unpacked / "deploy/kubernetes/dipper-guard.yaml").read_text()
    lines = [f"    - --endpoints={CLIENT_URL}" if "- --endpoints=" in line else line for line in manifest.splitlines()]
    manifest = "\n".join(lines).replace(DIPPER, artifacts.image).replace(f"path: {PKI}", f"path: {HOST_PKI}")
    wait_for("the pod to be admitted", lambda: kubectl("create", "--filename=-", stdin=manifest), timeout=180)


def contents(directory: Path) -> dict[str, bytes]:
    return {name: (directory / name).read_bytes() for name in FILES}
