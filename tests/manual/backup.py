"""Follows docs/operate/backup.md, restore.md, and the snapshots of recover.md and migrate.md. A shared directory is the bucket."""

import re

from lib.common import check, check_refused, wait_for, wait_until

from . import deploy
from .cluster import SETTINGS, Cluster
from .hosts import SHARE
from .page import BACKUP, MOVE, RECOVER, RESTORE

BUCKET = BACKUP.block("Archive every change").split("ETCD_BACKUP_TO=")[1].split()[0]
ARCHIVE = f"{SHARE}/archive"
# Number of revisions that `snapshot restore` skips.
STEP = 1_000_000_000


def restore(cluster: Cluster, expected: str, command: str | None = None) -> None:
    """Restores the running cluster from the workstation."""
    cluster.workstation.run(f"{command or RESTORE.block('Restore a snapshot')} --yes")
    cluster.check_value(expected)


def restore_stopped(cluster: Cluster, expected: str) -> None:
    show_revision, move_aside, from_file, start = RESTORE.blocks("Restore stopped members", 4)
    # The command fails if a member is down, but still shows the others.
    shown = re.findall(r'"Revision" : (\d+)', cluster.workstation.run(f"{show_revision} || true"))
    highest = max([0, *map(int, shown)])
    for commands in (f"HIGHEST={highest}", move_aside, from_file):
        cluster.on_all(commands)
    # In turn, because a start must not wait for the other hosts.
    for host in cluster.hosts:
        host.run(start)
    cluster.check_value(expected)


def save(cluster: Cluster, value: str) -> None:
    cluster.put(value)
    cluster.workstation.run(BACKUP.block("Save a snapshot"))
    cluster.workstation.send("backup.db", cluster.hosts)


def restore_twice(cluster: Cluster) -> None:
    save(cluster, "saved")
    revision = cluster.put("lost")
    # The running cluster takes one revision for the key that it reverts, and two to end the watches.
    for procedure, step in ((restore, 3), (restore_stopped, STEP)):
        procedure(cluster, "saved")
        previous, revision = revision, cluster.put("lost")
        check(revision == previous + step + 1, f"after a restore, revision {revision} follows {previous}")


def restore_stopped_member(cluster: Cluster) -> None:
    survivor = cluster.hosts[0]
    Cluster(cluster.workstation, [survivor]).put("offline")
    cluster.on_all("rm backup.db")
    survivor.run(RECOVER.block("Save a snapshot without a quorum"))
    survivor.send("backup.db", cluster.hosts)
    restore_stopped(cluster, "offline")


def configure(cluster: Cluster) -> None:
    """Turns on scheduled backups and the archive, and checks the settings beside the running members."""
    create_directory, schedule = BACKUP.blocks("Scheduled backups", 2)
    first = cluster.hosts[0]
    first.run(create_directory)
    first.append(SETTINGS, schedule.replace("6h", "10s"))
    for host in cluster.hosts:
        host.append(SETTINGS, BACKUP.block("Archive every change").replace(BUCKET, ARCHIVE))
    # Only root can write to the share yet, so a check that runs as root would pass.
    check_refused(lambda: deploy.check_settings(first), "Permission denied")
    first.run(f"sudo chown dipper: {SHARE}")
    deploy.check_settings(first)
    check(not first.path(ARCHIVE).exists(), "--check has created the archive")
    first.run("sudo chown root /var/lib/dipper/raft/LOCK")
    check_refused(lambda: deploy.check_settings(first), "raft/LOCK")
    first.run("sudo chown dipper /var/lib/dipper/raft/LOCK")
    cluster.restart()
    wait_until("a scheduled backup", lambda: list(first.path("/var/backups/dipper").glob("*.db")))


def as_archive_reader(commands: str, archive: str) -> str:
    """Replaces the bucket. Root's access to the directory takes the place of the bucket's credentials."""
    return commands.replace(BUCKET, archive).replace("dipperctl ", "sudo -E dipperctl ")


def archived_time(cluster: Cluster, archive: str, value: str) -> str:
    """Writes `value` and overwrites it. Returns a time in between, once the archive covers it."""
    wait_until("the archive's first snapshot", lambda: archived_revisions(cluster, archive))
    cluster.put(value)
    between = cluster.workstation.run("date -u '+%F %T.%3NZ'")
    await_archived(cluster, archive, cluster.put("overwritten"))
    return f'"{between}"'


def await_archived(cluster: Cluster, archive: str, revision: int) -> None:
    wait_until(f"revision {revision} in the archive", lambda: revision in archived_revisions(cluster, archive))


def archived_revisions(cluster: Cluster, archive: str) -> list[int]:
    """Returns the last revision of each restorable range."""
    table = cluster.workstation.run(f"sudo dipperctl snapshot list --from {archive} -w table")
    return [int(revision) for revision in re.findall(r"\d to (\d+)", table)]


def restore_to_time(cluster: Cluster) -> None:
    workstation = cluster.workstation
    between = archived_time(cluster, ARCHIVE, "archived")
    verify = as_archive_reader(BACKUP.block("Check the archive"), ARCHIVE)
    workstation.run(verify)
    running, separate = (
        block.replace('"2026-12-20 10:00:00Z"', between) for block in RESTORE.blocks("Restore to a point in time", 2)
    )
    workstation.run(as_archive_reader(separate, ARCHIVE))
    workstation.run(f"sudo chown -R ops restored; {RESTORE.inline('dipper --data-dir')} >restored.log 2>&1 &")
    read = f"env -i dipperctl --user root:{deploy.PASSWORD} get key --print-value-only"
    value = wait_for("the separate member", lambda: workstation.run(read), timeout=60, interval=0.1)
    check(value == "archived", f"the separate member has {value!r}")
    workstation.run("kill -9 $!; wait $! || true")
    restore(cluster, "archived", as_archive_reader(running, ARCHIVE))
    await_archived(cluster, ARCHIVE, cluster.put("restored"))
    workstation.run(verify)


def move_back_to_etcd(cluster: Cluster) -> None:
    save(cluster, "for-etcd")
    for host in cluster.hosts:
        deploy.wipe(host)
        host.run("id etcd || sudo useradd --system etcd; sudo cp -rT /etc/dipper /etc/etcd; sudo chown -R etcd: /etc/etcd")
        unit = host.path("/etc/systemd/system/dipper.service").read_text().replace("/usr/bin", "/test/bin")
        host.path("/etc/systemd/system/etcd.service").write_text(unit.replace("dipper", "etcd"))
        settings = deploy.settings(cluster, host).replace("dipper", "etcd") + MOVE.inline("ETCD_INITIAL_CLUSTER_STATE")
        host.path("/etc/default/etcd").write_text(re.sub(r"ETCD_JOIN_SECRET.*", "", settings))
    cluster.on_all(MOVE.block("Move back to etcd"))
    cluster.on_all("sudo systemctl start --no-block etcd")
    cluster.check_value("for-etcd")


def save_etcd(cluster: Cluster) -> None:
    # etcd's snapshot has only the writes that this member has applied.
    Cluster(cluster.workstation, cluster.hosts[:1]).put("of-etcd")
    cluster.workstation.run(MOVE.blocks("Migrate with downtime", 2)[0])
    cluster.workstation.send("backup.db", cluster.hosts)
