"""Defines what the monitor can ask of its data source: snapshots, events, traces and a few changes."""

from collections.abc import AsyncIterator, Callable, Collection, Sequence
from dataclasses import dataclass
from enum import StrEnum
from typing import Protocol

from tidegate_admin.observe.state.model import Snapshot
from tidegate_values.event import Event


@dataclass(frozen=True, slots=True, kw_only=True)
class TraceStep:
    """Describes one step of an event from its device to a consumer group."""

    hop: str
    """`device`, `edge`, `uplink`, `bridge`, `core`, `group <name>`."""
    what: str
    at_ms: int | None
    """When the step happened. None means that only whether it happened is known."""
    clock: str
    """Whose clock it is: `device`, `edge`, `bridge`, `core`, `monitor`."""
    done: bool
    detail: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class Trace:
    """Holds the steps of one event through every hop."""

    event: Event
    steps: tuple[TraceStep, ...]


class TailFrom(StrEnum):
    """Names the end of a stream at which reading starts."""

    EARLIEST = "earliest"
    LATEST = "latest"


class Feed(Protocol):
    """Supplies all of the monitor's data. It belongs to one event loop, and `run` works until it is cancelled."""

    @property
    def snapshot(self) -> Snapshot:
        """The newest snapshot; there is one from the start on (`LinkState.CONNECTING`)."""

    def subscribe(self, changed: Callable[[Snapshot], None]) -> Callable[[], None]:
        """Call `changed` on the event loop with each new snapshot, a few times a second.

        Return a function that unsubscribes.
        """

    async def run(self) -> None:
        """Read the cluster until cancelled; errors are states of the snapshot, never raised."""

    def tail(self, stream: str, start: TailFrom) -> AsyncIterator[Sequence[Event]]:
        """Yield a stream's events in lists as they arrive. It reconnects by itself, and waits for a slow reader."""

    def history(self, stream: str, since_ms: int | None) -> AsyncIterator[Sequence[Event]]:
        """Yield a stream's events from a time on, and then follow the stream.

        Without `since_ms`, begin with the most recent events, and skip ahead whenever the reader falls far behind.
        """

    def watch_edges(self, edges: Collection[str]) -> None:
        """Ask for frequent status reports from these edges only. Until the first call, the worst ten are asked."""

    async def trace(self, event: Event) -> Trace:
        """Read when an event passed each hop."""

    def follow_commands(self) -> None:
        """Include commands in the snapshots from now on. That reads all the commands that the core has."""

    async def send_command(self, edge: str, device: str, payload: str, expires_s: float) -> str:
        """Give a command to the core; returns what was done, in words.

        Raises:
            TidegateError: it was refused, with the reason.
        """

    async def reset_offsets(self, group: str, stream: str, to: TailFrom) -> str:
        """Move an empty group to the start or the end of a stream; returns what was done, in words.

        Raises:
            TidegateError: it was refused, with the reason.
        """

    async def move_leader(self, stream: str, partition: int, node_id: int) -> str:
        """Have another node lead a partition; returns what was done, in words.

        Raises:
            TidegateError: it was refused, with the reason.
        """
