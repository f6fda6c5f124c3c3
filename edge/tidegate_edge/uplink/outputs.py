"""Defines the actions that the sans-IO window asks the uplink to perform."""

from collections.abc import Mapping
from dataclasses import dataclass, field

from tidegate_wire.identifiers import BatchSequence, ProducerEpoch, ProducerId


@dataclass(frozen=True, slots=True, kw_only=True)
class SendHello:
    """Publish a `Hello`, and pass the answer to `Window.welcome`."""

    session: str
    wants_producer_id: bool
    for_streams: frozenset[str] = frozenset()
    """The streams that will use the producer id. The `Hello` describes the logs of only these."""


@dataclass(frozen=True, slots=True, kw_only=True)
class SendBatch:
    """Publish a recorded batch, and report the broker's PUBACK with `Window.confirmed`."""

    number: int
    is_probe: bool = False
    """Whether to send only the batch's first record, with the same producer id and base sequence."""


@dataclass(frozen=True, slots=True, kw_only=True)
class TakeProducer:
    """Record a producer id, so that it is never taken again. Then call `Window.producer_taken`."""

    producer_id: ProducerId
    producer_epoch: ProducerEpoch
    cluster: str = ""
    """The id of the cluster in which the producer id is valid."""


@dataclass(frozen=True, slots=True, kw_only=True)
class BuildBatchSet:
    """Build batches from a stream's oldest unbatched rows. Then call `Window.batches_built` or `build_failed`."""

    stream: str
    partitions: int
    by_device: bool
    producer_id: ProducerId
    producer_epoch: ProducerEpoch
    base_sequences: Mapping[int, BatchSequence]
    """The base sequence for each partition that this producer has written to. Other partitions begin at 0."""
    target_bytes: int
    """Where to stop adding records, before compression."""
    rows_max: int
    """The most rows to read: enough to fill the batch, and some more."""
    batch_bytes_max: int
    """The largest batch. A single record may fit only after compression."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Settle:
    """Free the rows of a fully answered batch set in one transaction, except those of `returned` batches.

    Then call `Window.settled`.
    """

    cut: int
    returned: frozenset[int] = frozenset()
    refused: Mapping[int, str] = field(default_factory=dict)
    """The reason for each refused batch, by batch number."""
    stored_records: Mapping[int, int] = field(default_factory=dict)
    """For returned batches, by number: how many of their first records the core has anyway."""
    offsets: Mapping[int, int] = field(default_factory=dict, compare=False)
    """Where the core has stored the batches, by number, as far as it has said."""


@dataclass(frozen=True, slots=True, kw_only=True)
class StartRepair:
    """Rewind a stream that now has no batches, or report its loss. Then call `Window.repaired`."""

    stream: str


@dataclass(frozen=True, slots=True, kw_only=True)
class Reconnect:
    """Drop the connection, which is open but makes no progress."""

    reason: str


@dataclass(frozen=True, slots=True, kw_only=True)
class Notice:
    """Log a message for the operator."""

    event: str
    facts: Mapping[str, object]


Output = SendHello | SendBatch | TakeProducer | BuildBatchSet | Settle | StartRepair | Reconnect | Notice
