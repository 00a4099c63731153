"""Prints the results as Markdown."""

from collections.abc import Callable, Iterable

from .catalog import EVENTS
from .judge import LATE_EVENT, RECOVERY_SECONDS_TARGET, SLOW_SECONDS_TARGET, Cell
from .loads import CLIENTS, SILENCE_TOPOLOGIES, TOPOLOGIES

STORES = {"dipper": "Dipper", "etcd": "etcd"}
LEGEND = f"""Of several runs, the one with the most failures is shown.
In parentheses: those sent more than {RECOVERY_SECONDS_TARGET} s after a fault of five members began.
L: a lease was lost. W: watches or lock requests ended. w: the busy watch was late. D: writes were executed twice.
S: the client stalled. X: a write was lost."""
TIMINGS: dict[str, Callable[[Cell], str]] = {
    f"Failed after {SLOW_SECONDS_TARGET} s": lambda cell: str(cell.failed(SLOW_SECONDS_TARGET)),
    "Last failure, s": lambda cell: f"{max(map(max, cell.failures.values())):.1f}" if cell.failures else "-",
    "Leader changes": lambda cell: str(cell.leader_changes),
    "Final put, ms": lambda cell: "-" if cell.final_write_ms is None else str(cell.final_write_ms),
    "No write, s": lambda cell: f"{cell.write_gap_seconds:.1f}",
    "Slowest, s": lambda cell: f"{cell.slowest_seconds:.1f}",
}
SILENCE_COLUMNS: dict[str, Callable[[Cell], str]] = {
    "Failed": lambda cell: str(cell.failed()),
    "Last failure, s": TIMINGS["Last failure, s"],
    "Silent watch, s": lambda cell: f"{cell.watch_gap_seconds:.1f}",
    "Elections lost": lambda cell: str(cell.lost_elections),
    "Cuts": lambda cell: str(cell.cuts) if cell.topology == "guard" else "-",
}


class Results:
    def __init__(self, cells: list[Cell]) -> None:
        self.stores = [store for store in STORES if any(cell.store == store for cell in cells)]
        ranked = sorted(cells, key=lambda cell: (cell.failed(), cell.ended_watches(), len(cell.lost_leases)))
        self.worst = {(cell.store, cell.event, cell.client, cell.topology): cell for cell in ranked}

    def text(self, event: str, client: str, topology: str, describe: Callable[[Cell], str]) -> str:
        """Describes a cell for each store. Returns "" if none ran it."""
        cells = [self.worst.get((store, event, client, topology)) for store in self.stores]
        return " / ".join(describe(cell) if cell else "-" for cell in cells) if any(cells) else ""


def print_report(cells: list[Cell]) -> None:
    print("\n### Errors\n\nTimes are in seconds since the event began. For a request, they say when it was sent.\n")
    for cell in cells:
        print_errors(cell)
    results = Results(cells)
    print(f"\nFailed requests, {' / '.join(STORES[store] for store in results.stores)}. {LEGEND}")
    print_five_members(results)
    print_grid(results)
    print_silence(results)
    slow = [cell for cell in cells if EVENTS[cell.event].has_one_slow_member and cell.topology == "all"]
    if slow := [cell for cell in slow if cell.store == "dipper"]:
        print(f"\n### Dipper with one slow member: failed requests sent after {SLOW_SECONDS_TARGET} s (target: 0)\n")
        missed = [f"- {cell.label()}: {late}" for cell in slow if (late := cell.failed(SLOW_SECONDS_TARGET))]
        print("\n".join(missed) or "None.")


def print_five_members(results: Results) -> None:
    for topology, title in TOPOLOGIES.items():
        rows = {
            event.title: [results.text(name, client, topology, brief) for client in CLIENTS]
            for name, event in EVENTS.items()
            if not event.is_grid and not event.is_about_silence
        }
        print_table(f"Five members: {title}", (client.title for client in CLIENTS.values()), rows)


def print_grid(results: Results) -> None:
    failures, timings = {}, {}
    for name, event in EVENTS.items():
        for client in CLIENTS if event.is_grid else ():
            title = event.title if client == "go" else f"{event.title} ({CLIENTS[client].title})"
            failures[title] = [results.text(name, client, topology, brief) for topology in TOPOLOGIES]
            timings[title] = [results.text(name, client, "all", describe) for describe in TIMINGS.values()]
    clean = " / ".join("0" for _ in results.stores)
    harmless = [title for title, row in failures.items() if set(row) - {""} == {clean}]
    rows = {title: row for title, row in failures.items() if title not in harmless}
    if harmless:
        rows[f"{len(harmless)} without any harm"] = failures[harmless[0]]
    print_table("The grid", TOPOLOGIES.values(), rows)
    print_table("The grid: timings with all endpoints", TIMINGS, timings)


def print_silence(results: Results) -> None:
    for topology, title in SILENCE_TOPOLOGIES.items():
        rows = {
            event.title: [results.text(name, "go-apiserver", topology, column) for column in SILENCE_COLUMNS.values()]
            for name, event in EVENTS.items()
            if event.is_about_silence
        }
        print_table(f"The API server's settings: {title}", SILENCE_COLUMNS, rows)


def print_table(title: str, headings: Iterable[str], rows: dict[str, list[str]]) -> None:
    """Prints the rows and columns that are not empty."""
    columns = {index: heading for index, heading in enumerate(headings) if any(row[index] for row in rows.values())}
    if not columns:
        return
    print(f"\n### {title}\n\n| Event | {' | '.join(columns.values())} |")
    print("|---" * (len(columns) + 1) + "|")
    for name, row in rows.items():
        if any(row):
            print(f"| {name} | {' | '.join(row[index] for index in columns)} |")


def brief(cell: Cell) -> str:
    text, event = str(cell.failed()), EVENTS[cell.event]
    if cell.failed() and not event.is_planned and not event.is_grid:
        text += f" ({cell.failed(RECOVERY_SECONDS_TARGET)})"
    marks = {
        "L": cell.lost_leases,
        f"W{cell.ended_watches()}": cell.ended_watches(),
        "w": LATE_EVENT in cell.watch_breaks,
        f"D{cell.repeated_writes}": cell.repeated_writes,
        "S": not cell.has_recovered,
        "X": cell.lost_writes,
    }
    return " ".join([text, *(mark for mark, applies in marks.items() if applies)])


def print_errors(cell: Cell) -> None:
    if brief(cell) == "0" and (EVENTS[cell.event].is_grid or cell.slowest_seconds <= RECOVERY_SECONDS_TARGET):
        return
    totals = f"{cell.requests} requests, slowest {cell.slowest_seconds:.2f} s"
    print(f"- {cell.store}, {cell.label()}: {brief(cell)}; {totals}")
    subjects = {"": cell.failures, "lease: ": cell.lost_leases, "watch: ": cell.watch_breaks | cell.ended_waiters}
    for subject, occurrences in subjects.items():
        for text, times in occurrences.items():
            when = ", ".join(map(str, times)) if len(times) <= 4 else f"{min(times)} to {max(times)}"
            print(f"  - {len(times)} at {when}: {subject}{text}")
