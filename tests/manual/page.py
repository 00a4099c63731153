"""Reads commands and settings from the manual, and remembers which sections the test has used."""

import re
import textwrap

from lib.common import REPOSITORY, check


class Page:
    def __init__(self, name: str) -> None:
        self.name = f"docs/{name}.md"
        self.text = (REPOSITORY / self.name).read_text()
        parts = re.split(r"^##+ (.*)\n", self.text, flags=re.MULTILINE)
        self.sections = dict(zip(["the introduction", *parts[1::2]], parts[::2], strict=True))
        self.unused = {heading for heading, text in self.sections.items() if "```" in text}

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


DEPLOY, BACKUP, MOVE = PAGES = Page("deploy"), Page("backup"), Page("move")
