"""Installs Kubernetes, Helm and a container runtime beside the build products. No system service is installed."""

import hashlib
import shutil

from lib.common import REPOSITORY, TARGET, check, log, run

KUBERNETES_VERSION = "1.34.3"
CONDA_PACKAGES = [
    f"kubernetes-server={KUBERNETES_VERSION}",
    f"kubernetes-node={KUBERNETES_VERSION}",
    f"kubernetes-client={KUBERNETES_VERSION}",
    "kubernetes-helm=4.2.0",
    "coredns=1.8.4",
    "docker-compose=5.5.1",
]
DEBIAN_PACKAGES = ["containerd", "runc", "containernetworking-plugins", "libnss3-tools"]
SYSTEM_TOOLS = ["gcc", "ip", "nft", "openssl", "strip"]

PREFIX = TARGET / "tools" / f"helm-{hashlib.sha256(repr(CONDA_PACKAGES + DEBIAN_PACKAGES).encode()).hexdigest()[:8]}"
CNI_PLUGINS = PREFIX / "debian/usr/lib/cni"
PATH = [PREFIX / "conda/bin", PREFIX / "debian/usr/bin", PREFIX / "debian/usr/sbin"]


def install() -> None:
    """Installs whatever is missing."""
    if not all(shutil.which(tool) for tool in SYSTEM_TOOLS):
        run(REPOSITORY / "scripts/setup", "test", timeout=1800)
    complete = PREFIX / "complete"
    if complete.exists():
        return
    check(shutil.which("micromamba"), "micromamba is missing. Install it: it provides Kubernetes from conda-forge")
    check(shutil.which("apt-get"), "apt-get is missing. This test takes containerd and runc from Debian or Ubuntu")
    log(f"installing Kubernetes, Helm and containerd in {PREFIX}")
    shutil.rmtree(PREFIX, ignore_errors=True)
    downloads = PREFIX / "downloads"
    downloads.mkdir(parents=True)
    conda = ["--yes", "--quiet", "--override-channels", "--channel", "conda-forge"]
    run("micromamba", "create", *conda, "--prefix", PREFIX / "conda", *CONDA_PACKAGES, timeout=1800)
    # The packages are only unpacked. Installing them would start containerd, and replace the one that Docker uses.
    run("apt-get", "update", "-qq")
    run("apt-get", "download", *DEBIAN_PACKAGES, cwd=downloads)
    for package in downloads.iterdir():
        run("dpkg-deb", "--extract", package, PREFIX / "debian")
    shutil.rmtree(downloads)
    complete.touch()
