"""The members of one system in a temporary directory, and what the machine is doing beside them."""

import collections, os, pathlib, re, shutil, signal, subprocess, sys, tempfile, time

sys.path.append(str(pathlib.Path(__file__).resolve().parents[1] / "tests"))
from lib.members import Members, free_ports, on_loopback


def thread_seconds(pids):
    """Processor time of each thread, by process and name."""
    total = collections.Counter()
    for pid in pids:
        for stat in pathlib.Path(f"/proc/{pid}/task").glob("*/stat"):
            try:
                name, fields = stat.read_text().split("(", 1)[1].rsplit(")", 1)
            except OSError:
                continue  # It has ended.
            total[pid, name] += sum(map(int, fields.split()[11:13])) / 100
    return total


class Syncs:
    """How often some processes call fdatasync and fsync while this is open; None where perf cannot count."""

    CALLS = "syscalls:sys_enter_fdatasync,syscalls:sys_enter_fsync"

    def __init__(self, pids):
        self.count, self.pids, self.counter = None, pids, None

    def __enter__(self):
        command = ["perf", "stat", "-x,", "-e", self.CALLS, "-p", ",".join(map(str, self.pids))]
        try:
            self.counter = subprocess.Popen(command, stderr=subprocess.PIPE, stdout=subprocess.DEVNULL, text=True)
        except FileNotFoundError:
            return self
        time.sleep(0.2)
        return self

    def __exit__(self, *_):
        if self.counter:
            self.counter.send_signal(signal.SIGINT)
            _, text = self.counter.communicate(timeout=20)
            counts = [line.split(",")[0] for line in text.splitlines() if "sys_enter" in line]
            # "<not counted>" is what perf calls none at all.
            if len(counts) == 2 and "<not supported>" not in counts:
                self.count = sum(int(count) for count in counts if count.isdigit())


class Null:
    """The service that does nothing, in the place of a cluster."""

    directory = None

    def __init__(self, binary):
        (port,) = free_ports(1)
        self.endpoints = f"127.0.0.1:{port}"
        self.process = subprocess.Popen([binary, self.endpoints, str(os.cpu_count())])
        time.sleep(0.5)
        if self.process.poll() is not None:
            raise SystemExit(f"{binary} ended with {self.process.returncode}: it is no service that can be measured")

    def pids(self):
        return [self.process.pid]

    def syncs(self):
        return Syncs(self.pids())

    def stop(self):
        self.process.kill()
        self.process.wait()


class Cluster(Members):
    """Members of one system in a temporary directory; ends only its own processes."""

    def __init__(self, binary, flags=(), members=3, scheme="http", memory_bytes=None):
        if scheme == "https":
            # Certificates that nobody checks cost as much as others.
            flags = [*flags, "--auto-tls", "--peer-auto-tls"]
        directory = pathlib.Path(tempfile.mkdtemp(prefix="dipper-bench-"))
        super().__init__(on_loopback(["setsid", binary, *flags], free_ports(2 * members), scheme), directory)
        self.endpoints = ",".join(member.client_url for member in self.members)
        self.groups = []
        for i, member in enumerate(self.members):
            if memory_bytes:
                self.groups.append(memory_group(f"{self.directory.name}-{i}", memory_bytes))
                member.command = ["sh", "-c", 'echo $$ >"$0" && exec "$@"', self.groups[-1] / "cgroup.procs", *member.command]
        self.start()

    def rss_mb(self, field="VmHWM"):
        """Peak resident memory of all, or VmRSS: as it is now."""
        total = 0
        for pid in self.pids():
            status = pathlib.Path(f"/proc/{pid}/status").read_text()
            total += int(re.search(rf"{field}:\s+(\d+)", status)[1])
        return round(total / 1024)

    def reset_peak(self):
        """Peaks count from now; what is in use now, in MB."""
        for pid in self.pids():
            pathlib.Path(f"/proc/{pid}/clear_refs").write_text("5")
        return self.rss_mb("VmRSS")

    def syncs(self):
        return Syncs(self.pids())

    def forget_pages(self):
        """The next start reads its files from the disk."""
        os.sync()
        for path in self.directory.rglob("*"):
            if path.is_file():
                with open(path, "rb") as file:
                    os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)

    def cpu_seconds(self):
        total = 0
        for pid in self.pids():
            fields = pathlib.Path(f"/proc/{pid}/stat").read_text().rsplit(")", 1)[1].split()
            total += int(fields[11]) + int(fields[12])
        return total / 100

    def start(self):
        """All members, on what their directories hold."""
        super().start()
        self.await_healthy(300)

    def restart_cold(self):
        """Kills all members and takes their files out of the page cache: seconds until all are healthy again."""
        self.kill()
        self.forget_pages()
        began = time.monotonic()
        self.start()
        return time.monotonic() - began

    def stop(self):
        self.kill()
        shutil.rmtree(self.directory, ignore_errors=True)
        for group in self.groups:
            group.rmdir()


def memory_group(name, limit):
    """A cgroup whose processes have so many bytes, the pages of their files included."""
    root = pathlib.Path("/sys/fs/cgroup")
    is_v2 = (root / "cgroup.controllers").exists()
    group = root / name if is_v2 else root / "memory" / name
    try:
        group.mkdir()
        (group / ("memory.max" if is_v2 else "memory.limit_in_bytes")).write_text(str(limit))
    except OSError as error:
        raise SystemExit(f"cannot limit the memory of a member, which needs root and cgroups: {error}")
    return group


def disk_bytes_written(directory):
    """As the disk under a directory counts them, with what waits to be written back; None where there is no one disk.

    What the kernel counts for a process is not it: a write of some bytes into a file of large folios counts as all of
    the folio.
    """
    os.sync()
    device = os.stat(directory).st_dev
    try:
        fields = pathlib.Path(f"/sys/dev/block/{os.major(device)}:{os.minor(device)}/stat").read_text().split()
    except FileNotFoundError:
        print(f"disk writes are not measured: {directory} is not on a block device (tmpfs, overlayfs or btrfs). "
              "Set TMPDIR to a directory on ext4 or XFS.", file=sys.stderr)
        return None
    return int(fields[6]) * 512


def busy():
    """The share of the machine that is busy, over one second."""
    def read():
        fields = [int(x) for x in open("/proc/stat").readline().split()[1:]]
        return sum(fields), fields[3] + fields[4]
    total, idle = read()
    time.sleep(1)
    total2, idle2 = read()
    return 1 - (idle2 - idle) / max(1, total2 - total)


def disk_syncs_per_second(directory, seconds=2):
    """What the disk can do at most: appends of 4 KiB, each made durable, one after another."""
    path = pathlib.Path(directory) / "syncs"
    count, block = 0, os.urandom(4096)
    with open(path, "wb", buffering=0) as file:
        end = time.monotonic() + seconds
        while time.monotonic() < end:
            file.write(block)
            os.fdatasync(file.fileno())
            count += 1
    path.unlink()
    return count / seconds


def wait_idle():
    for _ in range(60):
        share = busy()
        if share < 0.10:
            return share
    return share
