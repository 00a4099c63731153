"""PostgreSQL under Patroni, with a store that takes etcd's flags: no acknowledged row is lost, whatever fails.

Three members of the store and three instances of PostgreSQL on loopback, one failure after another under writes, and
the judgement. All of it is in a temporary directory, and gone at the end.
"""

import argparse, contextlib, pathlib, shutil, signal, sys, tempfile, time
from collections.abc import Callable

from cluster import WHOLE_SECONDS_MAX, Cluster
from instance import TTL_S, Instance
from judge import faults
from lib.members import reserved_ports
from processes import end_processes_in
from store import Store
from writers import Writers

# Longest times without an acknowledged write.
SWITCHOVER_STOP_S_MAX = 15.0
# A dead primary is replaced when its lease has ended. If the replica that is left had received more than its successor,
# it is rewound before it can confirm a write: another 10 s, or 25 s on a busy machine.
KILLED_PRIMARY_STOP_S_MAX = TTL_S + 70.0
# Less than it takes to replace a primary: none may lose its lease because the store changes its leader.
KILLED_STORE_LEADER_STOP_S_MAX = 2.0


class Run:
    def __init__(self, store: Store, postgres: Cluster) -> None:
        self.store, self.postgres = store, postgres
        self.table = ["| step | primary | no writes for, s | at most, s |", "|---|---|---|---|"]
        self.faults: list[str] = []

    def start(self) -> None:
        began = time.monotonic()
        self.store.start()
        self.store.await_healthy()
        self.postgres.start()
        primary = self.postgres.wait_whole()
        self.writers = Writers(self.postgres.instances, primary)
        self.writers.wait_for_commit(began, WHOLE_SECONDS_MAX)
        print(f"start: {primary.name} takes writes after {time.monotonic() - began:.1f} s", flush=True)

    def step(self, name: str, stop_s_max: float, act: Callable[[Instance], None]) -> None:
        """Hands the primary to `act`, and ends when everything that failed is back and writes go on."""
        primary, began = self.postgres.wait_whole(), time.monotonic()
        act(primary)
        self.store.await_healthy()
        successor = self.postgres.wait_whole()
        self.writers.wait_for_commit(time.monotonic(), stop_s_max)
        stop_s = self.writers.longest_stop(began)
        primaries = primary.name if successor == primary else f"{primary.name}, then {successor.name}"
        print(f"{name}: primary {primaries}; no writes for {stop_s:.1f} s", flush=True)
        self.table.append(f"| {name} | {primaries} | {stop_s:.1f} | {stop_s_max:.0f} |")
        if stop_s > stop_s_max:
            self.faults.append(f"{name}: writes stopped for {stop_s:.1f} s")

    def kill_primary(self, primary: Instance) -> None:
        primary.kill()
        self.writers.wait_for_commit(time.monotonic(), WHOLE_SECONDS_MAX)
        primary.start()

    def kill_store_leader(self, primary: Instance) -> None:
        # The worst case: the primary's Patroni loses its connection, and there is no leader behind any other.
        self.store.move_leader_to(primary.remote_ports())
        killed = self.store.kill_leader()
        # A primary that cannot renew its lease gives up within this time.
        time.sleep(TTL_S)
        self.store.start(killed)

    def judge(self) -> None:
        self.writers.stop()
        commits = self.writers.commits()
        rows = self.postgres.rows(self.postgres.wait_whole())
        self.faults += faults(commits, rows)
        print("\n".join(self.table))
        print(f"{len(commits)} rows acknowledged, {self.writers.unanswered()} commits without an answer; "
              + ", ".join(f"{len(numbers)} rows on {name}" for name, numbers in rows.items()))


def main() -> int:
    parser = argparse.ArgumentParser(prog="tests/patroni/run", description=__doc__)
    parser.add_argument("store", type=pathlib.Path, help="a dipper or an etcd")
    parser.add_argument("--logs", type=pathlib.Path, help="keep all logs in this directory")
    options = parser.parse_args()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("ended by SIGTERM"))
    # A shell starts jobs in the background with both ignored, and whatever this test starts would inherit that.
    signal.signal(signal.SIGINT, signal.default_int_handler)
    signal.signal(signal.SIGQUIT, signal.SIG_DFL)
    with contextlib.ExitStack() as stack:
        directory = pathlib.Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="dipper-patroni-")))
        # PostgreSQL runs as another user, in a directory of its own below this one.
        directory.chmod(0o711)
        ports = stack.enter_context(reserved_ports(12))
        if options.logs:
            stack.callback(keep_logs, directory, options.logs)
        # After SIGQUIT PostgreSQL ends at once, and yet gives its shared memory back.
        stack.callback(end_processes_in, directory, signal.SIGQUIT, signal.SIGKILL)
        stack.callback(signal.signal, signal.SIGINT, signal.SIG_IGN)
        store = Store(options.store.resolve(), directory, ports[:6])
        run = Run(store, Cluster(directory, ports[6:], store.clients))
        run.start()
        run.step("planned switchover", SWITCHOVER_STOP_S_MAX, Instance.switch_over)
        run.step("kill -9 of the primary and its Patroni", KILLED_PRIMARY_STOP_S_MAX, run.kill_primary)
        run.step("kill -9 of the store's leader", KILLED_STORE_LEADER_STOP_S_MAX, run.kill_store_leader)
        run.judge()
    for fault in run.faults:
        print(f"FAILED: {fault}")
    return 1 if run.faults else 0


def keep_logs(directory: pathlib.Path, to: pathlib.Path) -> None:
    to.mkdir(parents=True, exist_ok=True)
    for log in directory.glob("*.log"):
        shutil.copy(log, to)


if __name__ == "__main__":
    sys.exit(main())
