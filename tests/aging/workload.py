"""One round of events. Every round does the same work, and leaves a data set of the same size."""

import random
import signal
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import grpc  # type: ignore
import rpc_pb2 as pb  # type: ignore
from lib.common import require, wait_for
from lib.members import Member
from lib.rpc import Message, compressible, prefix

from .archive import STAND_INS_MAX, Changes
from .cluster import (
    ENTRIES_PER_FLUSH,
    PASSWORD,
    STEP_SECONDS_MAX,
    Cluster,
    Session,
    metrics,
)

# The MANIFEST records the first and last key of each file, so long keys age it faster.
KEY_BYTES = 1000
KEYS = 500
VALUE_BYTES = 1000
COMPACTIONS = 8
# The paused member receives the writes of these through its log. They are enough for a flush, without which its log's
# files would not complete a cycle of flushes and compactions in a run.
COMPACTIONS_AFTER_PAUSE = 2
PUTS_PER_COMPACTION = 12
# The large values of 8 rounds make an archive snapshot due, after which retention can delete objects.
LARGE_PUTS_PER_COMPACTION = 4
LARGE_VALUE_BYTES = 256 << 10
# Values that are stored out of line and outlast many rounds. Each is written in a flush of its own, and so in its own blob file.
LASTING_KEYS = 600
LASTING_VALUE_BYTES = 3 << 10
LASTING_PUTS_PER_ROUND = 12
VISITORS = 48
VISITOR_THREADS = 8
WATCHES_PER_VISITOR = 16
LEASE_TTL_SECONDS = 2
# Reading this many names takes about 17 ms of CPU. A long run adds fewer in each round, so that they last to its end.
STAND_INS_PER_ROUND_MAX = 25_000
ROUND_SECONDS_MIN = 3
# Only the fastest one counts, because a backup or an archive snapshot may run during another.
HANDOVERS = 2
POLL_SECONDS = 0.01


