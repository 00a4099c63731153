"""Builds every image that kubeadm needs. The hosts import them, and nothing is pulled."""

from pathlib import Path

from lib.kube import images, tools

KUBERNETES_VERSION = f"v{tools.KUBERNETES_VERSION}"
REPOSITORY = "registry.example.com/kubernetes"
PAUSE = f"{REPOSITORY}/pause:3.10.1"
# kubeadm's default, in REPOSITORY.
ETCD = f"{REPOSITORY}/etcd:3.6.5-0"
CONTROL_PLANE = ["kube-apiserver", "kube-controller-manager", "kube-scheduler"]


def build(work: Path, dipper: Path, dipperctl: Path) -> list[Path]:
    """Returns the archives of the control plane's images and the drop-in image."""
    archives = [images.build_dipper(work, dipper, dipperctl)[1], images.build_pause(work, PAUSE)]
    for name in CONTROL_PLANE:
        program = tools.PREFIX / "conda/bin" / name
        archives.append(images.build_static(work, f"{REPOSITORY}/{name}:{KUBERNETES_VERSION}", program, {}))
    return archives
