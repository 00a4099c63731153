"""Each scenario starts a healthy cluster, most with unusual settings, and then breaks it."""

import os
import shutil
import signal
import time
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from pathlib import Path

from availability.cluster import Machine
from availability.delays import delay_packets
from availability.network import links_between
from lib.certificates import issue
from lib.common import check, run, running, wait_until

from .stage import Stage, repeating

# The alerts for which no fault can be staged, each with the reason.
WITHOUT_FAULT = {"dipperClusterVersionHeld": "it needs a cluster that the last release has founded"}
MIB = 1 << 20


def weekly_backups(stage: Stage) -> None:
    """One member with a backup that is 6 days old."""
    [member], backups = stage.members, stage.files / "backups"
    stage.add_flags("--backup-interval=168h", f"--backup-dir={backups}")
    stage.form()

    def age_backup(days: int) -> None:
        backup = wait_until("a backup", lambda: next(backups.glob("*.db"), None))
        prefix, member_id, _, rest = backup.name.split("-")
        name = f"{prefix}-{member_id}-{datetime.now(UTC) - timedelta(days):%Y%m%dT%H%M%SZ}-{rest}"
        stage.stop(member)
        backup.rename(backups / name)

    age_backup(6)
    stage.form()
    stage.await_metric("dipper_backup_age_seconds", ">= 6 * 86400")
    stage.expect_healthy()
    with stage.expect("dipperBackupOld", doctor=["backups: No scheduled backup has succeeded"]):
        age_backup(8)
        make_read_only(stage, backups)
        stage.form()
    with stage.expect("dipperFilesLost", doctor=["membership: .* has lost its files"]):
        shutil.rmtree(member.data)


def small_disk(stage: Stage) -> None:
    """One member with a disk of 256 MiB, a quota of 4 MiB, and a certificate for 30 days."""
    [member], files = stage.members, stage.files
    mount_small_disk(member)
    (files / "logs").mkdir()
    run("mount", "-t", "tmpfs", "-o", "size=16m", "tmpfs", files / "logs")
    issue(files, "ca")
    member.listen_urls.append(f"https://{member.address}:2382")
    stage.add_flags(f"--cert-file={files}/ca.crt", f"--key-file={files}/ca.key", f"--quota-backend-bytes={4 * MIB}")
    stage.add_flags(f"--audit-log={files}/logs/audit", "--backup-interval=10s", f"--backup-dir={files}/backups")
    stage.form()
    stage.expect_healthy()
    with stage.expect("dipperCertificateEndsSoon", doctor=["certificates: .* expires in 13 days"]):
        run("openssl", "x509", "-in", "ca.crt", "-key", "ca.key", "-days", "13", "-out", "ca.crt", cwd=files)
        with stage.expect("dipperBackupFailed", doctor=["backups: The last scheduled backup .* has failed"]):
            make_read_only(stage, files / "backups")
        lease = member.call("lease/grant", TTL=5)["ID"]
        renewals = repeating(lambda: member.call("lease/keepalive", ID=lease), 0.5)
        with stage.expect("dipperLeasesCannotExpire", doctor=["space: Leases cannot expire"]), renewals:
            with stage.expect("etcdDatabaseQuotaLowSpace", doctor=["space: .* quota"]):
                # Long keys need much space for their deletion.
                for _ in range(10):
                    puts = [{"request_put": {"key": os.urandom(3900), "lease": lease}} for _ in range(100)]
                    member.call("kv/txn", success=puts)
            with stage.expect("dipperDiskNearlyFull", "dipperNoSpace", doctor=["space: A disk", "alarm: .*NOSPACE"]):
                fill(member.data, 8 * MIB)
    with stage.expect("dipperAuditLogFailing", doctor=["audit: "]) as faults:
        fill(files / "logs", 0)
        faults.enter_context(repeating(stage.put))


def full_follower(stage: Stage) -> None:
    """Three members, of which one has a disk of 256 MiB."""
    follower = stage.members[2]
    mount_small_disk(follower)
    stage.form()
    stage.expect_healthy()
    with stage.expect("dipperMemberPaused", doctor=[f"space: {follower.name} is paused"]) as faults:
        fill(follower.data, MIB)
        faults.enter_context(repeating(stage.put))


def make_standby(stage: Stage, *arguments: str) -> None:
    """Runs `dipperctl follow` until it has filled its destination."""
    output = stage.files / "follow"
    with running(output, stage.dipperctl, "follow", *arguments):
        wait_until("the fill", lambda: "behind the source" in output.read_text())


def killed_move(stage: Stage) -> None:
    """One member, from which a prefix moves to another cluster."""
    [member] = stage.members
    copy = stage.files / "copy"
    # The destination has the default ports, which are free on the sandbox's loopback interface.
    move = "move", "--prefix=pods/", "--max-pause=1h", "http://127.0.0.1:2379"
    output = stage.files / "move"
    stage.form()
    stage.put(b"pods/a")
    with running(stage.files / "destination", stage.dipperctl.with_name("dipper"), f"--data-dir={copy}"):
        make_standby(stage, f"--endpoints={member.client_url}", "--prefix=pods/", "http://127.0.0.1:2379")
        stage.expect_healthy()
        with (
            stage.expect("dipperMoveUnfinished", doctor=["moves: .* has not finished"]),
            # The slow disk keeps the request that closes the prefix pending until the command is killed.
            stage.disks.slowed(stage.pids(), 2),
            running(output, stage.dipperctl, f"--endpoints={member.client_url}", *move),
        ):
            wait_until("the move to close the prefix", lambda: "closing the prefixes" in output.read_text())
            stage.await_metric("etcd_server_proposals_pending", "> 0")


