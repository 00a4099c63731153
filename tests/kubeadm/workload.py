"""Creates ConfigMaps through every API server, and checks that each acknowledged one was kept."""

import base64
import itertools
import json
import re
import ssl
import threading
import time
from functools import partial
from typing import NamedTuple, Self

from lib.common import Json, NotYet, check, fetch, log, require, wait_for
from lib.kube.gateway import decode, encode

from .host import HOME, Host

INTERVAL_SECONDS = 0.2


class Write(NamedTuple):
    name: str
    revision: int
    host: str
    acknowledged_at: float


class ApiServer:
    """A client of one host's API server, as the cluster's administrator. It never retries."""

    def __init__(self, host: Host) -> None:
        self.host = host
        kubeconfig = host.path("/etc/kubernetes/admin.conf").read_text()
        identity = host.path(f"{HOME}/admin.pem")
        identity.write_bytes(b"".join(map(base64.b64decode, re.findall(r"client-\w+-data: (\S+)", kubeconfig))))
        self.tls = ssl.create_default_context(cafile=host.path("/etc/kubernetes/pki/ca.crt"))
        self.tls.load_cert_chain(identity)

    def request(self, path: str, body: Json = None) -> Json:
        """Sends a GET, or a POST of `body`."""
        url = f"https://{self.host.address}:6443/api/v1/{path}"
        status, text = fetch(url, body and json.dumps(body), 60, self.tls, {"Content-Type": "application/json"})
        require(status in (200, 201), f"{path} at {self.host.name}: {status} {text}")
        return json.loads(text)


class Workload:
    """Writes into a new namespace with one thread per host, from `with` to the end of its block."""

    def __init__(self, hosts: list[Host]) -> None:
        self.servers = [ApiServer(host) for host in hosts]
        namespace = self.servers[0].request("namespaces", {"metadata": {"generateName": "workload-"}})
        self.namespace: str = namespace["metadata"]["name"]
        self.acknowledged: list[Write] = []
        self.errors: list[str] = []
        self.stop = threading.Event()
        self.threads = [threading.Thread(target=self.write, args=[server], daemon=True) for server in self.servers]

    def __enter__(self) -> Self:
        for thread in self.threads:
            thread.start()
        self.await_writes()
        return self

    def __exit__(self, *_: object) -> None:
        self.stop.set()
        for thread in self.threads:
            thread.join()

    def write(self, server: ApiServer) -> None:
        number = 0
        while not self.stop.wait(INTERVAL_SECONDS):
            number += 1
            name = f"{server.host.name}-{number}"
            config_map = {"metadata": {"name": name}, "data": data_of(name)}
            try:
                created = server.request(f"namespaces/{self.namespace}/configmaps", config_map)
            except NotYet as error:
                # The outcome is unknown, so the object may or may not exist.
                self.errors.append(str(error))
            else:
                revision = int(created["metadata"]["resourceVersion"])
                self.acknowledged.append(Write(name, revision, server.host.name, time.monotonic()))

    def await_writes(self) -> None:
        """Waits until every API server has acknowledged 10 more writes."""
        start = len(self.acknowledged)

        def require_progress() -> None:
            recent = [write.host for write in self.acknowledged[start:]]
            for server in self.servers:
                require(recent.count(server.host.name) >= 10, f"none at {server.host.name}: {self.errors[-1:]}")

        wait_for("writes to succeed", require_progress)

    def verify(self, hosts: list[Host]) -> None:
        """Checks that every API server and its member have each acknowledged write, at the acknowledged revision."""
        prefix = f"/registry/configmaps/{self.namespace}/"
        for server in map(ApiServer, hosts):
            # Only a failed request is repeated. Both reads are linearizable, so the first response must be complete.
            request = partial(server.request, f"namespaces/{self.namespace}/configmaps")
            items = wait_for("a list", request)["items"]
            listed = {each["metadata"]["name"]: (each["data"], each["metadata"]["resourceVersion"]) for each in items}
            request = partial(server.host.member().call, "kv/range", key=encode(prefix), range_end=encode(prefix + "~"))
            stored = {decode(kv["key"]): int(kv["mod_revision"]) for kv in wait_for("a read", request).get("kvs", [])}
            lost = [
                name
                for name, revision, _, _ in self.acknowledged
                if listed.get(name) != (data_of(name), str(revision)) or stored.get(prefix + name) != revision
            ]
            check(not lost, f"{server.host.name} lost {len(lost)} acknowledged writes, first {lost[:5]}")
        log(f"all {len(self.acknowledged)} acknowledged writes are on {', '.join(host.name for host in hosts)}")

    def summary(self) -> str:
        times = sorted(write.acknowledged_at for write in self.acknowledged)
        pause = max(later - earlier for earlier, later in itertools.pairwise(times))
        return f"{len(self.errors)} writes failed, and the longest time without a write was {pause:.1f} s"


def data_of(name: str) -> dict[str, str]:
    return {"value": name * 20}
