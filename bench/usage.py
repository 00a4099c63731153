"""Samples the memory, CPU time and disk space of members that may be killed and restarted, and probes their disk."""

import collections
import contextlib
import os
import re
import shutil
import sys
import tempfile
import threading
import time
from dataclasses import dataclass, field
from pathlib import Path
from typing import Self

from lib.members import Member, Members

SAMPLE_SECONDS = 0.25
# Walking the data directories costs more than reading /proc.
DISK_SAMPLE_SECONDS = 5
PROBE_SECONDS = 0.02
# The members are idle if they use less CPU than this together.
IDLE_CORES = 0.15
IDLE_SECONDS_MAX = 60
# The members are killed before they fill the disk.
FREE_BYTES_MIN = 1 << 30
TICKS_PER_SECOND = os.sysconf("SC_CLK_TCK")


@dataclass
class Usage:
    """The resources used during one measurement. Memory is that of the largest member."""

    rss_bytes_max: int = 0
    # Excludes mapped files, such as etcd's database.
    anonymous_bytes_max: int = 0
    member_cores: float = 0
    machine_cores: float = 0
    # By member and thread name.
    thread_cores: collections.defaultdict[str, float] = field(default_factory=lambda: collections.defaultdict(float))
    fsync_seconds: list[float] = field(default_factory=list)

    def fsync_p99_ms(self) -> float:
        ordered = sorted(self.fsync_seconds)
        return 1000 * ordered[len(ordered) * 99 // 100] if ordered else float("nan")

    def busiest_threads(self) -> str:
        busiest = sorted(self.thread_cores.items(), key=lambda item: -item[1])[:12]
        return ", ".join(f"{name} {cores:.2f}" for name, cores in busiest)


class Monitor:
    """Samples in the background while its `with` block runs."""

    def __init__(self, cluster: Members[Member]) -> None:
        self.cluster = cluster
        self.disk_bytes_max = 0
        self.lock, self.stopped = threading.Lock(), threading.Event()
        self.threads = [threading.Thread(target=work) for work in (self.sample_members, self.sample_disk, self.probe_disk)]
        # The last CPU time seen of each thread, by its ID. Threads that have exited keep their entry.
        self.thread_seconds: dict[str, tuple[str, float]] = {}
        self.begin()

    def __enter__(self) -> Self:
        for thread in self.threads:
            thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self.stopped.set()
        for thread in self.threads:
            thread.join()

    def begin(self) -> None:
        self.usage = Usage()
        self.sample()
        with self.lock:
            self.threads_before = dict(self.thread_seconds)
        self.began, self.machine_before = time.monotonic(), machine_seconds()

    def end(self) -> Usage:
        """Returns the usage since `begin`."""
        self.sample()
        with self.lock:
            usage, self.usage = self.usage, Usage()
            elapsed = time.monotonic() - self.began
            for thread, (name, seconds) in self.thread_seconds.items():
                _, before = self.threads_before.get(thread, (name, 0))
                usage.thread_cores[name] += (seconds - before) / elapsed
        usage.member_cores = sum(usage.thread_cores.values())
        usage.machine_cores = (machine_seconds() - self.machine_before) / elapsed
        return usage

    def await_idle(self) -> None:
        """Waits for the flushes and compactions that loading caused, so that the first phase does not pay for them."""
        for _ in range(IDLE_SECONDS_MAX):
            self.begin()
            time.sleep(1)
            if self.end().member_cores < IDLE_CORES:
                return

    def sample_members(self) -> None:
        while not self.stopped.wait(SAMPLE_SECONDS):
            self.sample()

    def sample(self) -> None:
        with self.lock:
            for member, process in list(self.cluster.processes.items()):
                # A member or one of its threads may exit at any time.
                with contextlib.suppress(OSError):
                    self.sample_process(member.name, f"/proc/{process.pid}")

    def sample_process(self, member: str, directory: str) -> None:
        kib = {name: int(size) for name, size in re.findall(r"(\w+):\s+(\d+) kB", Path(directory, "status").read_text())}
        self.usage.rss_bytes_max = max(self.usage.rss_bytes_max, 1024 * kib.get("VmRSS", 0))
        self.usage.anonymous_bytes_max = max(self.usage.anonymous_bytes_max, 1024 * kib.get("RssAnon", 0))
        for thread in os.listdir(f"{directory}/task"):
            with contextlib.suppress(OSError), open(f"{directory}/task/{thread}/stat", "rb", buffering=0) as stat:
                name, _, rest = stat.read(1024).partition(b"(")[2].rpartition(b")")
                ticks = sum(map(int, rest.split()[11:13]))
                self.thread_seconds[thread] = f"{member} {name.decode()}", ticks / TICKS_PER_SECOND

    def sample_disk(self) -> None:
        while not self.stopped.wait(DISK_SAMPLE_SECONDS):
            self.disk_bytes_max = max(self.disk_bytes_max, allocated_bytes(self.cluster.directory))
            if shutil.disk_usage(self.cluster.directory).free < FREE_BYTES_MIN:
                print(f"the disk of {self.cluster.directory} is almost full: killing the members. Pass a smaller size", file=sys.stderr)
                self.cluster.kill()
                return

    def probe_disk(self) -> None:
        """Overwrites 4 KiB and fsyncs, as a preallocated WAL does. The latency shows what the disk does to any process."""
        with tempfile.TemporaryFile(dir=self.cluster.directory, buffering=0) as file:
            while not self.stopped.wait(PROBE_SECONDS):
                os.pwrite(file.fileno(), bytes(4096), 0)
                began = time.monotonic()
                os.fdatasync(file.fileno())
                self.usage.fsync_seconds.append(time.monotonic() - began)


def machine_seconds() -> float:
    """Returns the time that all CPUs together were neither idle nor waiting for I/O."""
    user, nice, system, _, _, irq, softirq, steal = map(int, Path("/proc/stat").read_text().split()[1:9])
    return (user + nice + system + irq + softirq + steal) / TICKS_PER_SECOND


def allocated_bytes(directory: Path) -> int:
    """Returns the disk space of a directory. A file with several links, such as a checkpoint's, counts once."""
    blocks = {}
    for parent, _, names in os.walk(directory):
        for name in names:
            with contextlib.suppress(FileNotFoundError):
                stat = os.stat(os.path.join(parent, name))
                blocks[stat.st_ino] = stat.st_blocks
    return 512 * sum(blocks.values())
