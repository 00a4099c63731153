"""Runs a scene on each store at each size, and measures its rows.

Most of a row's elapsed time is spent waiting for the members to be quiet. The stores and sizes therefore run in
threads that overlap these waits, while a lock lets only one of them send requests at a time.
"""

import random
import sys
import time
import zlib
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, nullcontext
from dataclasses import dataclass, field, replace
from http.client import HTTPException
from statistics import median
from threading import Event, Lock

import grpc  # type: ignore
from lib.common import Failure

from .checksum import checksum
from .cpu import cpu_ms, settle
from .results import ETCD, FACTORS, Cell, Line
from .scene import Idle, Process, Row, Scene, Step, Write
from .store import Programs, Size, Store

# Quiet time that ends a measurement. etcd commits its backend up to 100 ms after a write.
READ_QUIET_SECONDS = 0.025
WRITE_QUIET_SECONDS = 0.11
IDLE_SAMPLE_SECONDS = 2
# The idle CPU time is an estimate, so subtracting all of it could make a small figure negative.
IDLE_SHARE_MAX = 0.8
ERRORS = (Failure, OSError, HTTPException, grpc.RpcError)
WORKLOAD_LOCK = Lock()


@dataclass
class Measurement:
    """The outcome of a row. It has no figures if the row could not run."""

    cpu_ms: dict[Process, float] = field(default_factory=dict)
    checksum: int | None = None


def measure_scene(scene: Scene, idle_cores: dict[Programs, float], seed: int, scale: float) -> dict[str, Line]:
    """Returns the scene's lines by name. `idle_cores` has an entry for each store to measure."""
    size = scene.draw_size(seed, scale)
    heading = f"{scene.name}: N = {size.n:,} " + scene.unit.format(bytes=f"{size.value_bytes:,} B")
    interrupted = Event()
    runners = [
        Runner(scene, programs, replace(size, n=size.n * factor), seed, idle, interrupted)
        for factor in FACTORS
        for programs, idle in idle_cores.items()
    ]
    with ThreadPoolExecutor(len(runners)) as pool:
        try:
            outcomes = list(pool.map(Runner.run, runners))
        finally:
            interrupted.set()

    lines: dict[str, Line] = {}
    for runner, outcome in zip(runners, outcomes, strict=True):
        for row, measurement in outcome:
            for process in row.of:
                line = Line(scene.name_of(row), heading, process is Process.TOOL, row.is_constant)
                cell = Cell(measurement.cpu_ms.get(process), measurement.checksum, context(scene, row))
                lines.setdefault(line.name, line).cells.setdefault(runner.programs.store, []).append(cell)
    return lines


def context(scene: Scene, row: Row) -> int:
    """Returns a checksum of the names of the earlier rows that both stores run."""
    earlier = scene.rows[: scene.rows.index(row)]
    shared = scene.rows_for(ETCD)
    return zlib.crc32(" ".join(each.name for each in earlier if each in shared).encode())


def measure_idle_cores(programs: Programs) -> float:
    """Returns the CPU use of an empty member without requests."""
    with closing(Store(programs, Size(0, 0))) as store:
        store.start()
        settle(store.pids(), 0.5)
        began = time.monotonic()
        before = cpu_ms(store.pids())
        time.sleep(IDLE_SAMPLE_SECONDS)
        return (cpu_ms(store.pids()) - before) / 1000 / (time.monotonic() - began)


@dataclass
class Runner:
    """One scene on one store at one size."""

    scene: Scene
    programs: Programs
    size: Size
    seed: int
    idle_cores: float
    interrupted: Event
    done: set[Step] = field(default_factory=set)

    def run(self) -> list[tuple[Row, Measurement]]:
        rows = self.scene.rows_for(self.programs.store)
        if not rows:
            return []
        with closing(Store(self.programs, self.size, self.scene.members)) as store:
            if not self.try_fill(store):
                return [(row, Measurement()) for row in rows]
            return [(row, self.try_row(store, row)) for row in rows if not self.interrupted.is_set()]

    def try_fill(self, store: Store) -> bool:
        try:
            store.random = random.Random(self.seed)
            if self.scene.configure:
                self.scene.configure(store)
            store.start()
            if self.scene.fill:
                with WORKLOAD_LOCK:
                    self.scene.fill(store)
            settle(store.pids(), WRITE_QUIET_SECONDS)
        except ERRORS as error:
            self.print_error(self.scene.name, error)
            return False
        return True

    def try_row(self, store: Store, row: Row) -> Measurement:
        try:
            self.prepare(store, row)
            measurement = self.measure(store, row)
            if row.verify:
                with WORKLOAD_LOCK:
                    row.verify(store)
            store.cluster.check_running()
        except ERRORS as error:
            self.print_error(self.scene.name_of(row), error)
            measurement = Measurement()
        if store.end_row():
            settle(store.pids(), READ_QUIET_SECONDS)
        return measurement

    def prepare(self, store: Store, row: Row) -> None:
        # Only Dipper runs some rows, so each row needs its own sequence of random numbers.
        store.random = random.Random(f"{self.seed} {row.name}")
        steps = [step for step in row.needs if step not in self.done]
        if row.setup:
            steps.append(row.setup)
        for step in steps:
            with WORKLOAD_LOCK:
                step(store)
        self.done.update(row.needs, [row.run])
        if steps:
            settle(store.pids(), WRITE_QUIET_SECONDS)

    def measure(self, store: Store, row: Row) -> Measurement:
        """Returns the members' mean, because a median would hide cache misses and garbage collections.

        Each run of a tool is a new process, so its figure is the median.
        """
        with nullcontext() if isinstance(row, Idle) else WORKLOAD_LOCK:
            began = time.monotonic()
            before = cpu_ms(store.pids())
            tool_runs: list[float] = []
            first_result = None
            for number in range(row.times):
                store.run_number = number
                tool_before = store.tools.cpu_ms()
                result = row.run(store)
                tool_runs.append(store.tools.cpu_ms() - tool_before)
                if number == 0:
                    first_result = result

        if not isinstance(row, Idle):
            settle(store.pids(), WRITE_QUIET_SECONDS if isinstance(row, Write) else READ_QUIET_SECONDS)
        member_ms = cpu_ms(store.pids()) - before
        if not isinstance(row, Idle):
            idle_ms = self.idle_cores * len(store.pids()) * (time.monotonic() - began) * 1000
            member_ms -= min(idle_ms, IDLE_SHARE_MAX * member_ms)
        figures = {Process.MEMBER: member_ms / len(tool_runs), Process.TOOL: median(tool_runs)}
        with WORKLOAD_LOCK:
            return Measurement(figures, checksum(first_result, ignore_mod_revisions=self.scene.has_unordered_writes))

    def print_error(self, name: str, error: Exception) -> None:
        print(f"{name} failed on {self.programs.store} at size {self.size.n:,}: {error}", file=sys.stderr, flush=True)
