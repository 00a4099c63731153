"""Delays packets and fsyncs in threads of the test, because not every kernel has netem or dm-delay."""

import ctypes
import fcntl
import os
import platform
import queue
import struct
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path

from lib.common import check, run

from .network import Links

TUNSETIFF, IFF_TUN, IFF_NO_PI = 0x400454CA, 0x1, 0x1000
# The numbers of seccomp, fsync and fdatasync.
SYSTEM_CALLS = {"x86_64": (317, 74, 75), "aarch64": (277, 82, 83)}
BPF_LOAD, BPF_JUMP_IF_EQUAL, BPF_RETURN = 0x20, 0x15, 0x06
# See seccomp_unotify(2).
SET_MODE_FILTER, FLAG_NEW_LISTENER, FLAG_CONTINUE = 1, 8, 1
RET_ALLOW, RET_USER_NOTIF = 0x7FFF0000, 0x7FC00000
NOTIF_RECV, NOTIF_SEND, NOTIF_BYTES = 0xC0502100, 0xC0182101, 80


class DelayLine:
    """Runs actions in order, each after a delay. Once `healed` is set, it runs them immediately."""

    def __init__(self, seconds: float) -> None:
        self.seconds, self.count, self.healed = seconds, 0, threading.Event()
        self.actions: queue.SimpleQueue[tuple[float, Callable[[], object]]] = queue.SimpleQueue()
        threading.Thread(target=self.release, daemon=True).start()

    def add(self, action: Callable[[], object]) -> None:
        self.count += 1
        self.actions.put((time.monotonic() + self.seconds, action))

    def release(self) -> None:
        while True:
            due, action = self.actions.get()
            self.healed.wait(due - time.monotonic())
            action()


@contextmanager
def delay_packets(links: Links, seconds: float) -> Iterator[None]:
    """Routes the links through a TUN device that returns each packet late. The device lasts as long as the sandbox."""
    device = os.open("/dev/net/tun", os.O_RDWR)
    fcntl.ioctl(device, TUNSETIFF, struct.pack("16sH22x", b"delay", IFF_TUN | IFF_NO_PI))
    for interface in ("all", "delay"):
        Path(f"/proc/sys/net/ipv4/conf/{interface}/rp_filter").write_text("0")
    line = DelayLine(seconds)

    def receive() -> None:
        while packet := os.read(device, 65536):
            is_ipv4 = packet[0] >> 4 == 4
            if is_ipv4:
                line.add(partial(os.write, device, packet))

    def rules(verb: str) -> str:
        return "".join(f"rule {verb} iif {source} to {destination} table 1\n" for source, destination in links)

    threading.Thread(target=receive, daemon=True).start()
    run("ip", "-batch", "-", stdin="link set delay up\nroute add default dev delay table 1\n" + rules("add"))
    try:
        yield
        check(line.count, "no packet was delayed")
    finally:
        line.healed.set()
        run("ip", "-batch", "-", stdin=rules("delete"))


class Disks:
    """Intercepts the fsyncs of processes that this thread starts later. Unlike strace, it slows no other call."""

    def __init__(self) -> None:
        self.listener = intercept_fsyncs()
        self.lines: dict[int, DelayLine] = {}
        threading.Thread(target=self.receive, daemon=True).start()

    @contextmanager
    def slowed(self, pids: list[int], seconds: float) -> Iterator[None]:
        self.lines = {pid: DelayLine(seconds) for pid in pids}
        try:
            yield
            check(any(line.count for line in self.lines.values()), "no fsync was delayed")
        finally:
            for line in self.lines.values():
                line.healed.set()

    def receive(self) -> None:
        while True:
            notification = bytearray(NOTIF_BYTES)
            try:
                fcntl.ioctl(self.listener, NOTIF_RECV, notification)
            except (FileNotFoundError, InterruptedError):
                continue
            call, thread = struct.unpack_from("QI", notification)
            for pid, line in self.lines.items():
                if Path(f"/proc/{pid}/task/{thread}").exists():
                    line.add(partial(self.resume, call))
                    break
            else:
                self.resume(call)

    def resume(self, call: int) -> None:
        # A signal withdraws a call, and the kernel then restarts it.
        with suppress(FileNotFoundError):
            fcntl.ioctl(self.listener, NOTIF_SEND, struct.pack("QqiI", call, 0, 0, FLAG_CONTINUE))


def intercept_fsyncs() -> int:
    """Installs a seccomp filter, and returns the file descriptor that receives its notifications."""
    seccomp, fsync, fdatasync = SYSTEM_CALLS[platform.machine()]
    instructions = [
        (BPF_LOAD, 0, 0, 0),
        (BPF_JUMP_IF_EQUAL, 2, 0, fsync),
        (BPF_JUMP_IF_EQUAL, 1, 0, fdatasync),
        (BPF_RETURN, 0, 0, RET_ALLOW),
        (BPF_RETURN, 0, 0, RET_USER_NOTIF),
    ]
    code = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *each) for each in instructions))
    program = struct.pack("HP", len(instructions), ctypes.addressof(code))
    libc = ctypes.CDLL(None, use_errno=True)
    listener: int = libc.syscall(seccomp, SET_MODE_FILTER, FLAG_NEW_LISTENER, program)
    check(listener >= 0, f"cannot intercept fsyncs: seccomp: {os.strerror(ctypes.get_errno())}")
    return listener
