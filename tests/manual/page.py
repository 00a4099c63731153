"""Reads commands and settings from the manual, and remembers which sections the test has used."""

import re
import textwrap
from collections.abc import Collection

from lib.common import REPOSITORY, check


class Page:
    def __init__(self, name: str, left_out: Collection[str] = ()) -> None:
        """`left_out` has the headings of the sections whose code this test does not run."""
        self.name = f"docs/operate/{name}.md"
        self.text = (REPOSITORY / self.name).read_text()
        parts = re.split(r"^##+ (.*)\n", self.text, flags=re.MULTILINE)
        self.sections = dict(zip(["the introduction", *parts[1::2]], parts[::2], strict=True))
        check(len(self.sections) == len(parts[::2]), f"{self.name} has two sections with the same heading")
        with_code = {heading for heading, text in self.sections.items() if "```" in text}
        check(with_code.issuperset(left_out), f"{self.name} has no code under one of {sorted(left_out)}")
        self.unused = with_code.difference(left_out)

    def blocks(self, heading: str, count: int) -> list[str]:
        """Returns a section's code blocks. Fails unless there are `count`, so that a new one cannot go untested."""
        found = re.findall(r"^ *```(\w*)\n(.*?)^ *```$", self.sections.get(heading, ""), re.MULTILINE | re.DOTALL)
        check(len(found) == count, f"{heading!r} in {self.name} has {len(found)} code blocks instead of {count}")
        self.unused.discard(heading)
        return [commands(text) if language == "console" else textwrap.dedent(text) for language, text in found]

    def block(self, heading: str) -> str:
        return self.blocks(heading, 1)[0]

    def inline(self, start: str) -> str:
        """Returns the one code span that begins with `start`."""
        found: list[str] = re.findall(rf"`({re.escape(start)}[^`]*)`", self.text)
        check(len(found) == 1, f"{self.name} has `{start}...` {len(found)} times instead of once")
        return found[0]

    def check_all_used(self) -> None:
        check(not self.unused, f"no test runs the code of {sorted(self.unused)} in {self.name}")


def commands(transcript: str) -> str:
    """Removes the prompts and the output from a transcript."""
    return "\n".join(re.findall(r"^ *\$ (.*)", transcript.replace("\\\n", ""), re.MULTILINE))


# The packages suite runs upgrade.md with a real package, and the tests of `dipperctl undo` run undo.md.
DEPLOY = Page("deploy")
MEMBERSHIP = Page("membership", left_out=["Diverged data"])
BACKUP = Page("backup", left_out=["Set up encryption", "Decrypt a backup"])
RESTORE = Page("restore")
RECOVER = Page("recover", left_out=["Recover a lost quorum"])
STANDBY = Page("standby")
MOVE = Page("migrate", left_out=["Replace etcd's image or package"])
# tests/kubernetes passes the API servers' flag.
SPLIT = Page("split", left_out=["Prepare an API server"])
PAGES = DEPLOY, MEMBERSHIP, BACKUP, RESTORE, RECOVER, STANDBY, MOVE, SPLIT
