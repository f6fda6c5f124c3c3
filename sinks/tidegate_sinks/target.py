"""The interface between the runner and a destination."""

import ipaddress
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Literal, NamedTuple, Protocol

from tidegate import Event, StreamPartition
from tidegate.checkpoint import Checkpoint
from tidegate.errors import UnreachableError
from tidegate.gap import Gap
from tidegate.sink_report import SinkNotice
from tidegate_runtime.container_volume import lasting_host_name

StartOffset = int | Literal["earliest", "latest"]


class TargetUnavailableError(UnreachableError):
    """The destination is down, or can't take data for now. The runner repeats the call until it succeeds."""


class NothingAcceptedError(TargetUnavailableError):
    """The destination refuses an event, and has accepted no other one since. So the event may not be to blame.

    The runner repeats the call, and from time to time with a longer batch, whose later events can settle the question.
    """


class OffsetsRewoundError(Exception):
    """The destination lost data that it had confirmed. The runner asks it again where to start."""


class Source(NamedTuple):
    """A stream on one cluster. Offsets are only valid for one source, because a recreated stream reuses them."""

    stream: str
    cluster_id: str
    stream_id: str
    """Kafka's topic id. It is empty before Apache Kafka 2.8."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Batch:
    """Events to write, in order within each partition."""

    events: Sequence[Event]
    sources: Mapping[str, Source]
    """By stream name."""
    next_offsets: Mapping[StreamPartition, int]
    """Where each partition continues after this batch. It also passes offsets that hold no event."""
    filtered: Sequence[Event] = ()
    """The events that were read with these, and match no topic filter. They are not written, and are not missing."""
    gaps: Sequence[Gap] = ()
    """The offsets before `next_offsets` whose events the consumer could not get."""
    checkpoints: Mapping[StreamPartition, str] = field(default_factory=dict)
    """`next_offsets` with their evidence."""
    upcoming: Callable[[], Awaitable[Sequence[Event]]] | None = None
    """Reads the events that the next batch will probably have. The call has to end before `Target.write` does."""


@dataclass(slots=True)
class Counts:
    """What a target did with the events since the sink started."""

    written: int = 0
    duplicates: int = 0
    rejected: int = 0
    outdated: int = 0
    """Not published, because their Message Expiry Interval had passed."""
    looped: int = 0
    """Not published, because they are the sink's own messages, which came back through an edge."""


class Target(Protocol):
    """A destination. Any call may raise `TargetUnavailableError`, and must then be safe to repeat.

    Any other `TidegateError` means that an operator has to act, and makes the sink exit. A target sets an event aside
    only if the destination refuses it both before and after accepting a control, which is another event.
    """

    counts: Counts

    @property
    def name(self) -> str:
        """The destination for logs, without secrets."""

    @property
    def identity(self) -> str:
        """Text that differs between any two destinations. The default consumer group is derived from it."""

    async def check(self) -> str:
        """Test the destination without leaving data in it, and describe it in a few words."""

    async def open(self) -> None:
        """Connect, and create what is missing."""

    async def start_offsets(
        self, partitions: Sequence[StreamPartition], sources: Mapping[str, Source]
    ) -> Mapping[StreamPartition, StartOffset]:
        """Where to start newly assigned partitions. A partition that is left out starts at the group's offset."""

    async def checkpoint(self, partition: StreamPartition, source: Source, offset: int) -> Checkpoint:
        """Return an offset from `start_offsets`, with what the destination knows of the events before it."""

    async def rewind(self, offsets: Mapping[StreamPartition, int], sources: Mapping[str, Source]) -> None:
        """Lower the stored offsets, because the core has other events there now. All stored events stay."""

    async def write(self, batch: Batch) -> None:
        """Return when the destination has stored the batch."""

    def notices(self) -> Sequence[SinkNotice]:
        """What needs attention now, the most important first. It does no I/O."""

    async def close(self) -> None:
        """Release the connections."""


def global_host(host: str) -> str:
    """This machine's name if `host` is local, so that the local destinations of two machines have two identities."""
    try:
        is_local = ipaddress.ip_address(host).is_loopback
    except ValueError:
        is_local = host in {"", "localhost"} or host.startswith("/")
    return lasting_host_name("sink") if is_local else host
