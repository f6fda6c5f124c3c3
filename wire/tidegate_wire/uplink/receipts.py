"""The messages by which an edge and its bridge check that the core still has what it acknowledged (ADR 0054). No I/O.

edge --Hello.receipts--> bridge --> core
edge <--Welcome.verdicts-- bridge

A core that is rolled back loses the end of each partition. So the edge first sends only its newest receipt for each
partition, with one sample. If that one is short, it repeats the handshake with all receipts and samples.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from enum import StrEnum
from typing import Any, Final, NamedTuple, Self

from tidegate_wire.records import SEQUENCE_MAX
from tidegate_wire.uplink.json_fields import UplinkMessageError, from_json, get, to_json
from tidegate_wire.uplink.resumption import read_row

SAMPLES_MAX: Final = 4_096
"""The most receipts and samples together in one `Hello`. That is less than 100 kB."""

CHECK_AGAIN: Final = "check_receipts"
"""The code of a retriable `AckError`: the partition may have been rolled back since the edge's last handshake."""

RESEND_HANDLER: Final = "resend"
"""The topic of the command that releases a withheld resend.

Its payload is `{"streams": [...]}`, where an empty list means all. The answer is `{"events": {stream: count}}`.
"""


_SEQUENCES: Final = SEQUENCE_MAX + 1


class Sample(NamedTuple):
    """Where the core stored one of a producer's batches."""

    records_before: int
    """How many records the producer had written to the partition before. Modulo 2**31, it is the base sequence."""
    offset: int


class Receipt(NamedTuple):
    """What the core has acknowledged to one producer id in one partition."""

    partition: int
    producer_id: int
    records: int
    """How many records, counted from the producer's first. With 0, the producer only has batches in flight."""
    samples: tuple[Sample, ...] = ()
    """Some of the batches, oldest first. The last is the newest batch whose offset the edge has learned."""


class StreamReceipts(NamedTuple):
    """An edge's receipts for one stream."""

    topic_id: str
    """The topic id that the stream had then, from `Welcome.topic_ids`. It is empty if the core reports none."""
    receipts: tuple[Receipt, ...]


class Shortfall(StrEnum):
    """Why the core lacks what it had acknowledged."""

    ROLLED_BACK = "rolled_back"
    """The cluster was restored from a backup or a snapshot, or has lost its data."""
    OTHER_CLUSTER = "other_cluster"
    """The bridge writes to another cluster, and no move to it was recorded."""
    DELETED = "deleted"
    """The stream was deleted. Events are only resent at an operator's command."""
    MOVED = "moved"
    """The gateway has moved to another cluster as planned. Nothing is lost, and the receipts no longer apply."""


UNKNOWN: Final = -1
"""In `ReceiptAnswer.held`: the bridge can't find out."""
NEEDS_SAMPLES: Final = -2
"""In `ReceiptAnswer.held`: records are missing, and the bridge needs earlier samples to find out how many."""


class ReceiptAnswer(NamedTuple):
    """A bridge's answer to the receipts of one stream. A `Welcome` leaves it out if all of them hold exactly."""

    held: tuple[int, ...]
    """For each receipt, how many of the producer's first records the partition has, or had before retention.

    It exceeds `Receipt.records` if batches in flight were stored. In doubt it is too low, never too high.
    """
    cause: str = Shortfall.ROLLED_BACK
    """A `Shortfall`. A later version may send others, which count as `DELETED`."""
    reason: str = ""
    """If a number is `UNKNOWN`: why, and what the operator can do."""