class Workload:
    def __init__(self, cluster: Cluster, seconds: float) -> None:
        self.cluster = cluster
        self.stand_ins = min(STAND_INS_PER_ROUND_MAX, int(STAND_INS_MAX / (1 + seconds / ROUND_SECONDS_MIN)))
        self.random = random.Random(1)
        self.sessions = {member: Session(member) for member in cluster.members}
        self.writer = self.sessions[cluster.undisturbed]
        self.rounds = 0
        self.counts: Counter[str] = Counter()
        # The durations of the last round's steps, in seconds.
        self.times: dict[str, float] = {}
        for user in range(VISITORS):
            self.writer.call("Auth.UserAdd", pb.AuthUserAddRequest(name=f"user{user}", password=PASSWORD))
            self.writer.call("Auth.UserGrantRole", pb.AuthUserGrantRoleRequest(user=f"user{user}", role="root"))
        for first in range(0, KEYS, 100):
            puts = [{"request_put": self.small_put(key)} for key in range(first, first + 100)]
            self.writer.call("KV.Txn", pb.TxnRequest(success=puts))
        for first in range(0, LASTING_KEYS, 100):
            puts = [{"request_put": self.lasting_put(key)} for key in range(first, first + 100)]
            self.writer.call("KV.Txn", pb.TxnRequest(success=puts))
        self.changes = Changes(cluster.archive)

    def run_round(self) -> None:
        cluster = self.cluster
        self.changes.add_stand_ins(self.stand_ins)
        handovers = [self.hand_over(cluster.paused) for _ in range(HANDOVERS)]
        self.times["time to archive"] = min(seconds for seconds, _ in handovers)
        self.times["CPU time to archive"] = min(cpu_seconds for _, cpu_seconds in handovers)
        with ThreadPoolExecutor(VISITOR_THREADS) as pool:
            list(pool.map(self.visit, range(VISITORS)))
        self.counts.update(connections=VISITORS, logins=VISITORS, leases=VISITORS, watches=VISITORS * WATCHES_PER_VISITOR)
        self.replace_lasting_values()
        self.fail_over(cluster.paused)
        for _ in range(COMPACTIONS - COMPACTIONS_AFTER_PAUSE):
            self.write_and_compact()
        cluster.send(cluster.paused, how=signal.SIGCONT)
        self.sessions[cluster.paused].call("KV.Range", pb.RangeRequest(key=b"-"))
        for _ in range(COMPACTIONS_AFTER_PAUSE):
            self.write_and_compact()
        self.save_backup(cluster.members[self.rounds % 2])
        self.restart(cluster.restarted)
        cluster.check_running()
        self.rounds += 1

    def events(self) -> dict[str, int]:
        """Returns the number of events so far. The members count those that they start themselves."""
        undisturbed, paused = metrics(self.cluster.undisturbed), metrics(self.cluster.paused)
        received = "etcd_network_snapshot_receive_success"
        return {
            **self.counts,
            "flushes": int(undisturbed["etcd_snap_fsync_duration_seconds_count"]),
            "elections": int(undisturbed["etcd_server_leader_changes_seen_total"]),
            "Raft snapshots": int(sum(value for name, value in paused.items() if name.startswith(received))),
            "archive objects": self.changes.newest() + self.changes.stand_ins,
        }

    def hand_over(self, target: Member) -> tuple[float, float]:
        """Makes `target` the leader. Returns the time and the CPU time until it has archived a write."""
        self.move_leader(self.cluster.undisturbed)
        began, cpu = time.monotonic(), self.cluster.cpu_seconds(target)
        self.move_leader(target)
        next_object = self.changes.path(self.changes.newest() + 1)
        revision = self.writer.call("KV.Put", self.small_put(0)).header.revision
        wait_for("an archive object", lambda: require(next_object.exists(), "none"), STEP_SECONDS_MAX, POLL_SECONDS)

        # That object may be the old leader's. Polling only the metrics would cost more CPU time than the step.
        def attempt() -> None:
            require(metrics(target).get("dipper_archive_restorable_revision", 0) >= revision, "not restorable")

        wait_for("an archived write", attempt, STEP_SECONDS_MAX, interval=0.2)
        return time.monotonic() - began, self.cluster.cpu_seconds(target) - cpu

    def move_leader(self, target: Member) -> None:
        def attempt() -> None:
            statuses = {member: status_of(session) for member, session in self.sessions.items()}
            leaders = [member for member, status in statuses.items() if status.leader == status.header.member_id]
            require(len(leaders) == 1, f"{len(leaders)} members report that they lead")
            if leaders != [target]:
                request = pb.MoveLeaderRequest(targetID=statuses[target].header.member_id)
                self.sessions[leaders[0]].attempt("Maintenance.MoveLeader", request)

        wait_for(f"{target.name} to lead", attempt, STEP_SECONDS_MAX, interval=0.1)

    def visit(self, number: int) -> None:
        """Connects, logs in, and watches the write of a leased key that no other visit uses."""
        key = f"/visits/{self.rounds:06}/{number:03}".encode()
        watches = [pb.WatchRequest(create_request=prefix(key + b"/%d" % i)) for i in range(WATCHES_PER_VISITOR)]

        def attempt() -> None:
            # The last attempt's token may have expired, which cancels a watch without an error status.
            session.token = ""
            try:
                # The stream spans all requests of the visit.
                stream = session.begin("Watch.Watch", iter(watches), STEP_SECONDS_MAX)
                for _ in watches:
                    created = next(stream)
                    require(not created.canceled, f"a watch was refused: {created.cancel_reason}")
                lease = session.begin("Lease.LeaseGrant", pb.LeaseGrantRequest(TTL=LEASE_TTL_SECONDS)).ID
                session.begin("KV.Put", pb.PutRequest(key=key + b"/0", lease=lease))
                next(response for response in stream if response.events)
                next(session.begin("Lease.LeaseKeepAlive", iter([pb.LeaseKeepAliveRequest(ID=lease)])))
                # The other half leave their streams open and their leases to expire, like a client that crashes.
                if number % 4 < 2:
                    stream.cancel()
                    session.begin("Lease.LeaseRevoke", pb.LeaseRevokeRequest(ID=lease))
            except grpc.RpcError as error:
                raise session.failed("a visit", error) from None

        with closing(Session(self.cluster.members[number % 2], f"user{number}")) as session:
            wait_for("a visit", attempt, STEP_SECONDS_MAX)

    def fail_over(self, leader: Member) -> None:
        """Pauses the leader, and waits until another member has been elected."""
        old = self.sessions[leader].call("Maintenance.Status", pb.StatusRequest()).header.member_id

        def attempt() -> None:
            require(status_of(self.writer).leader not in (0, old), "no new leader")

        def followers_cpu_seconds() -> float:
            return sum(self.cluster.cpu_seconds(member) for member in self.cluster.members if member is not leader)

        began, cpu = time.monotonic(), followers_cpu_seconds()
        self.cluster.send(leader, how=signal.SIGSTOP)
        wait_for("an election", attempt, STEP_SECONDS_MAX, POLL_SECONDS)
        self.times["time to elect"] = time.monotonic() - began
        self.times["CPU time to elect"] = followers_cpu_seconds() - cpu

    def replace_lasting_values(self) -> None:
        first = self.rounds * LASTING_PUTS_PER_ROUND
        for key in range(first, first + LASTING_PUTS_PER_ROUND):
            self.writer.call("KV.Put", self.lasting_put(key % LASTING_KEYS))
            for _ in range(ENTRIES_PER_FLUSH):
                self.writer.call("KV.Put", self.small_put(self.random.randrange(KEYS)))

    def write_and_compact(self) -> None:
        for key in range(LARGE_PUTS_PER_COMPACTION):
            self.writer.call("KV.Put", pb.PutRequest(key=b"/large/%d" % key, value=self.random.randbytes(LARGE_VALUE_BYTES)))
        for _ in range(PUTS_PER_COMPACTION):
            self.writer.call("KV.Put", self.small_put(self.random.randrange(KEYS)))

        def compact() -> None:
            # A repeated compaction needs a new revision.
            revision = self.writer.attempt("KV.Put", self.small_put(0)).header.revision
            self.writer.attempt("KV.Compact", pb.CompactionRequest(revision=revision))

        wait_for("a compaction", compact, STEP_SECONDS_MAX)
        self.counts["compactions"] += 1

    def save_backup(self, member: Member) -> None:
        session = self.sessions[member]

        def attempt() -> None:
            try:
                list(session.begin("Maintenance.Snapshot", pb.SnapshotRequest()))
            except grpc.RpcError as error:
                raise session.failed("a backup", error) from None

        wait_for("a backup", attempt, STEP_SECONDS_MAX)
        self.counts["backups"] += 1

    def restart(self, member: Member) -> None:
        self.sessions[member].close()
        self.cluster.send(member, how=signal.SIGTERM)
        self.cluster.await_exit(member)
        began = time.monotonic()
        self.cluster.start(member)

        def attempt() -> None:
            self.cluster.check_running()
            require(member.get("/readyz")[0] == 200, "not ready")

        wait_for(f"{member.name} to start", attempt, STEP_SECONDS_MAX, POLL_SECONDS)
        self.times["time to start"] = time.monotonic() - began
        self.times["CPU time to start"] = self.cluster.cpu_seconds(member)
        self.sessions[member] = Session(member)

    def lasting_put(self, key: int) -> Message:
        return pb.PutRequest(key=b"/lasting/%d" % key, value=self.random.randbytes(LASTING_VALUE_BYTES))

    def small_put(self, key: int) -> Message:
        return pb.PutRequest(key=(b"/small/%06d/" % key).ljust(KEY_BYTES, b"k"), value=compressible(self.random, VALUE_BYTES))


def status_of(session: Session) -> Message:
    return session.attempt("Maintenance.Status", pb.StatusRequest())