def awaited_restore(stage: Stage) -> None:
    """One member that loses its data, and is founded again to await a restore."""
    [member], snapshot = stage.members, stage.files / "snapshot.db"
    stage.form()
    stage.expect_healthy()
    stage.control("snapshot", "save", str(snapshot))
    with stage.expect("dipperRestoreUnfinished", doctor=["restore: This cluster is new"]):
        stage.stop(member)
        shutil.rmtree(member.data)
        stage.initial_state = "new"
        stage.add_flags("--await-restore")
        stage.form()
    stage.control("restore", str(snapshot), "--yes")
    stage.expect_healthy()


def overload(stage: Stage) -> None:
    """One member with the smallest memory budget and no quota."""
    [member] = stage.members
    stage.add_flags("--memory-budget=32MiB", "--quota-backend-bytes=-1")
    stage.form()
    stage.expect_healthy()
    with stage.expect("etcdHighCommitDurations", "etcdGRPCRequestsSlow", doctor=["processor: "]) as faults:
        stage.control("bench", "put", "--total=500", "--key-prefix=a")
        scans = [{"key": b"a", "range_end": b"b", "target": "VALUE", "result": "NOT_EQUAL", "value": b"-"}] * 100
        put = [{"request_put": {"key": b"key"}}]
        faults.enter_context(repeating(lambda: member.call("kv/txn", compare=scans, success=put), 0))
        faults.enter_context(repeating(stage.put, 0.01))
        # A container's CPU limit also stops all threads for the rest of each period.
        faults.enter_context(repeating(lambda: pause(stage, member, 0.3), 0.05))
    refused = "etcdHighNumberOfFailedProposals", "etcdHighNumberOfFailedGRPCRequests", "dipperLimitReached"
    with stage.expect(*refused, doctor=["limits: .* raft_queues", "load: .* is overloaded"]) as faults:
        faults.enter_context(stage.disks.slowed(stage.pids(), 1))
        load = "bench", "put", "--clients=500", "--rate=400", "--val-size=15000", "--key-space-size=9", "--seconds=150"
        faults.enter_context(running(stage.files / "load", stage.dipperctl, f"--endpoints={member.client_url}", *load))


def zones(stage: Stage) -> None:
    """Three members with a preferred zone and an archive."""
    first, second, third = stage.members
    stage.add_flags(f"--backup-to={stage.files}")
    stage.form()
    wait_until("zone a to be preferred", lambda: stage.control("zone", "prefer", "a"))
    stage.expect_healthy()
    # The archive may lag by 60 s, so the other faults run meanwhile.
    with repeating(stage.put), stage.expect("dipperArchiveBehind", doctor=["backups: The continuous .* behind"]):
        make_read_only(stage, stage.files)
        alerts = "etcdMemberCommunicationSlow", "etcdHighFsyncDurations", "dipperMemberBehind"
        findings = ["network: Peer round-trip", f"disk: .* on {third.name}", f"leader: {third.name} is catching up"]
        with stage.expect(*alerts, doctor=findings) as faults:
            faults.enter_context(delay_packets(links_between([second.peer_address], [third.peer_address]), 0.15))
            faults.enter_context(stage.disks.slowed([stage.processes[third].pid], 2))
        with stage.expect("etcdHighNumberOfLeaderChanges", doctor=["leader: .* unplanned"]) as faults:
            faults.enter_context(repeating(lambda: pause(stage, stage.leader(), 1.5), 0.5))
        with stage.expect("dipperZoneDrained"):
            wait_until("the drain", lambda: stage.control("zone", "drain", "c"))
            wait_until("zone b to be preferred", lambda: stage.control("zone", "prefer", "b"))
            with stage.expect("etcdMembersDown", "dipperLeaderOutsideBestZone", doctor=[f"members: {second.name} is"]):
                stage.stop(second, how=signal.SIGKILL)
    with stage.expect("etcdInsufficientMembers", "etcdNoLeader", doctor=[f"leader: {first.name} has no leader"]):
        stage.stop(third, how=signal.SIGKILL)


