"""The checks of a batch that need only its header: size, form, stream and partition. No I/O.

The order of all checks is part of the uplink's contract: size, form, records (`record_checks`), producer id, stream,
partition.
"""

import re
from collections.abc import Iterable
from dataclasses import dataclass
from fnmatch import fnmatchcase
from typing import Final

from tidegate_bridge.kafka.api import INTERNAL_SPEC, TopicSpec
from tidegate_wire.records import HEADER_BYTES, BatchError, BatchHeader, Compression, CorruptBatch, check_batch
from tidegate_wire.records.compression import portable_zstd_bytes
from tidegate_wire.uplink.event import LOSS_STREAM
from tidegate_wire.uplink.messages import Ack, AckError, Batch

_TOPIC_NAME: Final = re.compile(r"[A-Za-z0-9._-]{1,249}")
"""What Kafka allows as a topic's name."""

_FROM_EDGES: Final = frozenset({LOSS_STREAM})
"""The streams named `tidegate.` that edges write themselves; the others are the bridge's own."""

_ALLOWED_REMEMBERED: Final = 1_024


class StreamPolicy:
    """Decides which streams edges may write to, by shell patterns such as `plant-*`."""

    def __init__(self, patterns: Iterable[str], *, partitions: int) -> None:
        self.patterns = tuple(patterns)
        self._partitions = partitions
        self._allowed: set[str] = set()

    def refusal(self, stream: str) -> str | None:
        """Why edges may not write `stream`; None if they may."""
        if stream in self._allowed:
            return None
        if not _TOPIC_NAME.fullmatch(stream) or stream in {".", ".."}:
            return "a stream's name is 1 to 249 letters, digits, '.', '_' and '-'"
        if stream in _FROM_EDGES:
            return None
        if stream.startswith("__"):
            return "stream names that begin with __ are reserved for the core"
        if stream.startswith("tidegate."):
            return "stream names that begin with tidegate. are reserved for Tidegate"
        if not any(fnmatchcase(stream, pattern) for pattern in self.patterns):
            return f"this bridge accepts only the streams {', '.join(self.patterns)}"
        if len(self._allowed) < _ALLOWED_REMEMBERED:
            self._allowed.add(stream)
        return None

    def spec(self, stream: str) -> TopicSpec:
        """Return the settings with which a missing stream is created."""
        return INTERNAL_SPEC if stream in _FROM_EDGES else TopicSpec(partitions=self._partitions, configs={})


MALFORMED: Final = "malformed_batch"
STREAM_NOT_ALLOWED: Final = "stream_not_allowed"
TOO_LARGE: Final = "message_too_large"

TIMESTAMP_MS_MAX: Final = (2**63 - 1) // 1_000_000
"""The year 2262. Neither a Linux clock nor a reader that counts nanoseconds in 64 bits goes further."""


@dataclass(slots=True, kw_only=True)  # a frozen one takes several times as long to make
class CheckedBatch:
    """A well-formed batch with its parsed header."""

    edge: str
    stream: str
    partition: int
    header: BatchHeader
    record_batch: bytes | memoryview
    sent_ms: int
    """When the batch was sent, by the edge's clock."""
    records_bytes: int
    """The size of the records after decompression."""
    converted: bytes | None = None
    """The batch in its stream's codec, if the record checks have prepared that."""
    last_sequence: int = 0
    """The header `sequence` of the last record. It is known once the records are checked."""
    may_have_births: bool = False
    """Whether the records may hold a Sparkplug birth."""
    message_bytes: int = 0
    """The size of the message that the edge sent."""
    generation: int = 0
    """`HeldEdges.generation` when the batch arrived."""

    def ack(self, *, offset: int | None = None, error: AckError | None = None) -> Ack:
        """The answer to this batch."""
        return make_ack(self.stream, self.partition, self.header, offset=offset, error=error)


