"""A control-plane host: namespaces of its own inside the sandbox, with containerd and a kubelet."""

import shlex
import socket
import ssl
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from lib.common import Failure, check, require, run, wait_for
from lib.kube import sandbox
from lib.kube.gateway import Gateway
from lib.kube.node import LOGS

BRIDGE = "hosts0"
# The test's own address on the bridge, where the API servers' load balancer listens.
OWN_ADDRESS = "10.0.0.100"
HOME = "/var/lib/operator"
PKI = "/etc/kubernetes/pki"


class Host:
    def __init__(self, name: str, address: str, pid: int) -> None:
        self.name, self.address, self.pid = name, address, pid

    def run(self, *command: str | Path, stdin: str = "") -> str:
        """Runs a command as the host's root, and returns its standard output."""
        variables = [f"HOME={HOME}", f"TMPDIR={HOME}", "KUBECONFIG=/etc/kubernetes/admin.conf"]
        enter = ["nsenter", f"--target={self.pid}", "--all", "env", f"--chdir={HOME}", *variables]
        try:
            return run(*enter, *command, stdin=stdin, timeout=1200)
        except subprocess.TimeoutExpired as error:
            raise Failure(f"on {self.name}: {error}") from None

    def shell(self, script: str, stdin: str = "") -> str:
        """Runs a script until its first error, and adds it and its output to commands.log."""
        with (LOGS / "commands.log").open("a") as transcript:
            print(f"{time.strftime('%H:%M:%S')} {self.name}# {script}", file=transcript, flush=True)
            output = self.run("bash", "-euo", "pipefail", "-c", f"exec 2>&1\n{script}", stdin=stdin)
            print(output, file=transcript)
        return output

    def kubeadm(self, *arguments: str) -> str:
        return self.shell(shlex.join(["kubeadm", *arguments]))

    def ctr(self, *arguments: str | Path) -> str:
        return self.run("ctr", "--namespace=k8s.io", *arguments)

    def path(self, path: str) -> Path:
        """Returns the path through which the test reaches a file of the host."""
        return Path(f"/proc/{self.pid}/root{path}")

    def pid_of(self, program: str) -> str:
        """Returns the ID of the only process called `program`."""
        pids = self.run("ps", "-C", program, "-o", "pid=").split()
        require(len(pids) == 1, f"{self.name} has {len(pids)} processes called {program}")
        return pids[0]

    def tls(self, ca: str, client: str) -> ssl.SSLContext:
        context = ssl.create_default_context(cafile=self.path(f"{PKI}/{ca}.crt"))
        context.load_cert_chain(self.path(f"{PKI}/{client}.crt"), self.path(f"{PKI}/{client}.key"))
        return context

    def connect(self, port: int, tls: ssl.SSLContext) -> ssl.SSLSocket:
        return tls.wrap_socket(socket.create_connection((self.address, port), 30), server_hostname=self.address)

    def member(self) -> Gateway:
        return Gateway(self.address, None, self.tls("etcd/ca", "etcd/healthcheck-client"))


def create_network() -> None:
    run("ip", "link", "add", BRIDGE, "up", "type", "bridge")
    run("ip", "address", "add", f"{OWN_ADDRESS}/24", "dev", BRIDGE)


@contextmanager
def boot(number: int, work: Path) -> Iterator[Host]:
    """Yields a running host with the name and address that the manual uses, and kills it afterwards."""
    name, address = f"cp{number}", f"10.0.0.{number}"
    directory = work / name
    (directory / "state" / Path(HOME).name).mkdir(parents=True)
    python = ["env", f"PYTHONPATH={Path(__file__).parents[1]}", sys.executable, "-B"]
    with sandbox.start_inside([*python, "-m", "kubeadm.boot", name, str(directory)], name) as parent:

        def require_booted() -> None:
            check(parent.poll() is None, f"{name} exited with {parent.returncode}")
            require((directory / "booted").exists(), "it is mounting its files")

        wait_for(f"{name} to boot", require_booted)
        host = Host(name, address, int(run("pgrep", "--parent", str(parent.pid))))
        run("ip", "link", "add", name, "type", "veth", "peer", "name", "eth0", "netns", str(host.pid))
        run("ip", "link", "set", name, "up", "master", BRIDGE)
        host.run("ip", "address", "add", f"{address}/24", "dev", "eth0")
        host.run("ip", "link", "set", "eth0", "up")
        # kubeadm takes the host's address from this route. The sandbox has no route to forward anything to.
        host.run("ip", "route", "add", "default", "via", OWN_ADDRESS)
        wait_for(f"containerd on {name}", lambda: host.ctr("version"))
        yield host
        # The kernel removes a namespace's links only later, and the next cluster needs the name.
        run("ip", "link", "delete", name)
