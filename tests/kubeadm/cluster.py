"""Three control-plane hosts behind HAProxy, on which kubeadm creates a cluster."""

import json
import secrets
import shlex
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path

from lib.common import Json, check, log, require, running, wait_for
from lib.kube.images import DROP_IN
from lib.kube.kubectl import is_ready
from lib.kube.node import LOGS, kubelet_config

from . import images, manual
from .host import HOME, OWN_ADDRESS, Host, boot

ENDPOINT = f"{OWN_ADDRESS}:6443"
API_VERSION = "kubeadm.k8s.io/v1beta4"


class Cluster:
    def __init__(self, hosts: list[Host]) -> None:
        self.hosts = hosts
        # The image that the members must run.
        self.image = images.ETCD
        self.token = f"{secrets.token_hex(3)}.{secrets.token_hex(8)}"
        self.certificate_key = secrets.token_hex(32)

    def create(self, etcd_settings: dict[str, str]) -> None:
        """Runs `kubeadm init` on the first host, and joins the other hosts. The settings are for `etcd.local`."""
        first, *others = self.hosts
        if etcd_settings:
            self.image = manual.image_of(etcd_settings)
        init = {"kind": "InitConfiguration", "bootstrapTokens": [{"token": self.token}]}
        cluster = {
            "kind": "ClusterConfiguration",
            # Without a version, kubeadm would look up the latest one on the internet.
            "kubernetesVersion": images.KUBERNETES_VERSION,
            "imageRepository": images.REPOSITORY,
            "controlPlaneEndpoint": ENDPOINT,
            "etcd": {"local": etcd_settings},
            # No pod needs Services or DNS, and kube-proxy would change the machine's connection tracking.
            "proxy": {"disabled": True},
            "dns": {"disabled": True},
        }
        log(f"kubeadm init on {first.name}")
        config = write_config(first, init | {"certificateKey": self.certificate_key}, cluster, kubelet_config())
        first.kubeadm("init", "--config", config, "--upload-certs")
        for host in others:
            self.join(host)
        self.check_healthy()

    def join(self, host: Host) -> None:
        log(f"kubeadm join on {host.name}")
        discovery = {"apiServerEndpoint": ENDPOINT, "token": self.token, "unsafeSkipCAVerification": True}
        join = {
            "kind": "JoinConfiguration",
            "discovery": {"bootstrapToken": discovery},
            "controlPlane": {"certificateKey": self.certificate_key},
        }
        host.kubeadm("join", "--config", write_config(host, join))

    def replace(self, host: Host) -> None:
        """Resets a host, and joins it again."""
        hosts = self.hosts
        self.reset(host)
        self.check_healthy()
        self.hosts[0].run("kubectl", "delete", "node", host.name)
        self.join(host)
        self.hosts = hosts
        self.check_healthy()

    def reset(self, host: Host) -> None:
        """Runs `kubeadm reset`, which only warns if it cannot remove the member, and checks what it leaves."""
        log(f"kubeadm reset on {host.name}")
        output = host.kubeadm("reset", "--force")
        self.hosts = [each for each in self.hosts if each is not host]
        check("failed to remove etcd member" not in output.lower(), f"kubeadm did not remove the member:\n{output}")
        check("etcd" not in host.run("ps", "-e", "-o", "comm=").split(), f"the member on {host.name} still runs")
        left = [path.name for path in host.path("/var/lib/etcd").iterdir()]
        check(not left, f"the data directory on {host.name} still has {left}, so the next join would fail")

    def check_healthy(self) -> None:
        """Waits until the hosts are ready and run the image, and checks that they are the voters of one cluster."""
        for host in self.hosts:
            wait_for(f"the control plane on {host.name}", partial(self.require_ready, host))
        expected = [(host.name, [f"https://{host.address}:2380"], False) for host in self.hosts]
        for host in self.hosts:
            members = host.member().call("cluster/member/list", linearizable=True)["members"]
            found = sorted((each.get("name"), each["peerURLs"], each.get("isLearner", False)) for each in members)
            check(found == expected, f"{host.name} has the members {found} instead of {expected}")
            is_dipper = "\ndipper_" in host.run("curl", "--silent", "--fail", "http://127.0.0.1:2381/metrics")
            check(is_dipper == (self.image != images.ETCD), f"{host.name} runs the wrong program as {self.image}")

    def require_ready(self, host: Host) -> None:
        kubectl = ["kubectl", f"--server=https://{host.address}:6443", "--namespace=kube-system", "get"]
        host.run(*kubectl, "--raw=/readyz")
        names = [f"pod/{name}-{host.name}" for name in ["etcd", *images.CONTROL_PLANE]]
        objects = json.loads(host.run(*kubectl, "--output=json", *names, f"node/{host.name}"))["items"]
        for each in objects:
            require(is_ready(each), f"{each['metadata']['name']} is not ready")
        found = objects[0]["spec"]["containers"][0]["image"]
        require(found == self.image, f"the member's image is {found} instead of {self.image}")

    def leader(self) -> Host:
        def find() -> Host:
            statuses = [(host, host.member().call("maintenance/status")) for host in self.hosts]
            leaders = [host for host, status in statuses if status.get("leader") == status["header"]["member_id"]]
            require(len(leaders) == 1, f"{len(leaders)} members lead")
            return leaders[0]

        return wait_for("a leader", find)

    def push_drop_in(self, name: str) -> None:
        """Gives the drop-in image a name on every host, in place of a push and a pull."""
        for host in self.hosts:
            host.ctr("images", "tag", DROP_IN, name)

    def edit_settings(self, command: str, settings: dict[str, str]) -> None:
        """Runs the manual's `kubectl edit`, with an editor that replaces the image's settings in `etcd.local`."""
        lines = "".join(f"\\n\\1  {name}: {value}" for name, value in settings.items())
        section = "/^ *local:$/,/^    [a-z]/"
        editor = ["sed", "-i", "-E", "-e", f"{section}{{/^ {{8}}image/d}}", "-e", f"s|^( *)local:$|&{lines}|"]
        self.hosts[0].path(f"{HOME}/editor").write_text(f'{shlex.join(editor)} "$1"\n')
        output = self.hosts[0].shell(f"export KUBE_EDITOR='sh editor'\n{command}")
        check("edited" in output, f"the configuration did not change: {output}")


