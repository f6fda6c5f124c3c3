"""Decides whether data is still loading, so that no screen presents what it has not read as nothing."""

from collections.abc import Sequence
from typing import Final, NamedTuple

from tidegate_admin.observe.state.causes import NEEDED
from tidegate_admin.observe.state.model import Freshness, LinkState, Snapshot, Source, StreamView
from tidegate_tui.text import safe_text
from tidegate_values.event import Event

NO_ANSWER: Final = "the core does not answer"
QUIET_TICKS_MAX: Final = 5
"""A stream that has answered also counts as read after such a pause, because its last offsets may hold no event."""


class Unread(NamedTuple):
    """Describes data that has not been read to its end yet. Without an error, it is loading."""

    error: str = ""
    waiting: str = "Reading from the core."

    @property
    def word(self) -> str:
        """The state in one word."""
        return "unknown" if self.error else "loading"

    def title(self, noun: str) -> str:
        """Return the words that replace a count of zero."""
        return f"{noun.capitalize()} unknown" if self.error else f"Loading {noun} ..."

    @property
    def reason(self) -> str:
        """The sentence that replaces an empty list."""
        return f"Not read: {safe_text(self.error).removesuffix('.')}." if self.error else self.waiting


def unread_of_present(snapshot: Snapshot, *sources: Source) -> Unread | None:
    """Like `unread_of`, for a summary. It leaves out the sources whose streams the cluster does not have."""
    return unread_of(snapshot, *(one for one in sources if NEEDED.get(one) not in snapshot.link.missing_streams))


def unread_of(snapshot: Snapshot, *sources: Source) -> Unread | None:
    """Return None if each of the sources has been read at least once."""
    states = (snapshot.freshness.get(source, Freshness()) for source in sources)
    errors = [one.error for one in states if one.read_at_ms is None]
    if not errors:
        return None
    if snapshot.link.state is LinkState.LOST:
        return Unread(NO_ANSWER)
    if snapshot.link.state is LinkState.CONNECTING and not any(errors):
        return Unread(waiting=f"Connecting to {safe_text(snapshot.link.core, 60)} ...")
    return Unread(next(filter(None, errors), ""))


class StreamProgress:
    """Tracks whether a reader has reached the end that its stream had when it began."""

    def __init__(self, stream: StreamView) -> None:
        filled = (one for one in stream.partitions if one.high_watermark > one.log_start)
        self._ends = {one.partition: one.high_watermark for one in filled}
        self._quiet_ticks: int | None = None

    @property
    def is_loading(self) -> bool:
        """Whether stored events are still to come."""
        return bool(self._ends)

    def add(self, events: Sequence[Event]) -> None:
        """Record that these events were read."""
        self._quiet_ticks = 0
        for event in events if self._ends else ():
            if event.offset + 1 >= self._ends.get(event.partition, 0):
                self._ends.pop(event.partition, None)

    def tick(self) -> None:
        """Record that about a second has passed while the core was reachable."""
        if self._quiet_ticks is not None:
            self._quiet_ticks += 1
            if self._quiet_ticks >= QUIET_TICKS_MAX:
                self._ends.clear()