class Check(StrEnum):
    """What an edge's last check of one stream found. A status report leaves it out if the check has passed."""

    PENDING = "pending"
    """The receipts have not been checked on this connection, or the missing events are still being worked out."""
    UNKNOWN = "unknown"
    """The bridge can't find out whether the core has everything."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Resend:
    """The repair of one stream after a loss in the core. It is reported until a day after it has ended.

    Each missing event is in exactly one of `returned`, `waiting`, `withheld` and `lost`. A further loss before the end
    adds to the same repair.
    """

    stream: str
    cause: str
    """The `Shortfall`."""
    noticed_ms: int
    """When the edge last noticed a loss (Unix time)."""
    returned: int = 0
    """The events that the core has acknowledged again."""
    waiting: int = 0
    """The events that the edge still has to resend by itself."""
    withheld: int = 0
    """The events that the edge has, and only resends at an operator's command. They are in a loss record."""
    withheld_reason: str = ""
    lost: int = 0
    """The events that the edge no longer has. They are in a loss record."""
    held_ms: int = 0
    """The core still had an event that was received at this time or later, so its backup or snapshot is not older."""
    lost_ms: int = 0
    """The core had acknowledged such an event, so the loss is not older. Both times are 0 if they are not known."""

    @property
    def missing(self) -> int:
        """How many events the core had lost."""
        return self.returned + self.waiting + self.withheld + self.lost

    @classmethod
    def from_fields(cls, fields: Any) -> Self:
        """Read the JSON object.

        Raises:
            UplinkMessageError: it is something else.
        """
        names = ("returned", "waiting", "withheld", "lost", "held_ms", "lost_ms")
        numbers = {name: get(fields, name, int, 0) for name in names}
        return cls(
            stream=get(fields, "stream", str),
            cause=get(fields, "cause", str),
            noticed_ms=get(fields, "noticed_ms", int),
            withheld_reason=get(fields, "withheld_reason", str, ""),
            **numbers,
        )


CHECK_REQUEST: Final = to_json({CHECK_AGAIN: True})
"""Asks an edge to repeat its handshake. It uses the `welcome` topic, and is only for edges that offered receipts."""


def count_near(sequence: int, records: int) -> int:
    """Return the count of records that is nearest to `records`, and equals `sequence` modulo 2**31."""
    count = records + (sequence - records + _SEQUENCES // 2) % _SEQUENCES - _SEQUENCES // 2
    return count if count >= 0 else count + _SEQUENCES


def is_check_request(payload: bytes | memoryview) -> bool:
    """Whether a message on the `welcome` topic is `CHECK_REQUEST`.

    Raises:
        UplinkMessageError: it is not a JSON object.
    """
    return from_json(payload, "welcome").get(CHECK_AGAIN) is True


def read_receipts(fields: Mapping[str, Any]) -> dict[str, StreamReceipts]:
    """`Hello.receipts` from JSON.

    Raises:
        UplinkMessageError: it is something else, or too much.
    """
    streams = {}
    for stream, value in fields.items():
        topic_id, rows = read_row(value, str, list)
        streams[stream] = StreamReceipts(topic_id, tuple(map(_read_receipt, rows)))
    if sum(1 + len(one.samples) for stream in streams.values() for one in stream.receipts) > SAMPLES_MAX:
        raise UplinkMessageError(f"hello: more than {SAMPLES_MAX} receipts and samples")
    return streams


def _read_receipt(row: Any) -> Receipt:
    partition, producer_id, records, samples = read_row(row, int, int, int, list)
    return Receipt(partition, producer_id, records, tuple(Sample(*read_row(one, int, int)) for one in samples))


def read_verdicts(fields: Mapping[str, Any]) -> dict[str, ReceiptAnswer]:
    """`Welcome.verdicts` from JSON.

    Raises:
        UplinkMessageError: it is something else.
    """
    verdicts = {}
    for stream, row in fields.items():
        if not isinstance(row, list) or tuple(map(type, row[:3])) != (list, str, str):
            raise UplinkMessageError("welcome: a verdict is a list of numbers, a cause and a reason")
        if any(type(held) is not int or held < NEEDS_SAMPLES for held in row[0]):
            raise UplinkMessageError("welcome: a verdict has a wrong number of records")
        verdicts[stream] = ReceiptAnswer(tuple(row[0]), row[1], row[2])
    return verdicts
