"""The steps of the life cycle. Each starts and ends with three running members."""

import shutil
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from lib.common import NotYet, check, log, require, wait_for, wait_until
from lib.rpc import prefix

from .cluster import STEP_SECONDS_MAX, megabytes
from .model import listing
from .workload import RETAINED_ROUNDS, Workload, object_folder

BUMP = 1_000_000_000
UPDATED_KEYS = 2000


class LifeCycle:
    def __init__(self, workload: Workload, dipper: Path, rounds: int) -> None:
        self.workload, self.model, self.cluster = workload, workload.model, workload.model.cluster
        self.dipper, self.rounds = dipper, rounds
        self.archive = self.cluster.directory / "archive"

    def run(self) -> None:
        self.load()
        steps = [
            self.upgrade,
            self.kill_all,
            self.replace,
            self.recover,
            self.restore_snapshot,
            self.restore_archive,
            self.auto_restore,
            self.undo,
        ]
        for step in steps:
            began = time.monotonic()
            log(f"{step.__name__}: starting")
            step()
            log(f"{step.__name__}: done after {time.monotonic() - began:.0f} s")
            self.verify()
            log(f"{step.__name__}: verified with two restarts after {time.monotonic() - began:.0f} s; {self.space()}")
        self.model.check_passwords()

    def verify(self) -> None:
        """Writes, and compares the whole state before and after a crash and a clean restart of all members."""
        cluster, model = self.cluster, self.model
        model.add_tenant()
        self.workload.update(UPDATED_KEYS)
        # The last member is the one that gets its data from Raft snapshots.
        model.check_listing(cluster.members[-1])
        listed = model.check_members()
        cluster.client.compact(model.revision)
        cluster.kill()
        cluster.start_ready()
        check(model.check_members() == listed, "a crash changed the keys")
        cluster.stop(*cluster.members)
        cluster.start_ready()
        check(model.check_members() == listed, "a restart changed the keys")

    def space(self) -> str:
        return f"states of {self.cluster.state_megabytes()} MB, {megabytes(self.cluster.directory):,} MB in all"

    def load(self) -> None:
        """Loads and ages the previous release."""
        cluster, workload = self.cluster, self.workload
        self.model.add_tenant()
        for tenth in range(10):
            workload.put(range(workload.keys * tenth // 10, workload.keys * (tenth + 1) // 10))
            log(f"loaded {10 * (tenth + 1)}%")
        workload.update(workload.keys // 10)
        cluster.client.compact(self.model.revision)
        # The back-reference window has grown with the load, and a restart resets it.
        cluster.stop(*cluster.members)
        cluster.start_ready()
        log(f"aged; {self.space()}")
        for _ in range(self.rounds):
            workload.run_job()
        log(f"ran {self.rounds} rounds of deletes; {self.space()}")

    def upgrade(self) -> None:
        cluster = self.cluster
        versions = cluster.metric("dipper_cluster_version")
        for member in cluster.members:
            self.workload.update(UPDATED_KEYS)
            check(cluster.metric("dipper_cluster_version") == versions, "a mixed cluster raised its version")
            cluster.stop(member)
            member.command[0] = self.dipper
            cluster.start_ready(member)
        wait_until(
            "a new cluster version",
            lambda: min(cluster.metric("dipper_cluster_version")) > max(versions),
            STEP_SECONDS_MAX,
        )
        if self.rounds:
            # The job continues until the previous release's last delete is compacted.
            for _ in range(RETAINED_ROUNDS + 1):
                self.workload.run_job()
            self.workload.end_job()

    def kill_all(self) -> None:
        def write() -> None:
            deadline = time.monotonic() + STEP_SECONDS_MAX
            self.model.delete_folder(object_folder(1))
            while time.monotonic() < deadline:
                self.workload.update(UPDATED_KEYS)

        goal = self.model.revision + 50
        with ThreadPoolExecutor() as pool:
            writer = pool.submit(write)
            try:
                wait_until("the writes", lambda: writer.done() or self.model.revision >= goal, STEP_SECONDS_MAX)
                if writer.done():
                    writer.result()
            finally:
                self.cluster.kill()
            check(isinstance(writer.exception(), NotYet), f"the writer ended with {writer.exception()!r}")
        self.cluster.start_ready()
        self.model.resolve_pending()

    def replace(self) -> None:
        lost = self.cluster.members[-1]
        old_id = lost.member_id()
        self.cluster.destroy(lost)
        self.cluster.start_ready(lost)
        check(lost.member_id() != old_id, "the empty member kept its ID")

    def recover(self) -> None:
        survivor, *lost = self.cluster.members
        self.cluster.destroy(*lost)
        wait_until("the loss of the leader", lambda: not survivor.call("maintenance/status").get("leader"), 120)
        self.cluster.ctl("recover", "--yes")
        self.cluster.start_ready(*lost)
        raised = self.cluster.client.revision()
        check(raised == self.model.revision + BUMP, f"revision {self.model.revision} became {raised}")
        self.model.revision = raised

    def restore_snapshot(self) -> None:
        cluster, snapshot = self.cluster, self.cluster.directory / "snapshot.db"
        cluster.ctl("snapshot", "save", snapshot)
        cluster.destroy(*cluster.members)
        cluster.restore(snapshot)
        snapshot.unlink()
        cluster.start_ready()
        self.model.revision += BUMP

    def restore_archive(self) -> None:
        cluster = self.cluster
        self.archive.mkdir()
        cluster.stop(*cluster.members)
        cluster.add_flag(f"--backup-to={self.archive}")
        cluster.start_ready()
        self.archive_and_destroy()
        cluster.restore("--from", self.archive, f"--bump-revision={BUMP}", "--mark-compacted")
        # The restored cluster starts a new timeline, so the old one only takes space.
        shutil.rmtree(self.archive)
        self.archive.mkdir()
        cluster.start_ready()
        self.model.revision += BUMP

    def auto_restore(self) -> None:
        self.archive_and_destroy()
        self.cluster.add_flag("--auto-restore=true")
        self.cluster.start_ready()
        self.model.revision += BUMP

    def archive_and_destroy(self) -> None:
        """Destroys all members once the archive has a snapshot, and later changes that a restore must replay."""
        self.await_archived()
        self.model.add_tenant()
        self.workload.update(UPDATED_KEYS)
        self.await_archived()
        log(f"archived; {self.space()}")
        self.cluster.destroy(*self.cluster.members)

    def await_archived(self) -> None:
        def attempt() -> None:
            revisions = self.cluster.metric("dipper_archive_restorable_revision")
            require(max(revisions) >= self.model.revision, f"the archive is at {revisions}")

        wait_for(f"revision {self.model.revision} in the archive", attempt, STEP_SECONDS_MAX, interval=1)

    def undo(self) -> None:
        """Undoes the delete of a folder. The events that wrote its values are compacted."""
        model, folder = self.model, object_folder(2)
        records, before = dict(model.folders[folder]), model.revision
        model.delete_folder(folder)
        scratch = f"--scratch-dir={self.cluster.directory}"
        self.cluster.ctl("undo", "--prefix", folder.decode(), f"--revision={before}", scratch, "--yes")
        # The command chooses its transactions, so only their revisions are taken from the cluster.
        revisions = {kv.key: kv.mod_revision for kv in listing(self.cluster.client, **prefix(folder), keys_only=True)}
        check(revisions.keys() == records.keys(), f"the undo restored {len(revisions)} keys of {len(records)}")
        check(min(revisions.values()) == model.revision + 1, "the undo did not write new revisions")
        for key, revision in revisions.items():
            model.folders[folder][key] = records[key]._replace(create_revision=revision, mod_revision=revision, version=1)
        model.revision = max(revisions.values())
