"""A Helm release of the chart, in a namespace of its own."""

import json
import ssl
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from lib.common import CHART, Json, NotYet, check, require, run, wait_for
from lib.kube import images
from lib.kube.gateway import Gateway, decode
from lib.kube.kubectl import create_namespace, get, is_ready, kubectl
from lib.kube.node import VOLUMES

NAME = "dipper"
# All members share one small node. Otherwise the values are the chart's defaults.
SMALL_REQUESTS = ["--set=resources.requests.cpu=100m", "--set=resources.requests.memory=128Mi"]


class Release:
    def __init__(self, namespace: str) -> None:
        self.namespace = namespace
        self.values: dict[str, Json] = {}
        self.password: str | None = None
        self.tls: ssl.SSLContext | None = None
        self.gateways: dict[str, Gateway] = {}
        create_namespace(namespace)

    def apply(self, changes: dict[str, Json], *flags: str) -> None:
        """Installs or upgrades the release. The keys of `changes` are paths such as `image.tag`."""
        values = self.values | changes
        settings = [f"--set-json={path}={json.dumps(value)}" for path, value in values.items()] + list(flags)
        run("helm", "upgrade", "--install", f"--namespace={self.namespace}", NAME, CHART, *SMALL_REQUESTS, *settings)
        self.values = values

    def trust_generated_certificate(self) -> None:
        self.tls = ssl.create_default_context(cadata=self.secret(f"{NAME}-client-tls", "ca.crt"))

    def install(self, changes: dict[str, Json]) -> None:
        """Installs the release with a generated password, and waits for its members."""
        self.apply(changes)
        self.password = self.secret(f"{NAME}-root", "password")
        self.trust_generated_certificate()
        self.await_redundancy()

    def uninstall(self) -> None:
        run("helm", "uninstall", f"--namespace={self.namespace}", NAME)
        self.await_no_pods()

    def await_no_pods(self) -> None:
        wait_for("the pods to stop", lambda: require(not self.pods(), "some are left"))

    def kubectl(self, *arguments: str | Path) -> str:
        return kubectl(f"--namespace={self.namespace}", *arguments)

    def get(self, *arguments: str) -> Json:
        return get(f"--namespace={self.namespace}", *arguments)

    def secret(self, name: str, key: str) -> str:
        return decode(self.get("secret", name)["data"][key])

    def pods(self) -> dict[str, Json]:
        members = self.get("pods", f"--selector=app.kubernetes.io/name={NAME}")["items"]
        return {pod["metadata"]["name"]: pod for pod in members}

    def containers(self) -> dict[str, str]:
        """Returns the ID of each pod's current container."""
        pods = self.pods().items()
        return {name: pod["status"]["containerStatuses"][0]["containerID"].split("//")[1] for name, pod in pods}

    def await_readiness(self, expected: dict[str, bool]) -> None:
        """Waits until exactly the `expected` pods have a started container, and each is ready or not as given."""

        def attempt() -> None:
            pods = self.pods()
            states = {name: pod["status"].get("containerStatuses", [{}])[0] for name, pod in pods.items()}
            ready = {name: is_ready(pod) for name, pod in pods.items() if states[name].get("started")}
            require(ready == expected, f"the started pods' readiness is {ready}")

        wait_for(f"the readiness {expected}", attempt)

    @contextmanager
    def frozen(self, *pods: str) -> Iterator[None]:
        """Suspends the members in `pods` for a block, which must end before the liveness probe gives up."""
        containers = self.containers()
        for pod in pods:
            images.ctr("tasks", "kill", "--signal=SIGSTOP", containers[pod])
        yield
        for pod in pods:
            images.ctr("tasks", "kill", "--signal=SIGCONT", containers[pod])

    def patch(self, **spec: Json) -> None:
        """Changes fields of the StatefulSet without Helm."""
        self.kubectl("patch", "statefulset", NAME, f"--patch={json.dumps({'spec': spec})}")

    def lose_volumes(self, *pods: str) -> None:
        """Deletes `pods` with their claims. The StatefulSet gives them empty volumes."""
        self.kubectl("delete", "persistentvolumeclaim", "--wait=false", *(f"data-{pod}" for pod in pods))
        self.kubectl("delete", "pod", *pods)

    def declared(self) -> list[str]:
        return [f"{NAME}-{number}" for number in range(self.values.get("replicaCount", 3))]

    def volume(self, pod: str) -> Path:
        return VOLUMES / str(self.get("persistentvolumeclaim", f"data-{pod}")["spec"]["volumeName"])

    def service(self, timeout: float = 30) -> Gateway:
        return Gateway(f"{NAME}.{self.namespace}.svc.cluster.local", self.password, self.tls, timeout)

    def member(self, pod: str) -> Gateway:
        host = f"{pod}.{NAME}-headless.{self.namespace}.svc.cluster.local"
        return self.gateways.setdefault(pod, Gateway(host, self.password, self.tls, timeout=10))

    def metric(self, pod: str, name: str) -> float:
        """Returns the sum of a metric's series, from the port that the ServiceMonitor scrapes."""
        path = f"/api/v1/namespaces/{self.namespace}/pods/{pod}:2381/proxy/metrics"
        lines = wait_for(f"the metrics of {pod}", lambda: kubectl("get", f"--raw={path}")).splitlines()
        return sum(float(line.split()[-1]) for line in lines if line.startswith(name))

    def require_logged(self, pods: list[str], text: str) -> None:
        logs = "".join(self.kubectl("logs", pod) for pod in pods)
        require(text in logs, f"none of {pods} has logged {text!r}")

    def leader(self) -> str:
        def attempt() -> str:
            for pod in self.declared():
                status = self.member(pod).call("maintenance/status")
                if status.get("leader") == status["header"]["member_id"]:
                    return pod
            raise NotYet("no member leads")

        return wait_for("a leader", attempt)

    def require_redundancy(self) -> dict[str, str]:
        """Requires that exactly the declared pods are ready and are the voters. Returns their member IDs by name."""
        declared = self.declared()
        # The member list is cheaper to poll than the pods.
        members = self.member(declared[0]).call("cluster/member/list", linearizable=True)["members"]
        voters = {member.get("name", ""): member["ID"] for member in members if not member.get("isLearner")}
        require(len(members) == len(declared) and sorted(voters) == declared, f"the members are {members}")
        ready = {name: is_ready(pod) for name, pod in self.pods().items()}
        require(ready == dict.fromkeys(declared, True), f"the pods' readiness is {ready}")
        for pod in declared:
            header = self.member(pod).call("kv/range", key="AA==")["header"]
            require(header["member_id"] == voters[pod], f"{pod} is not member {voters[pod]}")
        return voters

    def await_closed(self) -> None:
        """Waits until all pods are ready, in a cluster that awaits a restore."""
        self.await_readiness(dict.fromkeys(self.declared(), True))
        for pod in self.declared():
            check(self.metric(pod, "dipper_restore_cleared") == 1, f"{pod} is open")

    def await_redundancy(self) -> dict[str, str]:
        return wait_for("full redundancy", self.require_redundancy)
