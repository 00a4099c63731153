"""The chart with its default values, through an upgrade, disk faults and changes of size, under constant writes."""

import shutil
import time
from collections.abc import Iterator
from contextlib import contextmanager

from lib.common import check, check_refused, log, require, wait_for
from lib.kube import images
from lib.kube.gateway import Gateway

from .release import NAME, Release
from .writer import Writer

# A writer gives up on a request after this time, and tries the Service again with the next key.
WRITE_TIMEOUT_SECONDS = 3
TABLE_HEAD = ["| Step | Full redundancy | Longest write pause | Acknowledged | Failed |", "|---|---|---|---|---|"]


def test() -> None:
    release = Release("faults")
    began = time.monotonic()
    release.install({})
    log(f"installed in {time.monotonic() - began:.0f} s")
    anonymous = Gateway(release.service().host, password=None, tls=release.tls)
    wait_for("the Service", lambda: anonymous.call("auth/status"))
    check_refused(lambda: anonymous.call("kv/put", key="AA=="), "user name is empty")
    check("dipper-2" in release.kubectl("exec", f"{NAME}-0", "--", "dipperctl", "member", "list"), "no member list")

    with Writer(release.service(WRITE_TIMEOUT_SECONDS)) as writer:
        scenario = Scenario(release, writer)
        scenario.upgrade()
        scenario.delete_volume()
        scenario.corrupt_file()
        scenario.scale("Scale from 3 to 5", 5)
        scenario.refuse_unsafe_upgrades()
        scenario.scale("Scale from 5 to 3", 3)
        scenario.scale("Scale to 5 with the old volumes", 5)
    scenario.reinstall()
    release.uninstall()
    print("", *TABLE_HEAD, *scenario.rows, "", sep="\n", flush=True)


class Scenario:
    def __init__(self, release: Release, writer: Writer) -> None:
        self.release, self.writer = release, writer
        self.rows: list[str] = []

    @contextmanager
    def step(self, title: str) -> Iterator[None]:
        """Measures a block that ends at full redundancy, then checks every member for every acknowledged write."""
        log(title)
        writer = self.writer
        began, acknowledged, failures = time.monotonic(), len(writer.acknowledged), writer.failures
        yield
        seconds = time.monotonic() - began
        writer.await_writes()
        counts = f"{len(writer.acknowledged) - acknowledged} | {writer.failures - failures}"
        self.rows.append(f"| {title} | {seconds:.0f} s | {writer.longest_pause(began):.1f} s | {counts} |")
        log(self.rows[-1])
        self.verify()

    @contextmanager
    def planned_step(self, title: str) -> Iterator[None]:
        """Like `step`, for an operation that must fail no write."""
        failures = self.writer.failures
        with self.step(title):
            yield
        check(self.writer.failures == failures, f"{title}: a write failed with {self.writer.last_error}")

    def verify(self) -> None:
        for pod in self.release.declared():
            self.writer.verify(self.release.member(pod))

    def await_replacement(self, pod: str, before: dict[str, str]) -> None:
        """Waits until `pod` is a new member. The other members must keep their IDs."""

        def attempt() -> dict[str, str]:
            members = self.release.require_redundancy()
            require(members[pod] != before[pod], f"{pod} has not been replaced")
            return members

        after = wait_for(f"the replacement of {pod}", attempt)
        check(after == before | {pod: after[pod]}, f"other members were replaced too: {before} became {after}")

    def upgrade(self) -> None:
        release = self.release
        members, secrets = release.await_redundancy(), self.generated_secrets()
        with self.planned_step("Roll an upgrade"):
            release.apply({"image.tag": images.NEXT_TAG})
            release.kubectl("rollout", "status", f"statefulset/{NAME}", "--timeout=590s")
            check(release.await_redundancy() == members, "the upgrade replaced a member")
        for name, pod in release.pods().items():
            check(pod["spec"]["containers"][0]["image"].endswith(images.NEXT_TAG), f"{name} was not upgraded")
        check(self.generated_secrets() == secrets, "the upgrade changed a generated Secret")

    def generated_secrets(self) -> list[str]:
        return [self.release.secret(f"{NAME}-root", "password"), self.release.secret(f"{NAME}-peer-tls", "tls.key")]

    def delete_volume(self) -> None:
        """Deletes pod 0, which is the one that a naive start script would let found a second cluster."""
        release, pod = self.release, f"{NAME}-0"
        members, volume = release.await_redundancy(), release.volume(pod)
        with self.step("Delete a pod with its volume"):
            release.lose_volumes(pod)
            shutil.rmtree(volume)
            self.await_replacement(pod, members)
        steps = sum(release.metric(each, "dipper_membership_steps_total") for each in release.declared()[1:])
        check(steps > 0, "the replacement was not counted in the metrics")

    def corrupt_file(self) -> None:
        """Damages the leader's largest table file and kills the leader, so that it has to read the file again."""
        release = self.release
        members, pod = release.await_redundancy(), release.leader()
        volume, container = release.volume(pod), release.containers()[pod]
        with self.step("Corrupt a file of the leader, and kill it"):
            # A frozen member cannot replace the file in the meantime.
            images.ctr("tasks", "kill", "--signal=SIGSTOP", container)
            tables = list(volume.glob("data/kv/**/*.sst"))
            check(tables, f"{pod} has no table file to damage")
            table = max(tables, key=lambda path: path.stat().st_size)
            damaged = bytearray(table.read_bytes())
            damaged[100:116] = bytes(byte ^ 0xFF for byte in damaged[100:116])
            table.write_bytes(damaged)
            images.ctr("tasks", "kill", "--signal=SIGKILL", container)
            self.await_replacement(pod, members)
        is_kept = any(path.read_bytes() == damaged for path in volume.rglob(table.name))
        check(is_kept, f"{pod} did not keep the damaged file {table.name}")

    def scale(self, title: str, size: int) -> None:
        release = self.release
        members, containers = release.await_redundancy(), release.containers()
        with self.planned_step(title):
            release.apply({"replicaCount": size})
            members_after = release.await_redundancy()
        containers_after = release.containers()
        for pod in members.keys() & members_after.keys():
            check(members_after[pod] == members[pod], f"scaling replaced member {pod}")
            check(containers_after[pod] == containers[pod], f"scaling restarted pod {pod}")

    def refuse_unsafe_upgrades(self) -> None:
        apply = self.release.apply
        check_refused(lambda: apply({"replicaCount": 1}), "needs a quorum of 3")
        check_refused(lambda: apply({"replicaCount": 3, "image.tag": images.VERSION}), "in one upgrade")
        check_refused(lambda: apply({"tls.peer.enabled": False}), "would change the peer URLs")
        check_refused(lambda: apply({"clusterDomain": "other.local"}), "would change the peer URLs")

    def reinstall(self) -> None:
        log("uninstall, and install again on the same volumes")
        members = self.release.await_redundancy()
        self.release.uninstall()
        self.release.apply({})
        check(self.release.await_redundancy() == members, "installing again replaced a member")
        self.verify()
