"""Starts a Kubernetes of one node in the sandbox: the control plane, containerd, a kubelet, kube-proxy and CoreDNS.

The API server stores its objects in a Dipper member of its own. Intervals that affect the measured times, such as the
kubelet's refresh of ConfigMaps, keep their defaults.
"""

import json
import os
import secrets
import subprocess
from pathlib import Path

from lib.certificates import issue
from lib.common import Json, check_alive, require, run, spawn, wait_for

from . import images, sandbox, tools
from .kubectl import create, get, is_ready, kubectl, resource

NODE_NAME = "node"
NODE_ADDRESS = "10.200.0.1"
POD_NETWORK = "10.201.0.0/24"
SERVICE_NETWORK = "10.202.0.0/24"

# These paths exist only in the sandbox.
CONFIG = Path("/run/config")
KUBECONFIG = CONFIG / "kubeconfig"
VOLUMES = Path("/var/lib/volumes")
LOGS = Path("/var/log")

VOLUME_COUNT = 48


class Node:
    def __init__(self) -> None:
        self.daemons: dict[str, subprocess.Popen[bytes]] = {}

    def start(self, work: Path, dipper: Path, dipperctl: Path) -> None:
        sandbox.furnish(work / "state", work / "logs", NODE_NAME, nameserver=NODE_ADDRESS)
        run("ip", "link", "add", "node0", "up", "type", "bridge")
        run("ip", "address", "add", f"{NODE_ADDRESS}/24", "dev", "node0")
        run("ip", "route", "add", SERVICE_NETWORK, "dev", "node0")
        CONFIG.mkdir()
        os.environ["KUBECONFIG"] = str(KUBECONFIG)
        self.start_api_server(dipper)
        self.start_containerd()
        images.load(work, dipper, dipperctl)
        self.wait("the API server", "kubectl", "get", "--raw=/readyz")
        shared = [f"--kubeconfig={KUBECONFIG}", "--leader-elect=false", "--secure-port=0"]
        self.spawn("kube-scheduler", *shared)
        # A busy machine may delay the node's heartbeats, and that must not evict the pods.
        controllers = "--controllers=*,-node-lifecycle-controller"
        # The default directory is in the host's /usr, and would be created there.
        plugins = "--flex-volume-plugin-dir=/var/lib/kubelet/volume-plugins"
        self.spawn("kube-controller-manager", *shared, controllers, plugins, f"--root-ca-file={CONFIG}/api.crt")
        self.start_kubelet()
        self.start_services()
        provision_volumes()
        wait_for("the node", self.require_ready)

    def check_running(self) -> None:
        for name, process in self.daemons.items():
            check_alive(process, LOGS / f"{name}.log")

    def spawn(self, program: str | Path, *arguments: str | Path) -> None:
        name = Path(program).name
        self.daemons[name] = spawn(LOGS / f"{name}.log", program, *arguments)

    def wait(self, what: str, *command: str) -> None:
        def attempt() -> None:
            self.check_running()
            run(*command)

        wait_for(what, attempt)

    def require_ready(self) -> None:
        self.check_running()
        require(is_ready(get("node", NODE_NAME)), "it is not ready")
        run("getent", "hosts", "kubernetes.default.svc.cluster.local")

    def start_api_server(self, dipper: Path) -> None:
        key, certificate, token = CONFIG / "api.key", CONFIG / "api.crt", secrets.token_hex(16)
        issue(CONFIG, "api", f"subjectAltName=IP:{NODE_ADDRESS}", subject="kubernetes", ca="api")
        (CONFIG / "tokens").write_text(f"{token},admin,admin,system:masters\n")
        cluster = {"server": f"https://{NODE_ADDRESS}:6443", "certificate-authority": str(certificate)}
        kubeconfig = {
            "apiVersion": "v1",
            "kind": "Config",
            "clusters": [{"name": "test", "cluster": cluster}],
            "users": [{"name": "admin", "user": {"token": token}}],
            "contexts": [{"name": "test", "context": {"cluster": "test", "user": "admin"}}],
            "current-context": "test",
        }
        write_config(KUBECONFIG.name, kubeconfig).chmod(0o600)
        self.spawn(dipper, "--data-dir=/run/store")
        self.spawn(
            "kube-apiserver",
            "--etcd-servers=http://127.0.0.1:2379",
            f"--bind-address={NODE_ADDRESS}",
            f"--advertise-address={NODE_ADDRESS}",
            f"--service-cluster-ip-range={SERVICE_NETWORK}",
            f"--tls-cert-file={certificate}",
            f"--tls-private-key-file={key}",
            f"--token-auth-file={CONFIG}/tokens",
            f"--service-account-key-file={certificate}",
            f"--service-account-signing-key-file={key}",
            "--service-account-issuer=kubernetes",
            "--kubelet-preferred-address-types=InternalIP",
            # Copies a node's zone to its pods, as Kubernetes 1.35 does by default.
            "--feature-gates=PodTopologyLabelsAdmission=true",
            # Only the node lifecycle controller would remove the taint that this plugin adds.
            "--disable-admission-plugins=TaintNodesByCondition",
        )

    def start_containerd(self) -> None:
        self.spawn("containerd", f"--config={configure_containerd(images.PAUSE)}")
        self.wait("containerd", "ctr", "version")

    def start_kubelet(self) -> None:
        config = kubelet_config() | {
            "authentication": {"anonymous": {"enabled": True}, "webhook": {"enabled": False}},
            "authorization": {"mode": "AlwaysAllow"},
            "clusterDNS": [NODE_ADDRESS],
            "clusterDomain": "cluster.local",
        }
        self.spawn(
            "kubelet",
            f"--config={write_config('kubelet', config)}",
            f"--kubeconfig={KUBECONFIG}",
            f"--node-ip={NODE_ADDRESS}",
            "--node-labels=topology.kubernetes.io/zone=a",
        )

    def start_services(self) -> None:
        proxy = {
            "apiVersion": "kubeproxy.config.k8s.io/v1alpha1",
            "kind": "KubeProxyConfiguration",
            "clientConnection": {"kubeconfig": str(KUBECONFIG)},
            "mode": "nftables",
            "oomScoreAdj": int(Path("/proc/self/oom_score_adj").read_text()),
            # The size of the connection table is a setting of the host.
            "conntrack": {"maxPerCore": 0},
        }
        self.spawn("kube-proxy", f"--config={write_config('kube-proxy', proxy)}")
        # As in a real cluster, the cache makes DNS lag behind a pod's new address.
        (CONFIG / "Corefile").write_text(f""".:53 {{
            bind {NODE_ADDRESS}
            errors
            kubernetes cluster.local in-addr.arpa {{
                kubeconfig {KUBECONFIG} test
            }}
            cache 30
        }}""")
        self.spawn("coredns", "-conf", CONFIG / "Corefile")


