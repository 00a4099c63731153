"""A watch stream that collects its events."""

from collections.abc import Iterable

from lib.common import check
from lib.rpc import Message

from .pipeline import Fields, Pipeline


class WatchStream:
    """The watches have the IDs 1, 2, ... Their requests are sent at the first wait."""

    def __init__(self, pipeline: Pipeline, watches: Iterable[Fields]) -> None:
        self.pipeline = pipeline
        self.stream = pipeline.open("Watch")
        self.watches = 0
        self.created = 0
        self.events: list[Message] = []
        for watch in watches:
            self.watches += 1
            pipeline.send(self.stream, {"create_request": {**watch, "watch_id": self.watches}})

    def await_events(self, count: int) -> list[Message]:
        """Waits until all watches exist and `count` events have arrived. Returns the events since the last call."""
        while self.created < self.watches or len(self.events) < count:
            response = self.pipeline.receive(self.stream)
            check(not response.canceled, f"a watch was canceled: {response.cancel_reason}")
            self.created += response.created
            self.events += response.events
        events = self.events
        self.events = []
        return events

    def cancel_all(self) -> int:
        """Returns the number of confirmations."""
        ids = range(1, self.watches + 1)
        for watch_id in ids:
            self.pipeline.send(self.stream, {"cancel_request": {"watch_id": watch_id}})
        return sum(self.pipeline.receive(self.stream).canceled for _ in ids)

    def request_progress(self) -> int:
        """Returns the revision that all watches have reached."""
        self.pipeline.send(self.stream, {"progress_request": {}})
        return int(self.pipeline.receive(self.stream).header.revision)
