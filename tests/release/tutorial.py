"""Follows docs/start/tutorial.md on an installed release, and compares each output with the page.

dipperctl's test `tutorial_works_as_written` checks the page more strictly, but only against a build in the repository.
"""

import re
import time
from collections.abc import Callable
from typing import NamedTuple

from lib.common import REPOSITORY, check, fetch, require, wait_for, wait_until

from .system import System, Terminal

PAGE = REPOSITORY / "docs/start/tutorial.md"
WAIT_SECONDS = 120
# The parts of an output that differ between runs.
VARYING = {
    r"[\w.-]+:\d+|\d+(\.\d+){3}": "ADDRESS",
    r"\b[0-9a-f]{11,16}\b": "ID",
    r"\S+/dipperctl-undo-\w+": "PLAN",
    r"\| *(true|false) \| *\d+": "| LEADER | TERM",
    r"^\+[-+]+$": "BORDER",
}


class Step(NamedTuple):
    """A command and its output. The output of the watch has no command."""

    command: str
    output: str


class Leader(NamedTuple):
    endpoint: str
    term: int


def read_steps() -> list[Step]:
    steps = []
    for language, text in re.findall(r"^```(\w*)\n(.*?)^```$", PAGE.read_text(), re.MULTILINE | re.DOTALL):
        check(language in {"console", "sh", "text"}, f"the tutorial has a code block of the unknown kind {language!r}")
        if language == "console":
            steps += [Step(*part.split("\n", 1)) for part in re.split(r"^\$ ", text, flags=re.MULTILINE)[1:]]
        else:
            steps.append(Step(text.strip(), "") if language == "sh" else Step("", text))
    return steps


def start_step() -> Step:
    step = read_steps()[0]
    check("make run" in step.command, f"the tutorial starts with {step.command!r} instead of `make run`")
    return step


def follow(system: System, export: str, process_pattern: Callable[[str], str]) -> None:
    """Takes the steps after `start_step`.

    `export` replaces the page's line of that name. `process_pattern` returns what `pgrep` finds the member at an endpoint by.
    """
    system.check_no_compiler()
    _, shown_export, *steps = read_steps()
    check(shown_export.command.startswith("export "), f"the tutorial's second command is {shown_export.command!r}")
    system.run(export)
    reader = Reader(system, process_pattern)
    reader.await_archive()
    for step in steps:
        reader.take(step)
    check(len(reader.leaders) == 2, "the tutorial no longer shows the leader before and after the kill")
    old, new = reader.leaders
    check(new.term > old.term, f"the kill caused no election: {old}, {new}")
    check(reader.watch and reader.events, "the tutorial no longer shows a watch")


class Reader:
    """Makes the substitutions and the pauses that the page's text asks for."""

    def __init__(self, system: System, process_pattern: Callable[[str], str]) -> None:
        self.system, self.process_pattern = system, process_pattern
        self.endpoints = system.run('echo "$ETCDCTL_ENDPOINTS"').strip().split(",")
        self.watch: Terminal | None = None
        self.events = ""
        self.leaders: list[Leader] = []
        self.pid = ""

    def take(self, step: Step) -> None:
        match step.command.split():
            case []:
                self.await_events(step.output)
            case ["dipperctl", "watch", *_]:
                self.watch = Terminal(self.system, "watch", step.command)
                wait_until("the watch to start", self.has_watch, WAIT_SECONDS)
            case ["dipperctl", "endpoint", "status", *_]:
                wait_for("all members", lambda: self.system.run("dipperctl endpoint health"), WAIT_SECONDS)
                self.await_archive()
                leaders = re.findall(r"(\S+) *\| *true \| *(\d+)", self.compare(step))
                check(len(leaders) == 1, f"the leaders are {leaders}")
                self.leaders.append(Leader(leaders[0][0], int(leaders[0][1])))
            case ["pgrep", *_]:
                pattern = self.process_pattern(self.leaders[-1].endpoint)
                self.pid = self.system.run(re.sub("'.*'", f"'{pattern}'", step.command)).strip()
                check(self.pid.isdigit(), f"pgrep printed {self.pid!r}")
            case ["kill", *_]:
                self.compare(step._replace(command=re.sub(r" \d+;", f" {self.pid};", step.command)))
            case [assignment, *_] if "=$(date" in assignment:
                assert self.watch
                self.watch.interrupt()
                # The time is rounded down to seconds.
                time.sleep(1)
                self.compare(step)
            case ["dipperctl", "snapshot", "list", *_]:
                self.await_archive()
                self.compare(step)
            case _:
                self.compare(step)

    def compare(self, step: Step) -> str:
        """Runs a step's command, and returns its output. On the page, `...` stands for any text."""
        output = self.system.run(step.command)
        pattern = ".*".join(re.escape(part.strip()) for part in masked(step.output).split("..."))
        check(re.fullmatch(pattern, masked(output)), f"`{step.command}` printed\n{output}\ninstead of\n{step.output}")
        return output

    def has_watch(self) -> bool:
        pages = (fetch(f"http://{endpoint}/metrics", None, WAIT_SECONDS, None)[1] for endpoint in self.endpoints)
        return any("\netcd_debugging_mvcc_watcher_total 1\n" in page for page in pages)

    def await_events(self, shown: str) -> None:
        watch = self.watch
        assert watch
        self.events += shown
        wait_for("the events", lambda: require(watch.output() == self.events, f"the watch printed {watch.output()!r}"), WAIT_SECONDS)

    def await_archive(self) -> None:
        (revision,) = re.findall(r'"Revision" : (\d+)', self.system.run("dipperctl get any -w fields"))

        def require_archived() -> None:
            listed = self.system.run("dipperctl snapshot list --from run/archive -w table")
            require(f" to {revision} " in listed, listed)

        wait_for(f"revision {revision} in the archive", require_archived, WAIT_SECONDS)


def masked(output: str) -> str:
    output = re.sub(r"\d{4}-\d\d-\d\dT[\d:.]+Z", "TIME", output)
    for pattern, name in VARYING.items():
        output = re.sub(pattern, name, output, flags=re.MULTILINE)
    return " ".join(output.split())
