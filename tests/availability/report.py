"""Prints the results as Markdown."""

from .events import EVENTS
from .judge import RECOVERY_SECONDS_TARGET, Cell, is_worse
from .loads import CLIENTS, TOPOLOGIES

STORES = {"dipper": "Dipper", "etcd": "etcd"}
LEGEND = f"""In parentheses: those sent more than {RECOVERY_SECONDS_TARGET} s after an unplanned fault began.
L: a lease was lost. W: the watch broke. D: a write was executed twice. S: the client stalled. X: a write was lost."""


def print_report(cells: list[Cell]) -> None:
    stores = [store for store in STORES if any(cell.store == store for cell in cells)]
    print(f"\nFailed requests, {' / '.join(STORES[store] for store in stores)}.\n{LEGEND}")
    for topology, title in TOPOLOGIES.items():
        if shown := [cell for cell in cells if cell.topology == topology]:
            print(f"\n### {title}\n")
            print_table(shown, stores)
    print("\n### Errors\n\nTimes are in seconds since the event began. For a request, they say when it was sent.\n")
    for cell in cells:
        print_errors(cell)
    if len(stores) == len(STORES):
        etcd = {cell.label(): cell for cell in cells if cell.store == "etcd"}
        pairs = [(cell, etcd[cell.label()]) for cell in cells if cell.store == "dipper" and cell.label() in etcd]
        worse = [f"- {cell.label()}: {brief(cell)} / {brief(other)}" for cell, other in pairs if is_worse(cell, other)]
        print("\n### Cells in which Dipper is worse than etcd\n\n" + ("\n".join(worse) or "None."))


def print_table(cells: list[Cell], stores: list[str]) -> None:
    texts = {(cell.store, cell.event, cell.client): brief(cell) for cell in cells}
    clients = [client for client in CLIENTS if any(cell.client == client for cell in cells)]
    print("| Event | " + " | ".join(CLIENTS[client].title for client in clients) + " |")
    print("|---" * (len(clients) + 1) + "|")
    for name, event in EVENTS.items():
        if any(cell.event == name for cell in cells):
            row = [" / ".join(texts.get((store, name, client), "-") for store in stores) for client in clients]
            print(f"| {event.title} | {' | '.join(row)} |")


def brief(cell: Cell) -> str:
    text = str(cell.failed())
    if cell.failed() and not EVENTS[cell.event].is_planned:
        text += f" ({cell.failed(RECOVERY_SECONDS_TARGET)})"
    marks = {
        "L": cell.lost_leases,
        "W": cell.watch_breaks,
        "D": cell.repeated_writes,
        "S": not cell.has_recovered,
        "X": cell.lost_writes,
    }
    return " ".join([text, *(mark for mark, applies in marks.items() if applies)])


def print_errors(cell: Cell) -> None:
    if brief(cell) == "0" and cell.slowest_seconds <= RECOVERY_SECONDS_TARGET:
        return
    totals = f"{cell.requests} requests, slowest {cell.slowest_seconds:.2f} s"
    print(f"- {cell.store}, {cell.label()}: {brief(cell)}; {totals}")
    for subject, occurrences in (("", cell.failures), ("lease: ", cell.lost_leases), ("watch: ", cell.watch_breaks)):
        for text, times in occurrences.items():
            when = ", ".join(map(str, times)) if len(times) <= 4 else f"{min(times)} to {max(times)}"
            print(f"  - {len(times)} at {when}: {subject}{text}")
