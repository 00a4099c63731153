"""Migrates a cluster from kubeadm's default etcd to Dipper and back, with the commands of docs/operate/kubernetes.md."""

import json
import shutil
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

from lib.common import Json, check, log, require, wait_for
from lib.kube import state
from lib.kube.gateway import Gateway
from lib.kube.kubectl import is_ready, resource

from . import access, images, manual
from .cluster import Cluster
from .host import Host
from .workload import Workload

# An API server's own lease has 15 s. Events and other objects have an hour or more.
SHORT_TTL_SECONDS = 60


def test(cluster: Cluster, programs: list[Path]) -> None:
    """Takes a cluster on etcd, and the programs that the manual tells the operator to install."""
    for host in cluster.hosts:
        for program in programs:
            shutil.copy(program, host.path("/usr/local/bin"))
    first = cluster.hosts[0]
    state.populate(first.member())
    containers = run_pods(first, 1)
    to_dipper, *steps = manual.blocks("Migrate from etcd", 8)
    to_etcd = manual.blocks("Move back to etcd", 1)[0]
    drop_in = manual.image_settings()
    workloads = []
    for name, variables, settings in (("dipper", to_dipper, drop_in), ("etcd", to_etcd, {})):
        log(f"migrating to {name}")
        with Workload(cluster.hosts) as workload:
            migrate(cluster, variables, steps, settings)
            workload.await_writes()
        workloads.append(workload)
        log(workload.summary())
        cluster.image = manual.image_of(settings) if settings else images.ETCD
        cluster.check_healthy()
        access.test_kube_bench(cluster)
        earlier, containers = containers, run_pods(first, len(containers) + 1)
        check(earlier < containers, "the migration restarted a pod")
        # A join takes the image from the cluster's configuration.
        cluster.replace(cluster.hosts[1])
        for each in workloads:
            each.verify(cluster.hosts)


def migrate(cluster: Cluster, variables: str, steps: list[str], settings: dict[str, str]) -> None:
    prepare, stop_control_plane, save, stop_member, restore, start_control_plane, configure = steps
    first = cluster.hosts[0]
    for host in cluster.hosts:
        host.shell(f"set -a\n{variables}{prepare}{{ export -p; declare -f; }} >variables")

    def run_step(step: str, count: int = len(cluster.hosts)) -> None:
        with ThreadPoolExecutor() as pool:
            list(pool.map(lambda host: host.shell(f". ./variables\n{step}"), cluster.hosts[:count]))

    run_step(stop_control_plane)
    # If a lease expired between the two readings, the states would differ for no fault of the migration.
    wait_for("short leases to expire", partial(require_only_long_leases, first.member()))
    before = read(first.member())
    run_step(save, count=1)
    snapshot = first.shell('. ./variables; echo "$SAVED/snapshot.db"').strip()
    for host in cluster.hosts[1:]:
        shutil.copy(first.path(snapshot), host.path(snapshot))
    run_step(stop_member)
    run_step(restore)
    for host in cluster.hosts:
        after = read(host.member())
        for part, expected in before.items():
            check(after[part] == expected, f"the migration changed the {part} on {host.name}")
    counts = f"{len(before['keys'])} keys and {len(before['leases'])} leases at revision {before['revision']}"
    log(f"every member has the same {counts} as before")
    run_step(start_control_plane)
    wait_for("the API", lambda: first.run("kubectl", "get", "--raw=/readyz"))
    cluster.edit_settings(configure, settings)


def run_pods(host: Host, count: int) -> set[str]:
    """Scales a Deployment on `host`, which needs the controllers and the scheduler, and returns its containers' IDs."""
    labels = {"app": "pause"}
    pod = {
        "containers": [{"name": "pause", "image": images.PAUSE}],
        "nodeSelector": {"kubernetes.io/hostname": host.name},
        "tolerations": [{"operator": "Exists"}],
    }
    template = {"metadata": {"labels": labels}, "spec": pod}
    spec = {"replicas": count, "selector": {"matchLabels": labels}, "template": template}
    deployment = resource("Deployment", "pause", "default", "apps/v1", spec=spec)
    host.run("kubectl", "apply", "--filename=-", stdin=json.dumps(deployment))

    def containers() -> set[str]:
        pods = list(filter(is_ready, json.loads(host.run("kubectl", "get", "pods", "--output=json"))["items"]))
        require(len(pods) == count, f"{len(pods)} are ready")
        return {pod["status"]["containerStatuses"][0]["containerID"] for pod in pods}

    return wait_for(f"{count} pods", containers)


def read(member: Gateway) -> dict[str, Json]:
    """Returns the revision, the keys with their values and metadata, the leases' TTLs, the users and the roles."""
    revision, _, contents = state.read(member)
    return contents | {"revision": revision, "leases": granted_ttls(member)}


def granted_ttls(member: Gateway) -> dict[str, int]:
    leases = [lease["ID"] for lease in member.call("lease/leases")["leases"]]
    return {lease: int(member.call("lease/timetolive", ID=lease).get("grantedTTL", 0)) for lease in leases}


def require_only_long_leases(member: Gateway) -> None:
    shortest = min(granted_ttls(member).values())
    require(shortest > SHORT_TTL_SECONDS, f"a lease has a TTL of {shortest} s")
