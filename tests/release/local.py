"""The tutorial on the tarball, the Debian packages and the image. The shipped local-cluster replaces `make run`."""

import re
import shutil

from lib.common import check, run, wait_until
from lib.kube.images import VERSION

from . import tutorial
from .artifacts import Artifacts
from .system import HOME, System, Terminal, mount_kernel_files


def test_tarball(artifacts: Artifacts) -> None:
    system = System(artifacts.work / "on-tarball")
    directory = unpack_tarball(artifacts, system)
    follow_tutorial(system, f"{directory}/local-cluster {directory}/dipper")


def test_debian(artifacts: Artifacts) -> None:
    system = System(artifacts.work / "on-debian")
    for name in (f"dipper_{VERSION}_{artifacts.architecture}.deb", f"dipper-etcd_{VERSION}_all.deb"):
        shutil.copy(artifacts.directory / name, system.home)
    system.as_root("apt-get install -y ./dipper*.deb")
    check(system.run("etcdctl version").startswith("etcdctl version: 3."), "dipper-etcd did not install etcdctl")
    follow_tutorial(system, "/usr/share/dipper/local-cluster /usr/bin/dipper")


def test_image(artifacts: Artifacts) -> None:
    """Runs both programs inside the pulled image, with the host's network and the user's directory mounted."""
    system = System(artifacts.work / "on-image")
    layout = f"{system.directory}/layout:pulled"
    run("skopeo", "copy", "--src-tls-verify=false", f"docker://{artifacts.image}", f"oci:{layout}")
    image = system.path("/image")
    run("umoci", "raw", "unpack", "--image", layout, image)
    image.chmod(0o755)
    mount_kernel_files(image)
    run("mount", "--mkdir", "--bind", system.home, f"{image}{HOME}")
    for name in ("dipper", "dipperctl"):
        wrapper = system.path(f"/usr/local/bin/{name}")
        wrapper.write_text(f'#!/bin/sh\nexec unshare --root=/image --wd="$PWD" {name} "$@"\n')
        wrapper.chmod(0o755)
    shutil.copy(artifacts.unpacked / "local-cluster", system.home)
    follow_tutorial(system, "./local-cluster /usr/local/bin/dipper")


def unpack_tarball(artifacts: Artifacts, system: System) -> str:
    """Returns the directory with the programs."""
    shutil.copy(artifacts.tarball, system.home)
    system.run(f"tar xf {artifacts.tarball.name}")
    return f"{HOME}/{artifacts.unpacked.name}"


def follow_tutorial(system: System, start: str) -> None:
    step = tutorial.start_step()
    cluster = Terminal(system, "cluster", step.command.replace("make run", start))
    wait_until("the cluster", lambda: "Ctrl-C" in cluster.output(), tutorial.WAIT_SECONDS)
    banner = cluster.output()
    check(banner.startswith(step.output.removesuffix("...\n")), f"local-cluster printed {banner}")
    (export,) = re.findall(r"export .*", banner)
    tutorial.follow(system, export, lambda endpoint: f"listen-client-urls http://{endpoint}")
    cluster.interrupt()
