"""Follows docs/operate/standby.md and migrate.md. The Rust tests in `move_recovery` also run the recovery of a move."""

from lib.common import check, check_refused, wait_until

from . import backup, deploy
from .cluster import SETTINGS, Cluster
from .hosts import SHARE
from .page import MOVE, STANDBY

ARCHIVE = f"{SHARE}/destination"
# Each page must set its variables itself.
UNSET = "unset ETCDCTL_CACERT ETCDCTL_CERT ETCDCTL_KEY SOURCE DESTINATION DEST_FLAGS"


def follow(source: Cluster, destination: Cluster) -> None:
    workstation = source.workstation
    source.put("copied")
    for host in destination.hosts:
        host.append(SETTINGS, f"ETCD_BACKUP_TO={ARCHIVE}\n")
    destination.restart()
    workstation.run(f"{UNSET}\n{STANDBY.block('Start a standby')} >follow.log 2>&1 &")
    destination.await_value("copied")
    source.put("followed")
    destination.await_value("followed")
    workstation.run("kill $!; wait $! || true")


def switch(source: Cluster, destination: Cluster) -> None:
    workstation = source.workstation
    workstation.run(f"{UNSET}\n{MOVE.block('Before you start')}")
    check_refused(lambda: workstation.run(MOVE.block("Verify")), "follow")
    workstation.run(MOVE.block("Reopen the source"))
    source.put("moved")
    workstation.run(MOVE.block("Switch"))
    check("alarm:CORRUPT" in source.ctl("alarm list"), "the source is not closed")
    check_refused(lambda: workstation.run(MOVE.block("If the move stops")), "the move finished")
    workstation.run(MOVE.block("Finish the move"))
    source.on_all("sudo systemctl kill etcd")
    workstation.run(MOVE.block("Verify"))
    destination.check_value("moved")


def migrate_with_downtime(cluster: Cluster) -> None:
    """Restores etcd's snapshot, and runs Dipper with etcd's unit, user and settings."""
    for host in cluster.hosts:
        host.run("sudo mv /var/lib/etcd /var/lib/etcd-old")
        restore = MOVE.blocks("Migrate with downtime", 2)[1].replace("--name m1", f"--name {host.name}")
        host.run(restore.replace("10.0.0.1", host.address, 1))
        host.run("sudo chown -R etcd: /var/lib/etcd")
        host.run("sudo sed -i s,/test/bin/etcd,/usr/bin/dipper, /etc/systemd/system/etcd.service")
    cluster.on_all("sudo systemctl start --no-block etcd")
    cluster.check_value("of-etcd")
    cluster.on_all("sudo systemctl kill etcd")


def follow_archive(source: Cluster, standby: Cluster) -> None:
    """Turns the first cluster's hosts into a standby with manual membership, and opens it."""
    workstation = source.workstation
    for host in standby.hosts:
        deploy.wipe(host)
        deploy.use_manual_membership(host)
    standby.restart()
    wait_until("the archive's first snapshot", lambda: backup.archived_revisions(source, ARCHIVE))
    backup.await_archived(source, ARCHIVE, source.put("standby"))
    workstation.run("DESTINATION=$SOURCE")
    workstation.run(f"{backup.as_archive_reader(STANDBY.block('Follow an archive'), ARCHIVE)} >follow.log 2>&1 &")
    standby.await_value("standby")
    source.put("last")
    standby.await_value("last")
    workstation.run("sudo kill -9 $!; wait $! || true")
    source.on_all("sudo systemctl kill dipper")
    workstation.run(backup.as_archive_reader(STANDBY.block("Fail over"), ARCHIVE))
    standby.put("open")
