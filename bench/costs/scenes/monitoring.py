"""Small requests with the audit log, under `dipperctl top`, and with neither."""

from pathlib import Path

from ..scene import BOTH, TOOL, Read, Scene, Write
from ..steps import key
from ..store import Store


def put_keys(store: Store) -> None:
    store.put_each((key(number), store.value()) for number in range(store.n))


def get_keys(store: Store) -> None:
    store.call_all("Range", ({"key": key(number)} for number in range(store.n)))


def audit_path(store: Store) -> Path:
    return store.directory / "audit.log"


def enable_audit(store: Store) -> None:
    store.member.command.append(f"--audit-log={audit_path(store)}")


def start_top(store: Store) -> None:
    store.start_ctl("top").await_output(b"\n")


def get_keys_until_reported(store: Store) -> None:
    """Waits for the report that has the last request, because `top` does its work once per report."""
    get_keys(store)
    store.call_all("LeaseLeases", [{}])
    store.tools.started[0].await_output(b"LeaseLeases")


SCENES = [
    Scene(
        "audit",
        n=1000,
        unit="requests",
        configure=enable_audit,
        is_dipper_only=True,
        rows=[
            Write("puts", put_keys),
            Write("gets", get_keys, needs=[put_keys]),
            Read("verify", lambda store: store.utl("audit", "verify", audit_path(store)), needs=[put_keys], of=TOOL),
        ],
    ),
    Scene(
        "top",
        n=1000,
        unit="requests",
        is_dipper_only=True,
        rows=[
            Write("puts-unobserved", put_keys),
            Write("gets-unobserved", get_keys, needs=[put_keys]),
            Write("gets-observed", get_keys_until_reported, needs=[put_keys], setup=start_top, of=BOTH),
        ],
    ),
]
