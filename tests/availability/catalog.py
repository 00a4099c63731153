"""All events, and their selection by name."""

import fnmatch

from . import grid, silence
from .events import FIVE_MEMBER_EVENTS

GRID = grid.events()
SILENCE = silence.events()
EVENTS = FIVE_MEMBER_EVENTS | GRID | SILENCE
# CI runs no etcd, so its cells of the grid have requirements of their own, with margins of seconds.
HARMLESS_BLIPS = ("follower-cut-0.7s", "follower-cut-1.5s")
HUNG_FOLLOWER = "follower-disk-hung"
GROUPS = {
    "five-members": list(FIVE_MEMBER_EVENTS),
    "grid": list(GRID),
    "silence": list(SILENCE),
    "sample": [name for name, event in GRID.items() if not event.has_auth],
    "failover": ["leader-killed", "leader-cut-8s", "leader-disk-hung", "leader-frozen"],
    "ci": [*FIVE_MEMBER_EVENTS, *HARMLESS_BLIPS, HUNG_FOLLOWER],
}


def select(patterns: list[str]) -> list[str]:
    """Returns the events that belong to one of the groups, or match one of the globs."""
    selected: set[str] = set()
    for pattern in patterns:
        names = GROUPS.get(pattern) or fnmatch.filter(EVENTS, pattern)
        if not names:
            raise SystemExit(f"no event matches {pattern!r}: choose from {' '.join([*GROUPS, *EVENTS])}")
        selected.update(names)
    return [name for name in EVENTS if name in selected]
