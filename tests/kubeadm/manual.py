"""Reads settings and commands from docs/operate/kubernetes.md, so that the test runs what the manual says."""

import re
import textwrap

from lib.common import REPOSITORY, check

PAGE = REPOSITORY / "docs/operate/kubernetes.md"


def blocks(heading: str, count: int) -> list[str]:
    """Returns the code blocks of a section. Fails unless there are `count`, so that a new one cannot go untested."""
    section = re.split(r"\n#{2,3} ", PAGE.read_text().partition(f"\n### {heading}\n")[2])[0]
    found = re.findall(r"^ *```\w+\n(.*?)^ *```$", section, re.MULTILINE | re.DOTALL)
    check(len(found) == count, f"the section {heading!r} of {PAGE} has {len(found)} code blocks instead of {count}")
    return [textwrap.dedent(block) for block in found]


def image_settings() -> dict[str, str]:
    """Returns the fields of `etcd.local` that select the drop-in image."""
    return dict(re.findall(r"^    (\w+): (\S+)$", blocks("Create a cluster", 1)[0], re.MULTILINE))


def image_of(settings: dict[str, str]) -> str:
    return f"{settings['imageRepository']}/etcd:{settings['imageTag']}"
