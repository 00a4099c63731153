"""Clients that insert numbered rows all the time, and remember which commits were acknowledged.

They write to each instance, whatever its role: a client that looks for the primary would not notice a second one.
"""

import itertools, threading, time
from collections.abc import Iterator, Mapping

import psycopg

from instance import Instance
from judge import Commit

# Without a primary key: a row that is there twice has to be seen, not refused.
TABLE = "CREATE TABLE written (number bigint, instance text)"
INSERT = """INSERT INTO written VALUES (%s, %s)
            RETURNING ('x' || left(pg_walfile_name(pg_current_wal_insert_lsn()), 8))::bit(32)::int"""
# For each instance, so that a failure nearly always meets a COMMIT on its way.
CONNECTIONS = 4
# Between two rows, and before a replica is asked again: two cores also run six servers.
PAUSE_S = 0.01
REFUSED_PAUSE_S = 0.05


class Writer(threading.Thread):
    def __init__(self, instance: Instance, numbers: Iterator[int]) -> None:
        super().__init__(daemon=True)
        self.instance, self.numbers = instance, numbers
        self.stopping = threading.Event()
        self.commits: list[Commit] = []
        self.unanswered = 0

    def run(self) -> None:
        while not self.stopping.is_set():
            try:
                with psycopg.connect(self.instance.address) as connection:
                    while not self.stopping.is_set():
                        self.write(connection)
            except psycopg.OperationalError:
                # The instance is down, starts, or ended the connection.
                self.stopping.wait(REFUSED_PAUSE_S)

    def write(self, connection: "psycopg.Connection[tuple[int]]") -> None:
        number = next(self.numbers)
        try:
            row = connection.execute(INSERT, [number, self.instance.name]).fetchone()
        except (psycopg.errors.ReadOnlySqlTransaction, psycopg.errors.UndefinedTable):
            # A replica, which may not have the table yet.
            connection.rollback()
            self.stopping.wait(REFUSED_PAUSE_S)
            return
        assert row is not None, "an INSERT of one row returns one"
        sent = time.monotonic()
        self.unanswered += 1
        connection.commit()
        self.unanswered -= 1
        self.commits.append(Commit(number, self.instance.name, row[0], sent, time.monotonic()))
        self.stopping.wait(PAUSE_S)


class Writers:
    def __init__(self, instances: Mapping[str, Instance], primary: Instance) -> None:
        with psycopg.connect(primary.address) as connection:
            connection.execute(TABLE)
        numbers = itertools.count(1)
        self.writers = [Writer(instance, numbers) for instance in instances.values() for _ in range(CONNECTIONS)]
        for writer in self.writers:
            writer.start()

    def commits(self) -> list[Commit]:
        """In the order of their acknowledgements."""
        commits = [commit for writer in self.writers for commit in list(writer.commits)]
        return sorted(commits, key=lambda commit: commit.acknowledged)

    def unanswered(self) -> int:
        return sum(writer.unanswered for writer in self.writers)

    def wait_for_commit(self, sent_after: float, seconds_max: float) -> None:
        deadline = time.monotonic() + seconds_max
        while time.monotonic() < deadline:
            if any(writer.commits and writer.commits[-1].sent > sent_after for writer in self.writers):
                return
            time.sleep(0.01)
        raise SystemExit(f"no write was acknowledged within {seconds_max:.0f} s")

    def longest_stop(self, began: float) -> float:
        """The longest time without an acknowledgement from `began` until now, in seconds."""
        acknowledged = (commit.acknowledged for commit in self.commits())
        times = [began, *(moment for moment in acknowledged if moment > began), time.monotonic()]
        return max(later - earlier for earlier, later in itertools.pairwise(times))

    def stop(self) -> None:
        for writer in self.writers:
            if not writer.is_alive():
                raise SystemExit(f"the writer to {writer.instance.name} ended by itself")
            writer.stopping.set()
        for writer in self.writers:
            writer.join(10)
            if writer.is_alive():
                raise SystemExit(f"a write to {writer.instance.name} has no answer after 10 s")