@contextmanager
def start_hosts(work: Path, archives: list[Path]) -> Iterator[Cluster]:
    """Yields three hosts that have the images, but no cluster yet."""
    log("starting 3 hosts, and importing the images")
    with ExitStack() as stack:
        cluster = Cluster([stack.enter_context(boot(number, work)) for number in (1, 2, 3)])
        for host in cluster.hosts:
            for archive in archives:
                host.ctr("images", "import", archive)
        # A data directory on a disk of its own is a mount point, which cannot be renamed or removed.
        cluster.hosts[-1].shell("mkdir -m 700 /var/lib/etcd && mount --bind /var/lib/etcd /var/lib/etcd")
        cluster.push_drop_in(manual.image_of(manual.image_settings()))
        stack.enter_context(load_balancer(work, cluster.hosts))
        yield cluster


@contextmanager
def load_balancer(work: Path, hosts: list[Host]) -> Iterator[None]:
    servers = "\n".join(f"server {host.name} {host.address}:6443 check check-ssl verify none" for host in hosts)
    (work / "haproxy.cfg").write_text(f"""
        global
        maxconn 200
        listen api
        bind {ENDPOINT}
        timeout connect 5s
        timeout client 1h
        timeout server 1h
        option redispatch 1
        option httpchk GET /readyz
        default-server inter 2s fastinter 500ms downinter 500ms rise 1 fall 2
        timeout check 10s
        {servers}
    """.rstrip() + "\n")
    with running(LOGS / "haproxy.log", "haproxy", "-db", "-f", work / "haproxy.cfg"):
        yield


def write_config(host: Host, *documents: Json) -> str:
    text = "\n---\n".join(json.dumps({"apiVersion": API_VERSION} | document) for document in documents)
    host.path(f"{HOME}/kubeadm.yaml").write_text(text)
    return "kubeadm.yaml"
