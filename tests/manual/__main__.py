"""Takes one store through the task pages in docs/operate, with TLS and authentication. See tests/manual/run."""

import sys
import time
from pathlib import Path

from lib.common import Failure, log

from . import backup, deploy, move, split
from .cluster import Cluster
from .hosts import Host, prepare
from .page import PAGES


def main() -> None:
    began = time.monotonic()
    dipper, etcd, work = map(Path, sys.argv[1:])
    prepare(work, [dipper, dipper.with_name("dipperctl"), etcd, etcd.with_name("etcdctl"), etcd.with_name("etcdutl")])
    workstation = Host(work, "workstation", 100)
    hosts = [Host(work, f"m{number}", number) for number in range(1, 7)]
    try:
        follow_pages(Cluster(workstation, hosts[:3]), Cluster(workstation, hosts[3:]))
    except Failure:
        for host in [*hosts, workstation]:
            for file in [*host.path("/var/log").glob("*.log"), *host.home.glob("*.log")]:
                print(f"== {file.name} on {host.name}", *file.read_text().splitlines()[-10:], sep="\n", flush=True)
        raise
    for page in PAGES:
        page.check_all_used()
    log(f"passed in {time.monotonic() - began:.0f} s")


def follow_pages(first: Cluster, second: Cluster) -> None:
    log("deploy a cluster, and replace a disk")
    deploy.prepare_workstation(first.workstation)
    deploy.install(first)
    deploy.start(first)
    deploy.replace_disk(first)

    log("restore snapshots")
    backup.restore_twice(first)
    backup.restore_stopped_member(first)

    log("schedule backups, and restore the archive")
    backup.configure(first)
    backup.restore_to_time(first)

    log("move to etcd, and from there to a second cluster")
    backup.move_back_to_etcd(first)
    backup.save_etcd(first)
    deploy.install(second)
    move.follow(first, second)
    move.switch(first, second)

    log("restore etcd's snapshot")
    move.migrate_with_downtime(first)
    backup.restore_stopped(first, "of-etcd")

    log("open a standby")
    move.follow_archive(second, first)

    log("move a prefix to the second cluster, and restore both")
    split.follow(first, second)
    split.switch(first, second)
    split.back_up_and_restore(first, second)
    split.move_back(first, second)

    log("replace a member manually")
    deploy.replace_manually(first, second.hosts[0])


if __name__ == "__main__":
    try:
        main()
    except Failure as failure:
        sys.exit(f"FAILED: {failure}")
