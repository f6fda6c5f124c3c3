"""Works out which events a restored edge has already delivered (ADR 0030). No I/O.

A sequence alone does not identify an event, because a restored log reuses numbers. An epoch and a sequence together do.
Each opening of a log starts an epoch with a random name, so two copies of a log have the same events wherever they have
the same epochs. No clock is involved.
"""

from collections.abc import Iterable, Mapping
from typing import Any, Final, NamedTuple

from tidegate_wire.uplink.json_fields import UplinkMessageError

EPOCHS_MAX: Final = 256
"""The most epochs in one `Hello`, over all streams."""

NAME_LENGTH_MAX: Final = 32
OPEN_END: Final = 2**53 - 1
"""The last sequence of an epoch that has not ended. Every JSON parser can hold this number."""


class Epoch(NamedTuple):
    """The events of a stream that one process numbered."""

    name: str
    first: int
    last: int


class StreamLog(NamedTuple):
    """The state of one stream, as sent in a `Hello` that requests a producer id."""

    first_unsent: int
    """According to the log at the start, no event from this sequence on has been sent.

    It is 0 once that has been checked.
    """
    by_device: bool
    epochs: tuple[Epoch, ...]


class Mark(NamedTuple):
    """The last event that the core has acknowledged to a producer in one partition."""

    sequence: int
    offset: int | None
    """The offset of the event's batch, or None if the core has lost it since."""


class Reach(NamedTuple):
    """The progress of one producer in one stream."""

    epochs: tuple[Epoch, ...]
    """The epochs of the producer's log, from the oldest event that was still to be delivered."""
    device_partitions: int
    """With 0, all events go to one partition.

    Otherwise it is the number of partitions, and each event goes to its device's.
    """
    marks: Mapping[int, Mark]
    """The marks by partition."""
    topic_id: str = ""
    """The topic id, which changes when a stream is recreated. It is empty if the core reports none."""
    floors: tuple[int, ...] = ()
    """By partition, an offset that was reached before the producer id was issued. It is empty if that is unknown."""


class Delivered(NamedTuple):
    """A range of the edge's events that the core has: all of them, or those of one partition."""

    first: int
    last: int
    partition: int = 0
    device_partitions: int = 0


class Behind(NamedTuple):
    """Tells an edge, in a `Welcome`, that the core has later events of a stream than its log knows of."""

    reached: int
    """The highest sequence in the core."""
    shared: int
    """Up to here a sequence means the same event in the core and in this log."""
    delivered: tuple[Delivered, ...]


def compare(log: StreamLog, reaches: Iterable[Reach]) -> Behind | None:
    """Compare a log with what the edge's producers have delivered.

    Return None if the log already accounts for all of it.
    """
    own = {epoch.name: epoch for epoch in log.epochs}
    reached = shared = 0
    lasts: dict[tuple[int, int, int], int] = {}
    for reach in reaches:
        common = [
            (max(epoch.first, own[epoch.name].first), min(epoch.last, own[epoch.name].last))
            for epoch in reach.epochs
            if epoch.name in own
        ]
        highest = max((mark.sequence for mark in reach.marks.values()), default=0)
        reached, shared = max((reached, shared), (highest, max((last for _, last in common), default=0)))
        partitions = reach.device_partitions
        if 0 < partitions <= max(reach.marks, default=0):
            continue  # the stream has gained partitions since, so it is unknown which event went where
        for partition, (sequence, offset) in reach.marks.items():
            for first, last in () if offset is None else common:
                key = (first, partition if partitions else 0, partitions)
                lasts[key] = max(lasts.get(key, 0), min(last, sequence))
    if not 0 < log.first_unsent <= reached:
        return None
    delivered = [Delivered(first, last, *where) for (first, *where), last in sorted(lasts.items()) if first <= last]
    return Behind(reached, shared, tuple(delivered))


def read_epochs(values: Any) -> tuple[Epoch, ...]:
    """Epochs from JSON.

    Raises:
        UplinkMessageError: they are not valid epochs.
    """
    if not isinstance(values, list):
        raise UplinkMessageError("epochs are a list")
    return tuple(Epoch(*read_row(value, str, int, int)) for value in values)


def read_logs(fields: Mapping[str, Any]) -> dict[str, StreamLog]:
    """`Hello.logs` from JSON.

    Raises:
        UplinkMessageError: it is something else, or too much.
    """
    logs = {}
    for stream, value in fields.items():
        first_unsent, by_device, epochs = read_row(value, int, bool, list)
        logs[stream] = StreamLog(first_unsent, by_device, read_epochs(epochs))
    if sum(len(log.epochs) or 1 for log in logs.values()) > EPOCHS_MAX:
        raise UplinkMessageError(f"hello: more than {EPOCHS_MAX} epochs")
    return logs


def read_behind(fields: Mapping[str, Any]) -> dict[str, Behind]:
    """`Welcome.behind` from JSON.

    Raises:
        UplinkMessageError: it is something else.
    """
    behind = {}
    for stream, value in fields.items():
        reached, shared, ranges = read_row(value, int, int, list)
        behind[stream] = Behind(reached, shared, tuple(Delivered(*read_row(one, int, int, int, int)) for one in ranges))
    return behind


def read_row(values: Any, *kinds: type) -> list[Any]:
    """Check that a JSON array begins with values of these types. Values that later versions append are ignored.

    Raises:
        UplinkMessageError: it does not.
    """
    row = values[: len(kinds)] if isinstance(values, list) else []
    if tuple(map(type, row)) != kinds:
        raise UplinkMessageError(f"not a list of {', '.join(kind.__name__ for kind in kinds)}")
    for value in row:
        if type(value) is int and not 0 <= value <= OPEN_END:
            raise UplinkMessageError(f"a number is outside 0 to {OPEN_END}")
        if type(value) is str and not (value.isascii() and len(value) <= NAME_LENGTH_MAX):
            raise UplinkMessageError(f"an epoch's name has at most {NAME_LENGTH_MAX} characters of ASCII")
    return row
