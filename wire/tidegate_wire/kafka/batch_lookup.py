"""Defines the request with which a bridge asks the built-in core whether it still has a batch (ADR 0054). No I/O.

A bridge may not read events, so the answer has only numbers from the batch's header and from the producer's state.
On Apache Kafka the bridge fetches the batch instead. Both use `identify`, so they judge a batch by the same rule.
"""

import struct
from collections.abc import Sequence
from contextlib import suppress
from enum import IntEnum
from typing import Final, NamedTuple

from tidegate_wire.kafka.messages import ErrorCode, MessageError
from tidegate_wire.records import BatchError, BatchHeader, read_records

LOOKUP_API: Final = 31_000
"""Far above Kafka's own API keys. The only version is 0."""

BRIDGE_CLIENT_ID: Final = "tidegate-bridge"
"""The core advertises the request only to this client id, so that no other client meets an unknown API key."""

PROBES_MAX: Final = 1_000
"""The most probes in one request."""

NONE: Final = -1

_REQUEST: Final = struct.Struct(">ihhih")  # frame length, API key, version, correlation id, length of the client id
_RESPONSE: Final = struct.Struct(">ii")  # frame length, correlation id
_PROBE: Final = struct.Struct(">iqqi?HH")  # the numbers of `Probe`, and the lengths of its two names
_LOCATION: Final = struct.Struct(">hBiiiqi")


class Probe(NamedTuple):
    """Asks for one of an edge's batches."""

    stream: str
    edge: str
    partition: int
    producer_id: int
    offset: int
    """Where the batch was stored. With `NONE`, the probe asks only for the producer's state."""
    base_sequence: int = NONE
    """With `NONE`, any batch of the producer at that offset will do."""
    is_owner: bool = False
    """Whether the cluster has recorded the producer id as this edge's. Otherwise the records must name the edge."""


class Place(IntEnum):
    """What has become of a batch."""

    UNSEEN = 0
    """The probe names no offset, or the partition reaches that offset and the bridge may not read it."""
    PRESENT = 1
    DELETED = 2
    """Retention, compaction or a repair has removed the records at that offset."""
    LOST = 3
    """The partition ends before the offset, has jumped over it, or has another batch there."""


class Location(NamedTuple):
    """The answer to a probe."""

    error: ErrorCode = ErrorCode.none
    place: Place = Place.UNSEEN
    base_sequence: int = NONE
    record_count: int = 0
    """Like `base_sequence`, it is known only of a batch that is present."""
    next_sequence: int = NONE
    """The sequence after the producer's last committed batch, if the built-in core remembers the producer."""
    last_offset: int = NONE
    """The offset of that last batch."""
    read_bytes: int = 0
    """How much of the log was read for the answer."""


def identify(probe: Probe, batches: bytes | memoryview) -> Location:
    """Judge what a read at the probe's offset has returned. The offset must be between the log's start and end."""
    try:
        header = BatchHeader.parse(batches)
    except BatchError:
        return Location(place=Place.DELETED)
    is_filler = header.producer_id < 0 and not header.record_count
    if header.base_offset > probe.offset or is_filler:
        return Location(place=Place.DELETED, read_bytes=len(batches))
    is_same = (header.base_offset, header.producer_id) == (probe.offset, probe.producer_id)
    is_same = is_same and probe.base_sequence in (NONE, header.base_sequence)
    if not is_same or not (probe.is_owner or not header.record_count or _names_edge(batches, probe.edge)):
        return Location(place=Place.LOST, read_bytes=len(batches))
    record_count = header.last_offset - header.base_offset + 1  # compaction may have removed some of them
    return Location(ErrorCode.none, Place.PRESENT, header.base_sequence, record_count, read_bytes=len(batches))


def _names_edge(batch: bytes | memoryview, edge: str) -> bool:
    with suppress(BatchError):
        for record in read_records(batch):
            return (b"edge", edge.encode()) in record.headers
    return False


def encode_probes(probes: Sequence[Probe], correlation_id: int) -> bytes:
    """Return a request as a whole frame."""
    parts = [BRIDGE_CLIENT_ID.encode()]
    for probe in probes:
        stream, edge = probe.stream.encode(), probe.edge.encode()
        parts += _PROBE.pack(*probe[2:], len(stream), len(edge)), stream, edge
    body = b"".join(parts)
    return _REQUEST.pack(_REQUEST.size - 4 + len(body), LOOKUP_API, 0, correlation_id, len(parts[0])) + body


def decode_probes(body: memoryview) -> list[Probe]:
    """Read what follows a request's header.

    Raises:
        MessageError: it is malformed, or has too many probes.
    """
    probes: list[Probe] = []
    at = 0
    try:
        while at < len(body) and len(probes) < PROBES_MAX:
            *numbers, stream_bytes, edge_bytes = _PROBE.unpack_from(body, at)
            start = at + _PROBE.size
            middle, at = start + stream_bytes, start + stream_bytes + edge_bytes
            probes.append(Probe(str(body[start:middle], "utf-8"), str(body[middle:at], "utf-8"), *numbers))
    except (struct.error, UnicodeDecodeError) as error:
        raise MessageError(f"not a batch lookup: {error}") from error
    if at != len(body):
        raise MessageError(f"a batch lookup is truncated, or has more than {PROBES_MAX} probes")
    return probes


def encode_locations(locations: Sequence[Location], correlation_id: int) -> bytes:
    """Return a response as a whole frame."""
    body = b"".join(_LOCATION.pack(*location) for location in locations)
    return _RESPONSE.pack(4 + len(body), correlation_id) + body


def decode_locations(frame: memoryview, count: int) -> list[Location]:
    """Read the response to `count` probes. `frame` is without its length.

    Raises:
        MessageError: it is something else.
    """
    if len(frame) != 4 + count * _LOCATION.size:
        raise MessageError(f"the response to a batch lookup does not have {count} answers")
    try:
        return [
            Location(ErrorCode(code), Place(place), *rest) for code, place, *rest in _LOCATION.iter_unpack(frame[4:])
        ]
    except ValueError as error:
        raise MessageError(f"not the response to a batch lookup: {error}") from error
