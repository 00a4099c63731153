"""Follows docs/operate/split.md, with one key as the pods. tests/kubernetes/split.go does it under real API servers."""

from lib.common import check, check_refused, wait_until

from . import backup, deploy
from .cluster import Cluster
from .page import SPLIT

POD = "/registry/pods/shop/web"


def follow(source: Cluster, destination: Cluster) -> None:
    workstation = source.workstation
    for host in destination.hosts:
        deploy.wipe(host)
    source.ctl(f"put {POD} copied")
    # The page must set its variables itself.
    workstation.run("unset ETCDCTL_CACERT ETCDCTL_CERT ETCDCTL_KEY SOURCE DESTINATION DEST_FLAGS")
    workstation.run(SPLIT.block("Choose a resource"))
    name_destination, keep_following = SPLIT.blocks("Copy the resource", 2)
    destination.restart()
    workstation.run(name_destination)
    workstation.run(f"{keep_following} >follow.log 2>&1 &")
    wait_until("the destination to be filled", lambda: pod(destination) == "copied")
    destination.check_value('No key "key"')
    source.ctl(f"put {POD} followed")
    wait_until("the destination to follow", lambda: pod(destination) == "followed")
    workstation.run("kill $!; wait $! || true")


def switch(source: Cluster, destination: Cluster) -> None:
    workstation = source.workstation
    workstation.run("echo 'touch switched' >switch-to-b; chmod +x switch-to-b")
    workstation.run(SPLIT.block("Abandon the move"))
    source.ctl(f"put {POD} moved")
    for heading in ("Switch", "Finish the move"):
        workstation.run(f"{SPLIT.block(heading)}\nrm switched")
    check_refused(lambda: workstation.run(SPLIT.block("Abandon the move")), "the destination accepts writes")
    check(pod(destination) == "moved", "the destination lacks the last write")
    workstation.run(SPLIT.block("Remove the old copy"))
    check(POD not in source.ctl("get /registry/ --prefix"), "the source still has the pod")
    check_refused(lambda: pod(source), destination.hosts[0].address)


def move_back(source: Cluster, destination: Cluster) -> None:
    destination.ctl(f"put {POD} returned")
    command = SPLIT.block("Move a resource back")
    source.workstation.run(f"(unset ETCDCTL_ENDPOINTS; {command} --yes)")
    check(pod(source) == "returned", "the source lacks the pod that moved back")
    check_refused(lambda: pod(destination), source.hosts[0].address)


def back_up_and_restore(source: Cluster, destination: Cluster) -> None:
    source.put("split")
    destination.put("pods")
    source.workstation.run(SPLIT.block("Back up two stores"))
    for cluster, file, value in ((destination, "pods.db", "pods"), (source, "main.db", "split")):
        cluster.put("lost")
        cluster.workstation.run(f"cp {file} backup.db")
        endpoints = ",".join(f"https://{host.address}:2379" for host in cluster.hosts)
        cluster.workstation.run(f"export ETCDCTL_ENDPOINTS={endpoints}")
        backup.restore(cluster, value)
    check(pod(destination) == "moved", "the restored destination lacks the pod")
    check_refused(lambda: pod(source), destination.hosts[0].address)


def pod(cluster: Cluster) -> str:
    return cluster.ctl(f"get {POD} --print-value-only")
