"""Provides a feed that a test controls.

It shows the snapshots that it is given, and records the changes that it is asked to make.
"""

import asyncio
from collections.abc import AsyncIterator, Callable, Sequence

from tidegate_admin.observe.state.feed import TailFrom, Trace
from tidegate_admin.observe.state.model import Snapshot
from tidegate_values.event import Event
from tidegate_wire.errors import TidegateError


class FakeFeed:
    """Implements `tidegate_admin.observe.state.feed.Feed`."""

    def __init__(
        self, picture: Snapshot, *, events: Sequence[Sequence[Event]] = (), trace: Trace | None = None
    ) -> None:
        self._picture = picture
        self._listeners: list[Callable[[Snapshot], None]] = []
        self._events = events
        self._trace = trace
        self.changes: list[tuple[str, ...]] = []
        """What was asked for: `("reset", group, stream, to)`, `("move", stream, partition, node)`."""
        self.stored: list[Event] = []
        """The events that `history` yields."""
        self.histories: list[tuple[str, int | None]] = []
        self.watched: list[str] = []
        self.refusal = ""
        """If set, every change is refused with these words."""

    @property
    def snapshot(self) -> Snapshot:
        return self._picture

    def show(self, picture: Snapshot) -> None:
        """A new picture comes."""
        self._picture = picture
        for changed in list(self._listeners):
            changed(picture)

    def subscribe(self, changed: Callable[[Snapshot], None]) -> Callable[[], None]:
        self._listeners.append(changed)
        return lambda: self._listeners.remove(changed)

    async def run(self) -> None:
        await asyncio.get_running_loop().create_future()

    async def tail(self, stream: str, start: TailFrom) -> AsyncIterator[Sequence[Event]]:
        for events in self._events:
            yield events
        await asyncio.get_running_loop().create_future()

    async def history(self, stream, since_ms):
        self.histories.append((stream, since_ms))
        yield [event for event in self.stored if event.stream == stream and event.event_time_ms >= (since_ms or 0)]
        await asyncio.get_running_loop().create_future()

    def watch_edges(self, edges):
        self.watched = list(edges)

    async def trace(self, event: Event) -> Trace:
        if self._trace is None:
            raise TidegateError("no trace in this test")
        return self._trace

    async def reset_offsets(self, group: str, stream: str, to: TailFrom) -> str:
        self._refuse()
        self.changes.append(("reset", group, stream, to.value))
        return f"group {group} reads {stream} from its {'start' if to is TailFrom.EARLIEST else 'end'} now"

    async def move_leader(self, stream: str, partition: int, node_id: int) -> str:
        self._refuse()
        self.changes.append(("move", stream, str(partition), str(node_id)))
        return f"node {node_id} leads {stream}-{partition} now"

    def follow_commands(self) -> None:
        """Its pictures have them anyway."""

    async def send_command(self, edge: str, device: str, payload: str, expires_s: float) -> str:
        self._refuse()
        self.changes.append(("command", edge, device, payload, str(expires_s)))
        return "the core has it"

    def _refuse(self) -> None:
        if self.refusal:
            raise TidegateError(self.refusal)