def configure_containerd(pause_image: str) -> Path:
    """Writes the configuration of containerd and of the pods' network, and returns containerd's file."""
    addresses = {"type": "host-local", "subnet": POD_NETWORK, "routes": [{"dst": "0.0.0.0/0"}]}
    (CONFIG / "cni").mkdir()
    network = {"cniVersion": "1.0.0", "name": "pods", "plugins": [{"type": "ptp", "ipam": addresses}]}
    write_config("cni/pods.conflist", network)
    (CONFIG / "containerd.toml").write_text(f"""
        version = 2
        disabled_plugins = ["io.containerd.internal.v1.opt"]
        [plugins."io.containerd.grpc.v1.cri"]
        sandbox_image = "{pause_image}"
        # Lowering the score needs CAP_SYS_RESOURCE, and loading an AppArmor profile would change the host.
        restrict_oom_score_adj = true
        disable_apparmor = true
        cni = {{ bin_dir = "{tools.CNI_PLUGINS}", conf_dir = "{CONFIG}/cni" }}
    """)
    return CONFIG / "containerd.toml"


def kubelet_config() -> dict[str, Json]:
    """Returns the settings that a kubelet needs in the sandbox."""
    return {
        "apiVersion": "kubelet.config.k8s.io/v1beta1",
        "kind": "KubeletConfiguration",
        "containerRuntimeEndpoint": "unix:///run/containerd/containerd.sock",
        "cgroupDriver": "cgroupfs",
        "failCgroupV1": False,
        "failSwapOn": False,
        "oomScoreAdj": int(Path("/proc/self/oom_score_adj").read_text()),
        "protectKernelDefaults": True,
        "makeIPTablesUtilChains": False,
        "volumePluginDir": "/var/lib/kubelet/volume-plugins",
        # A nearly full disk must neither evict pods nor delete images that cannot be pulled again.
        "evictionHard": {"memory.available": "1Mi"},
        "imageGCHighThresholdPercent": 100,
    }


def write_config(name: str, content: Json) -> Path:
    (CONFIG / name).write_text(json.dumps(content))
    return CONFIG / name


def provision_volumes() -> None:
    """Creates a default StorageClass with local volumes. A released volume is never bound again."""
    fields = {"provisioner": "kubernetes.io/no-provisioner", "volumeBindingMode": "WaitForFirstConsumer"}
    create(resource("StorageClass", "local", api="storage.k8s.io/v1", **fields))
    kubectl("annotate", "storageclass", "local", "storageclass.kubernetes.io/is-default-class=true")
    on_node = {"key": "kubernetes.io/hostname", "operator": "In", "values": [NODE_NAME]}
    volumes = []
    for number in range(VOLUME_COUNT):
        directory = VOLUMES / f"volume-{number}"
        directory.mkdir(parents=True)
        spec = {
            "storageClassName": "local",
            "capacity": {"storage": "100Gi"},
            "accessModes": ["ReadWriteOnce"],
            "local": {"path": str(directory)},
            "nodeAffinity": {"required": {"nodeSelectorTerms": [{"matchExpressions": [on_node]}]}},
        }
        volumes.append(resource("PersistentVolume", directory.name, spec=spec))
    create(*volumes)
