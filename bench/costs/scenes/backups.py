"""Restores into a running cluster, and the commands that read an archive."""

import re
from pathlib import Path

from lib.common import check, require, wait_for
from lib.rpc import TIMEOUT_SECONDS

from ..scene import BOTH, TOOL, Read, Scene, Step, Write
from ..steps import (
    ALL,
    destination,
    key,
    load_keys,
    overwrite_half,
    restore_destination,
    save_snapshot,
    snapshot_path,
    start_destination,
)
from ..store import Store


def load_original(store: Store) -> None:
    """Writes the keys that a restore must bring back, and saves their values to a file."""
    load_keys(store)
    (store.directory / "original").write_bytes(contents(store))
    store.mark_past()


def contents(store: Store) -> bytes:
    return b"\n".join(pair.key + b" " + pair.value for pair in store.client.range(**ALL).kvs)


def expect_original(store: Store) -> None:
    restored = contents(store.destination or store)
    check(restored == (store.directory / "original").read_bytes(), "the restored keys differ from the original ones")


def fill_snapshot(store: Store) -> None:
    load_original(store)
    save_snapshot(store)
    overwrite_half(store)


def overwrite_twentieth(store: Store) -> None:
    store.load((key(number), store.value()) for number in range(0, store.n, 20))


def restore_snapshot(flag: str) -> Step:
    return lambda store: store.ctl("restore", snapshot_path(store), flag, "--undo-dir", store.directory)


def restore_into_empty(store: Store) -> None:
    endpoint = destination(store).member.client_url
    store.utl(f"--endpoints={endpoint}", f"--command-timeout={TIMEOUT_SECONDS}s", "restore", snapshot_path(store), "--yes")


def archive_path(store: Store) -> Path:
    return store.directory / "archive"


def enable_archive(store: Store) -> None:
    store.member.command.append(f"--backup-to={archive_path(store)}")


def fill_archive(store: Store) -> None:
    """Updates a tenth of the keys after the old time, and compacts, so that only the archive has that history."""
    load_original(store)
    store.put_each((key(number), store.value()) for number in range(store.n // 10))
    revision = store.client.revision()

    def is_archived() -> None:
        listing = list_archive(store)
        require(re.search(rb"\b%d\b" % revision, listing), listing.decode())

    store.restart()
    wait_for(f"revision {revision} in the archive", is_archived, TIMEOUT_SECONDS)
    store.compact()


def list_archive(store: Store) -> bytes:
    return store.utl("snapshot", "list", "--from", archive_path(store))


def from_archive(*arguments: object) -> Step:
    """Returns a command whose last argument is the old time."""
    return lambda store: store.ctl(*arguments, store.old_time, "--from", archive_path(store))


def restore_archive(store: Store) -> None:
    from_archive("restore", "--yes", "--undo-dir", store.directory, "--at")(store)


SCENES = [
    Scene(
        "restore",
        n=10_000,
        unit="keys of {bytes}",
        fill=fill_snapshot,
        is_dipper_only=True,
        rows=[
            Read("dry-run", restore_snapshot("--dry-run"), of=BOTH),
            Write("into-empty", restore_into_empty, setup=start_destination, verify=expect_original, of=BOTH),
            Write("in-place", restore_snapshot("--yes"), verify=expect_original, of=BOTH),
            Write("few-changes", restore_snapshot("--yes"), setup=overwrite_twentieth, verify=expect_original, of=BOTH),
        ],
    ),
    Scene(
        "archive",
        n=10_000,
        unit="keys of {bytes}",
        configure=enable_archive,
        fill=fill_archive,
        is_dipper_only=True,
        rows=[
            Read("list", list_archive, of=TOOL, is_constant=True),
            Read("verify", lambda store: store.utl("snapshot", "verify", "--from", archive_path(store)), of=TOOL),
            Read("snapshot-restore", lambda store: restore_destination(store, "--from", archive_path(store)), of=TOOL),
            Read("get-at-key", from_archive("get", key(0), "--at"), of=TOOL),
            Read("history-key", lambda store: store.ctl("history", key(0), "--from", archive_path(store)), of=TOOL),
            Write("undo-one-key", from_archive("undo", key(0), "--yes", "--to"), of=TOOL),
            Write("restore-in-place", restore_archive, verify=expect_original, of=BOTH),
        ],
    ),
]
