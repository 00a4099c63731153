"""Reads and writes Kubernetes objects with kubectl."""

import json
from pathlib import Path

from lib.common import Json, run


def kubectl(*arguments: str | Path, stdin: str = "") -> str:
    return run("kubectl", *arguments, stdin=stdin)


def get(*arguments: str) -> Json:
    return json.loads(kubectl("get", "--output=json", *arguments))


def create(*objects: Json) -> None:
    kubectl("create", "--filename=-", stdin=json.dumps({"apiVersion": "v1", "kind": "List", "items": objects}))


def resource(kind: str, name: str, namespace: str = "", api: str = "v1", **fields: Json) -> Json:
    return {"apiVersion": api, "kind": kind, "metadata": {"name": name, "namespace": namespace}, **fields}


def create_namespace(name: str) -> None:
    """Creates a namespace that admits only pods of the `restricted` security standard."""
    kubectl("create", "namespace", name)
    kubectl("label", "namespace", name, "pod-security.kubernetes.io/enforce=restricted")


def is_ready(pod_or_node: Json) -> bool:
    conditions = pod_or_node["status"].get("conditions", [])
    is_deleted = "deletionTimestamp" in pod_or_node["metadata"]
    return not is_deleted and any(each["type"] == "Ready" and each["status"] == "True" for each in conditions)