def make_ack(
    stream: str,
    partition: int,
    header: BatchHeader | None,
    *,
    offset: int | None = None,
    error: AckError | None = None,
) -> Ack:
    """Build an ack, identified by fields of the batch's header. They are -1 if the header can't be read."""
    return Ack(
        stream=stream,
        partition=partition,
        producer_id=-1 if header is None else header.producer_id,
        producer_epoch=-1 if header is None else header.producer_epoch,
        base_sequence=-1 if header is None else header.base_sequence,
        offset=offset,
        error=error,
        records=-1 if header is None else header.record_count,
    )


INTERNAL_ERROR: Final = AckError(
    code="unknown_server_error", reason="the bridge failed on this batch; see the bridge's log", retriable=True
)
"""The answer to a batch that ran into a bug. The edge keeps the batch and sends it again."""


def refuse(code: str, reason: str) -> AckError:
    """Build the error for a batch that will never be accepted."""
    return AckError(code=code, reason=reason, retriable=False)


def try_parse_header(batch: Batch) -> BatchHeader | None:
    """The batch's header, if its first bytes are one; nothing else is checked."""
    try:
        return BatchHeader.parse(batch.record_batch)
    except BatchError:
        return None


def check_form(edge: str, batch: Batch, batch_bytes_max: int, records_bytes_max: int) -> CheckedBatch | AckError:
    """Check the batch's size, and that it is exactly one batch of events from an idempotent producer."""
    size_bytes = len(batch.record_batch)
    if size_bytes > batch_bytes_max:
        return refuse(TOO_LARGE, f"the batch has {size_bytes} bytes; the limit is {batch_bytes_max}")
    try:
        header = check_batch(batch.record_batch)
        _check_header(header)
        payload = memoryview(batch.record_batch)[HEADER_BYTES:]
        records_bytes = portable_zstd_bytes(payload) if header.compression is Compression.ZSTD else len(payload)
    except CorruptBatch as error:
        return refuse("corrupt_message", str(error))
    except BatchError as error:
        return refuse(MALFORMED, str(error))
    if records_bytes > (bytes_max := max(records_bytes_max, batch_bytes_max)):
        reason = f"the batch decompresses to {records_bytes} bytes; the bridge's records_bytes_max is {bytes_max}"
        return refuse(TOO_LARGE, reason)
    return CheckedBatch(
        edge=edge,
        stream=batch.stream,
        partition=batch.partition,
        header=header,
        record_batch=batch.record_batch,
        sent_ms=batch.sent_ms,
        records_bytes=records_bytes,
    )


def _check_header(header: BatchHeader) -> None:
    if header.is_control or header.is_transactional:
        raise BatchError("an edge may not send control or transactional batches")
    if not header.has_producer_id or header.producer_epoch < 0 or header.base_sequence < 0:
        raise BatchError("a batch needs producer id, epoch and base sequence, so that duplicates can be detected")
    if header.record_count == 0 or header.has_gaps:
        raise BatchError(f"{header.record_count} records with a last offset delta of {header.last_offset_delta}")
    if header.attributes not in (Compression.NONE, Compression.ZSTD):
        raise BatchError(f"the batch has the attributes {header.attributes:#x}; an edge may only set the codec zstd")
    if not 0 <= header.base_timestamp_ms <= header.max_timestamp_ms <= TIMESTAMP_MS_MAX:
        raise BatchError("the batch's first and highest timestamp are not in order between the years 1970 and 2262")


def check_stream(batch: CheckedBatch, policy: StreamPolicy) -> AckError | None:
    """Whether edges may write the stream."""
    reason = policy.refusal(batch.stream)
    return None if reason is None else refuse(STREAM_NOT_ALLOWED, reason)


def check_partition(batch: CheckedBatch, partitions: int) -> AckError | None:
    """Whether the stream has the partition."""
    if batch.partition < partitions:
        return None
    return refuse(
        "unknown_topic_or_partition", f"{batch.stream} has {partitions} partitions, not {batch.partition + 1}"
    )
