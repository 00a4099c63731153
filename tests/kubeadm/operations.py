"""A leader's crash, and kubeadm's certificate renewal, upgrade and reset, each under constant writes."""

import ssl
from functools import partial

from lib.common import check, log, require, wait_for

from . import images, manual
from .cluster import Cluster
from .host import PKI, Host
from .workload import Workload

NEXT_RELEASE = "99.0.0"
# The cluster has no CoreDNS. The Job needs Kubernetes' own pause image, and has only 15 s.
IGNORED_CHECKS = "--ignore-preflight-errors=CoreDNSUnsupportedPlugins,CoreDNSMigration,CreateJob"


def test_failover(cluster: Cluster) -> None:
    with Workload(cluster.hosts) as workload:
        leader = cluster.leader()
        term = raft_term(leader)
        log(f"killing the leader on {leader.name}")
        kill(leader, "etcd")
        workload.await_writes()
    check(raft_term(leader) > term, "the kill caused no election")
    finish(cluster, workload)


def test_certificates(cluster: Cluster) -> None:
    with Workload(cluster.hosts) as workload:
        for host in cluster.hosts:
            log(f"kubeadm certs renew all on {host.name}")
            pid = host.pid_of("etcd")
            ports = {"server": 2379, "peer": 2380}
            old = [served_certificate(host, port) for port in ports.values()]
            host.kubeadm("certs", "renew", "all")
            for name, port in ports.items():
                renewed = ssl.PEM_cert_to_DER_cert(host.path(f"{PKI}/etcd/{name}.crt").read_text())
                check(renewed not in old, f"kubeadm did not renew {name}.crt on {host.name}")
                wait_for(f"the new {name}.crt", partial(require_serves, host, port, renewed), timeout=60)
            check(host.pid_of("etcd") == pid, f"the member on {host.name} restarted")
        # New connections use the new client certificates, of the API server and of the peers.
        for program in ("kube-apiserver", "etcd"):
            kill(cluster.hosts[1], program)
            workload.await_writes()
    finish(cluster, workload)


def test_upgrade(cluster: Cluster) -> None:
    settings = manual.image_settings()
    settings["imageTag"] = f"{settings['imageTag'].partition('-')[0]}-{NEXT_RELEASE}"
    cluster.image = manual.image_of(settings)
    cluster.push_drop_in(cluster.image)
    renew, edit, change_image = manual.blocks("Upgrade and renew certificates", 3)
    cluster.edit_settings(edit, settings)
    apply = ["apply", images.KUBERNETES_VERSION, "--yes", IGNORED_CHECKS]
    with Workload(cluster.hosts) as workload:
        for host in cluster.hosts:
            step = apply if host is cluster.hosts[0] else ["node"]
            log(f"kubeadm upgrade {step[0]} on {host.name}")
            pid = host.pid_of("etcd")
            host.kubeadm("upgrade", *step, "--etcd-upgrade=false")
            copies = list(host.path("/etc/kubernetes/tmp").glob("**/FORMAT"))
            check(not copies, f"kubeadm has copied the live data directory: {copies}")
            host.shell(renew)
            check(host.pid_of("etcd") == pid, f"kubeadm restarted the member on {host.name}")
            host.shell(f"IMAGE={cluster.image}\n{change_image}")
            check(host.pid_of("etcd") != pid, f"the member on {host.name} still runs the old image")
            workload.await_writes()
    finish(cluster, workload)


def test_reset(cluster: Cluster) -> None:
    """Removes the leader's host and joins it again, and then resets every host."""
    leader = cluster.leader()
    with Workload([host for host in cluster.hosts if host is not leader]) as workload:
        cluster.replace(leader)
        workload.await_writes()
    finish(cluster, workload)
    while len(cluster.hosts) > 1:
        cluster.reset(cluster.hosts[-1])
        cluster.check_healthy()
        workload.verify(cluster.hosts)
    cluster.reset(cluster.hosts[0])


def finish(cluster: Cluster, workload: Workload) -> None:
    log(workload.summary())
    cluster.check_healthy()
    workload.verify(cluster.hosts)


def kill(host: Host, program: str) -> None:
    """Kills a static pod's process, and waits until the kubelet has started another."""
    pid = host.pid_of(program)
    host.run("kill", "-KILL", pid)
    wait_for(f"a new {program}", lambda: require(host.pid_of(program) != pid, "the old one still runs"))


def raft_term(host: Host) -> int:
    return int(host.member().call("maintenance/status")["raftTerm"])


def require_serves(host: Host, port: int, certificate: bytes) -> None:
    require(served_certificate(host, port) == certificate, f"{host.name} serves another certificate on port {port}")


def served_certificate(host: Host, port: int) -> bytes | None:
    with host.connect(port, host.tls("etcd/ca", "etcd/peer")) as stream:
        return stream.getpeercert(binary_form=True)
