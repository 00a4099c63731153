"""A cluster with every protection: an archive, backups and their verification, a standby, a guard and a certificate."""

import signal
import subprocess
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass

from lib.certificates import issue
from lib.common import check, fetch, log, run, running, wait_until

from .scenarios import make_read_only
from .stage import Stage

# These ports are free on the sandbox's loopback interface.
STANDBY, GUARD, FOLLOW = "127.0.0.1:12379", "127.0.0.1:2382", "127.0.0.1:2383"
OTHER_TARGETS = {"etcd-standby": STANDBY, "dipper-guard": GUARD}
QUIET_SECONDS = 30 * 60
# The times that docs/operate/monitor.md states.
SECONDS_MAX = {
    "dipperStandbyBehind": 2 * 60,
    "dipperArchiveBehind": 3 * 60,
    "dipperBackupFailed": 2 * 60,
    "dipperBackupVerificationFailed": 60,
    "dipperBackupVerificationOld": 60,
    "dipperGuardInactive": 6 * 60,
    "dipperCertificateEndsSoon": 6 * 60,
}


@dataclass
class Services:
    follow: subprocess.Popen[bytes]
    guard: subprocess.Popen[bytes]


def protections(stage: Stage) -> None:
    """Three members whose protections all stop."""
    with protected(stage) as services:
        stage.expect_healthy()
        break_all(stage, services)


def shared_archive(stage: Stage) -> None:
    """One member, whose archive a second cluster begins to write."""
    archive = f"--backup-to={stage.files}/archive"
    stage.add_flags(archive)
    stage.form()
    stage.expect_healthy()
    # The other cluster has the default ports. A member looks for it every 5 minutes.
    other = stage.dipperctl.with_name("dipper"), f"--data-dir={stage.files}/other", archive
    with stage.expect("dipperArchiveShared", doctor=["backups: The archive is shared"]) as faults:
        faults.enter_context(running(stage.files / "other.log", *other))
        wait_until("the member to notice", lambda: "dipper_archive_shared{" in stage.members[0].get("/metrics")[1], 7 * 60)


def unattended(stage: Stage) -> None:
    """The same with the shipped durations, after 30 minutes with a rolling restart and a restore in which no alert fires."""
    with protected(stage) as services:
        start = time.time()
        time.sleep(QUIET_SECONDS / 3)
        snapshot = str(stage.files / "snapshot.db")
        stage.control("snapshot", "save", snapshot)
        for member in stage.members:
            stage.stop(member)
            stage.start(member)
            stage.await_ready(member)
        log("  restarted each member")
        time.sleep(QUIET_SECONDS / 3)
        stage.control("restore", snapshot, "--yes", f"--undo-dir={stage.files}")
        log("  restored a snapshot")
        time.sleep(max(0, start + QUIET_SECONDS - time.time()))
        verify(stage)
        check(services.follow.poll() is None and is_following(), "follow has not continued after the restore")
        check(not (fired := stage.fired_since(start)), f"{fired} fired without a fault")
        log(f"  no alert in {(time.time() - start) / 60:.0f} minutes")
        break_all(stage, services)


@contextmanager
def protected(stage: Stage) -> Iterator[Services]:
    """Starts the members and the services, and 100 writes/s."""
    files, first = stage.files, stage.members[0]
    issue(files, "ca")
    first.listen_urls.append(f"https://{first.address}:2382")
    first.command += f"--cert-file={files}/ca.crt", f"--key-file={files}/ca.key"
    stage.add_flags(f"--backup-to={files}/archive", "--backup-interval=1m", f"--backup-dir={files}/backups")
    stage.start()
    stage.await_ready(*stage.members)
    stage.put()
    stage.jobs = "|".join([stage.job, *OTHER_TARGETS])
    dipperctl = stage.dipperctl, "--endpoints=" + ",".join(member.client_url for member in stage.members)
    urls = f"--listen-client-urls=http://{STANDBY}", f"--advertise-client-urls=http://{STANDBY}"
    standby = stage.dipperctl.with_name("dipper"), f"--data-dir={files}/standby", "--listen-peer-urls=http://127.0.0.1:12380"
    load = "bench", "put", "--rate=100", "--clients=20", "--key-space-size=1000", "--seconds=3600"
    with ExitStack() as processes:
        processes.enter_context(running(files / "standby.log", *standby, *urls))
        follow = processes.enter_context(running(files / "follow.log", *dipperctl, "follow", f"--listen-metrics={FOLLOW}", STANDBY))
        guard = processes.enter_context(running(files / "guard.log", *dipperctl, "guard", f"--listen-metrics={GUARD}"))
        processes.enter_context(running(files / "load.log", *dipperctl, *load))
        wait_until("the standby to be current", is_following)
        wait_until("a verification", lambda: verify(stage))
        stage.await_inactive(".*")
        yield Services(follow, guard)


def break_all(stage: Stage, services: Services) -> None:
    """Stops every protection, and checks that its alert fires in time."""
    files, start = stage.files, time.time()
    services.follow.send_signal(signal.SIGKILL)
    services.guard.send_signal(signal.SIGKILL)
    run("openssl", "x509", "-in", "ca.crt", "-key", "ca.key", "-days", "13", "-out", "ca.crt", cwd=files)
    (files / "archive/dipper-verified").write_text(f"passed {int(start) - 37 * 3600}\n")
    (files / "backups/dipper-1-20200101T000000Z.db").write_text("damaged")
    command = [str(stage.dipperctl), "snapshot", "verify", "--record", f"--backup-dir={files}/backups"]
    check(subprocess.run(command, capture_output=True, check=False).returncode == 1, "a damaged backup passes")
    make_read_only(stage, files / "archive")
    make_read_only(stage, files / "backups")
    pending = dict(SECONDS_MAX)
    while pending:
        seconds = time.time() - start
        for alert in stage.fired_since(start) & set(pending):
            log(f"  {alert} after {seconds:.0f} s of {pending.pop(alert)}")
            stage.fired.add(alert)
        check(not (late := [alert for alert, limit in pending.items() if seconds > limit]), f"{late} did not fire in time")
        time.sleep(1)


def verify(stage: Stage) -> bool:
    run(stage.dipperctl, "snapshot", "verify", "--record", f"--from={stage.files}/archive", f"--backup-dir={stage.files}/backups")
    return True


def is_following() -> bool:
    return fetch(f"http://{FOLLOW}/health", None, 5, None)[0] == 200