def rollbacks(stage: Stage) -> None:
    """Three members with automatic membership and an archive."""
    first, second, third = stage.members
    secret = stage.files / "secret"
    secret.write_text("the secret of all members")
    stage.add_flags(f"--join-secret-file={secret}", f"--backup-to={stage.files}/archive")
    stage.initial_state = "auto"

    def start_and_write() -> None:
        stage.start()
        stage.await_ready(*stage.members)
        stage.await_metric("dipper_archive_restorable_revision", f">= {stage.put()}")

    def roll_back(*machines: Machine) -> None:
        stage.stop(*stage.processes, how=signal.SIGKILL)
        for machine in machines:
            shutil.rmtree(machine.data)
            shutil.copytree(stage.files / machine.name, machine.data)

    start_and_write()
    stage.stop(*stage.members, how=signal.SIGKILL)
    run("cp", "-a", first.data, second.data, stage.files)
    start_and_write()
    stage.expect_healthy()
    with stage.expect("dipperMemberRolledBack", "dipperRollbackDetected", doctor=["membership: .* is an old copy"]):
        roll_back(first)
        stage.start(first, second)
    with stage.expect("dipperArchiveHoldsLostWrites", doctor=["backups: .* writes that the cluster lacks"]):
        roll_back(first, second)
        stage.start(first, second)
    with stage.expect("dipperDivergedCopyKept", doctor=[f"membership: {third.name} may have acknowledged writes"]):
        stage.start(third)
    with stage.expect("dipperMembershipProblem", doctor=["membership: .*secret"]):
        stage.stop(third)
        secret.write_text("the secret of one member")
        stage.start(third)


def restores(stage: Stage) -> None:
    """Three members as a standby, and right after a restore."""
    [first, _, third], snapshot = stage.members, stage.files / "snapshot.db"
    # Not `form`: its leader transfer and the restore would add up to frequent leader changes.
    stage.start()
    stage.await_ready(*stage.members)
    # The source has the default ports, which are free on the sandbox's loopback interface.
    source = "--endpoints=http://127.0.0.1:2379"
    with running(stage.files / "source.log", stage.dipperctl.with_name("dipper"), f"--data-dir={stage.files / 'source'}"):
        run(stage.dipperctl, source, "--command-timeout=60s", "put", "key", "value")
        make_standby(stage, source, first.client_url)
    run(stage.dipperctl, f"--endpoints={first.client_url}", "snapshot", "save", snapshot)

    def restore(*flags: str) -> None:
        stage.stop(*stage.members, how=signal.SIGKILL)
        flags += ("--initial-cluster=" + ",".join(f"{each.name}={each.peer_url}" for each in stage.members),)
        for each in stage.members:
            shutil.rmtree(each.data)
            own = f"--name={each.name}", f"--data-dir={each.data}", f"--initial-advertise-peer-urls={each.peer_url}"
            run(stage.dipperctl, "snapshot", "restore", snapshot, *own, *flags)
        stage.start()
        stage.await_ready(*stage.members)

    stage.await_metric("dipper_standby", "== 1")
    stage.expect_healthy(lambda: first.call("kv/range", key=b"key"))
    restore("--bump-revision=1000000", "--mark-compacted")
    stage.expect_healthy()
    with stage.expect("dipperCorrupt", doctor=["alarm: .*CORRUPT"]):
        # A wrong state needs a build with an injected bug. tests/cluster/integrity.rs shows that it raises this alarm.
        first.call("maintenance/alarm", action="ACTIVATE", alarm="CORRUPT", memberID=str(third.member_id()))
        stage.await_exit(third)


def learner(stage: Stage) -> None:
    """One voter and a learner, with 10 times the default election timeout."""
    stage.add_flags("--election-timeout=5000", "--heartbeat-interval=500")
    joiner = stage.members.pop()
    stage.form()
    stage.change_members("add", joiner.name, "--learner", f"--peer-urls={joiner.peer_url}")
    stage.members.append(joiner)
    stage.start(joiner)
    stage.await_healthy()
    stage.expect_healthy()
    start = time.time()
    with stage.expect("etcdMembersDown"):
        stage.stop(joiner, how=signal.SIGKILL)
    stage.put()
    check("etcdInsufficientMembers" not in stage.fired_since(start), "a lost learner is reported as a lost quorum")
    with stage.expect("etcdInsufficientMembers"):
        stage.stop(*stage.processes, how=signal.SIGKILL)


def make_read_only(stage: Stage, directory: Path) -> None:
    """Mounts in the namespace of each running member, and in the test's own, which later members inherit."""
    for pid in [*stage.pids(), os.getpid()]:
        run("nsenter", f"--target={pid}", "--mount", "mount", "--bind", "-o", "ro", directory, directory)


def mount_small_disk(machine: Machine) -> None:
    machine.data.mkdir()
    run("mount", "-t", "tmpfs", "-o", "size=256m,mode=700", "tmpfs", machine.data)


def fill(disk: Path, bytes_left: int) -> None:
    run("fallocate", f"--length={shutil.disk_usage(disk).free - bytes_left}", disk / "filler")


def pause(stage: Stage, machine: Machine, seconds: float) -> None:
    stage.send(machine, how=signal.SIGSTOP)
    time.sleep(seconds)
    stage.send(machine, how=signal.SIGCONT)


# The number of members of each scenario.
SCENARIOS: dict[Callable[[Stage], None], int] = {
    weekly_backups: 1,
    small_disk: 1,
    full_follower: 3,
    killed_move: 1,
    awaited_restore: 1,
    overload: 1,
    zones: 3,
    rollbacks: 3,
    restores: 3,
    learner: 2,
}
