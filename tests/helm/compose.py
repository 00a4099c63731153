"""Runs the Compose file without a Docker engine: Compose parses it, and each of its services becomes a pod."""

import json
import secrets

from lib.common import (
    REPOSITORY,
    Json,
    check,
    check_refused,
    log,
    require,
    run,
    wait_for,
)
from lib.kube import images, state
from lib.kube.gateway import Gateway
from lib.kube.kubectl import create, get, is_ready, kubectl, resource

from .writer import Writer

NAMESPACE = "compose"


def test() -> None:
    file = f"--file={REPOSITORY}/deploy/compose.yaml"
    services = json.loads(run("docker-compose", file, "config", "--format=json"))["services"]
    check(len(services) == 3, f"the services are {list(services)}")
    password = secrets.token_hex(16)
    kubectl("create", "namespace", NAMESPACE)
    files = {"root-password": f"{password}\n", "join-secret": f"{secrets.token_hex(16)}\n"}
    create(resource("Secret", "files", NAMESPACE, stringData=files))
    wait_for("the service account", lambda: get(f"--namespace={NAMESPACE}", "serviceaccount", "default"))
    for name, service in services.items():
        check(service["image"] == images.DIPPER, f"the Compose file and the chart disagree on {service['image']}")
        spec = {"clusterIP": "None", "publishNotReadyAddresses": True, "selector": {"service": name}}
        create(resource("Service", name, NAMESPACE, spec=spec), pod(name, service))
    wait_for("healthy containers", require_healthy)

    members = {name: Gateway(f"{name}.{NAMESPACE}.svc.cluster.local", password, timeout=10) for name in services}
    check_refused(lambda: Gateway(members["m2"].host, None).call("kv/put", key="AA=="), "user name is empty")
    with Writer(members["m2"]) as writer:
        # The volume goes with the pod, as with `docker compose down --volumes m1`.
        kubectl(f"--namespace={NAMESPACE}", "delete", "pod", "m1")
        create(pod("m1", services["m1"]))
        wait_for("healthy containers", require_healthy)
        writer.await_writes()
    for member in members.values():
        writer.verify(member)

    log("lose 2 of 3 volumes, and recover")
    before = state.read(members["m1"])
    kubectl(f"--namespace={NAMESPACE}", "delete", "pod", "m2", "m3")
    create(pod("m2", services["m2"]), pod("m3", services["m3"]))
    kubectl(f"--namespace={NAMESPACE}", "wait", "pod/m1", "--for=condition=Ready=false", "--timeout=590s")
    kubectl(f"--namespace={NAMESPACE}", "exec", "m1", "--", "dipperctl", f"--user=root:{password}", "recover", "--yes")
    wait_for("healthy containers", require_healthy)
    for member in members.values():
        state.check_continues(member, before)
    kubectl(f"--namespace={NAMESPACE}", "delete", "pods", "--all")


def require_healthy() -> None:
    ready = {each["metadata"]["name"]: is_ready(each) for each in get(f"--namespace={NAMESPACE}", "pods")["items"]}
    require(all(ready.values()), f"the containers' health is {ready}")


def pod(name: str, service: Json) -> Json:
    mounts = [{"name": "files", "subPath": each["source"], "mountPath": each["target"]} for each in service["secrets"]]
    container = {
        "name": name,
        "image": service["image"],
        "args": service["command"],
        "env": [{"name": variable, "value": value} for variable, value in service["environment"].items()],
        "securityContext": {
            "readOnlyRootFilesystem": service["read_only"],
            "capabilities": {"drop": service["cap_drop"]},
        },
        "resources": {"requests": {"memory": "128Mi"}, "limits": {"memory": service["mem_limit"]}},
        "readinessProbe": {"exec": {"command": service["healthcheck"]["test"][1:]}, "timeoutSeconds": 10},
        "volumeMounts": [{"name": "data", "mountPath": service["volumes"][0]["target"]}, *mounts],
    }
    volumes = [{"name": "data", "emptyDir": {}}, {"name": "files", "secret": {"secretName": "files"}}]
    spec = {"containers": [container], "volumes": volumes, "automountServiceAccountToken": False}
    result = resource("Pod", name, NAMESPACE, spec=spec)
    result["metadata"]["labels"] = {"service": name}
    return result
