"""Process 1 of a host: `python3 -m kubeadm.boot NAME DIRECTORY`. Mounts the host's files, and runs its services.

All files that the host writes are in DIRECTORY or in memory. The machine's root file system is read-only there.
"""

import os
import shutil
import sys
import time
from pathlib import Path

from lib.common import run, spawn
from lib.kube import pod_logs, sandbox
from lib.kube.node import CONFIG, LOGS, configure_containerd

from .images import PAUSE

# The state that ./systemctl shares with this process.
SERVICE = Path("/run/kubelet-service")


def main(name: str, directory: Path) -> None:
    sandbox.become_init()
    mount_files(name, directory)
    os.environ["TMPDIR"] = "/run"
    shutil.copy(Path(__file__).with_name("systemctl"), "/usr/local/bin")
    pod_logs.keep()
    CONFIG.mkdir()
    SERVICE.mkdir()
    containerd = spawn(LOGS / "containerd.log", "containerd", f"--config={configure_containerd(PAUSE)}")
    (directory / "booted").touch()
    while containerd.poll() is None:
        if (SERVICE / "wanted").exists():
            run_kubelet()
        time.sleep(0.2)
    sys.exit(f"containerd on {name} exited with {containerd.returncode}")


def mount_files(name: str, directory: Path) -> None:
    for system in ("etc", "usr"):
        upper, scratch = directory / system, directory / f"{system}-work"
        upper.mkdir()
        scratch.mkdir()
        layers = f"lowerdir=/{system},upperdir={upper},workdir={scratch}"
        run("mount", "-t", "overlay", "-o", layers, "overlay", f"/{system}")
    # No name server listens there, so every look-up fails immediately.
    sandbox.furnish(directory / "state", LOGS / directory.parent.name / name, name, nameserver="127.0.0.1")
    sandbox.cover(Path("/etc/hosts"), f"127.0.0.1 localhost {name}\n")
    # The test waits for a file in this directory.
    run("mount", "--bind", directory, directory)
    run("mount", "-o", "remount,bind,ro", "/")


def run_kubelet() -> None:
    """Runs the kubelet as kubeadm's systemd unit does, until it exits or is stopped."""
    (SERVICE / "running").touch()
    flags = Path("/var/lib/kubelet/kubeadm-flags.env").read_text().split('"')[1].split()
    kubelet = spawn(
        LOGS / "kubelet.log",
        "kubelet",
        "--bootstrap-kubeconfig=/etc/kubernetes/bootstrap-kubelet.conf",
        "--kubeconfig=/etc/kubernetes/kubelet.conf",
        "--config=/var/lib/kubelet/config.yaml",
        *flags,
    )
    while kubelet.poll() is None and (SERVICE / "wanted").exists():
        time.sleep(0.2)
    kubelet.terminate()
    kubelet.wait()
    (SERVICE / "running").unlink()


if __name__ == "__main__":
    main(sys.argv[1], Path(sys.argv[2]))
