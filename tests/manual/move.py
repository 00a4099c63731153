"""Follows docs/operate/migrate.md. The Rust tests in `move_recovery` also run its recovery commands after real failures."""

from lib.common import check, check_refused

from . import backup, deploy
from .cluster import SETTINGS, Cluster
from .hosts import SHARE
from .page import MOVE

ARCHIVE = f"{SHARE}/destination"


def follow(source: Cluster, destination: Cluster) -> None:
    workstation = source.workstation
    save, restore = MOVE.blocks("Make a following cluster", 2)
    source.put("copied")
    for host in source.hosts:
        Cluster(workstation, [host]).check_value("copied")
    # The page must set the credentials itself.
    workstation.run(f"unset ETCDCTL_CACERT ETCDCTL_CERT ETCDCTL_KEY\n{save}")
    workstation.send("source.db", destination.hosts)
    for host in destination.hosts:
        host.append(SETTINGS, f"ETCD_BACKUP_TO={ARCHIVE}\n")
    destination.on_all(restore)
    destination.check_value("copied")
    workstation.run(f"{MOVE.block('Follow')} >follow.log 2>&1 &")
    source.put("followed")
    destination.await_value("followed")
    workstation.run("kill $!; wait $! || true")


def switch(source: Cluster, destination: Cluster) -> None:
    workstation = source.workstation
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
        restore = MOVE.block("Migrate with downtime").replace("--name m1", f"--name {host.name}")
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
    between = backup.archived_time(source, ARCHIVE, "standby")
    flags = MOVE.inline("--from ").replace(backup.BUCKET, ARCHIVE).replace("TIME", between)
    standby.on_all(MOVE.blocks("Make a following cluster", 2)[1].replace("source.db", flags))
    standby.check_value("standby")
    workstation.run("DESTINATION=$SOURCE")
    workstation.run(f"{backup.as_archive_reader(MOVE.block('Follow an archive'), ARCHIVE)} >follow.log 2>&1 &")
    source.put("last")
    standby.await_value("last")
    workstation.run("sudo kill -9 $!; wait $! || true")
    source.on_all("sudo systemctl kill dipper")
    workstation.run(MOVE.block("When the source is lost"))
    standby.put("open")
