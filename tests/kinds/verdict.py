"""Decides which of Dipper's kinds are explained, by etcd's record or by the list of differences."""

import tomllib
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import NamedTuple

from lib.common import check

from .classify import Kind, kinds_of
from .events import EVENTS
from .probes import COMMANDS, read_lines

RECORD = Path(__file__).with_name("etcd-kinds.txt")
DIFFERENCES = Path(__file__).with_name("differences.toml")
RECORD_HEADER = """\
# The kinds that etcd 3.7.1 has given a probe, in any run. A single run misses the rare ones.
# Do not edit: `tests/kinds/run DIPPER --stores etcd --record` adds to this file. Delete it first to start anew.
"""


class Sighting(NamedTuple):
    kind: Kind
    library: str
    route: str
    event: str


class Difference(NamedTuple):
    """An entry of differences.toml, which explains the fields."""

    kinds: list[str]
    libraries: list[str]
    reason: str
    events: list[str] | None = None
    may_fail_call: bool = False

    def covers(self, sighting: Sighting) -> bool:
        return (
            sighting.kind.text in self.kinds
            and sighting.library in self.libraries
            and sighting.event in (self.events or EVENTS)
            and (self.may_fail_call or not sighting.kind.fails_call)
        )


def read_sightings(logs: Path, event: str) -> Iterator[Sighting]:
    for output in logs.glob("*.out"):
        library, route = output.stem.split(".")
        for fields in read_lines(output):
            yield from (Sighting(kind, library, route, event) for kind in kinds_of(library, fields))


def unexplained(sightings: Iterable[Sighting], of_etcd: set[str], differences: list[Difference]) -> list[Sighting]:
    return [
        sighting
        for sighting in sightings
        if sighting.kind.text not in of_etcd and not any(difference.covers(sighting) for difference in differences)
    ]


def read_differences() -> list[Difference]:
    differences = [Difference(**fields) for fields in tomllib.loads(DIFFERENCES.read_text())["difference"]]
    for each in differences:
        is_valid = each.reason and set(each.libraries) <= COMMANDS.keys() and set(each.events or []) <= EVENTS.keys()
        check(is_valid, f"{DIFFERENCES.name}: {each.kinds} needs a reason, and known libraries and events")
    return differences


def read_record() -> set[str]:
    lines = RECORD.read_text().splitlines() if RECORD.exists() else []
    return {line for line in lines if not line.startswith("#")}


def write_record(kinds: set[str]) -> None:
    RECORD.write_text(RECORD_HEADER + "".join(f"{kind}\n" for kind in sorted(kinds)))
