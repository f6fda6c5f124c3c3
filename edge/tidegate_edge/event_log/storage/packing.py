"""Packs consecutive events into runs for storage. Numbers are big-endian, so SQL can read them through `hex`.

A run of records holds any events, ready for a batch:

    CRC-32C (4)   of the stream's name and all that follows
    first sequence (8), count (4)
    count + 1 offsets (4 each)   of the bodies within the run, and of its end
    count event times (8 each), count packet identifiers (2 each), count bodies

A run of a burst stores only once what its events share, which is half of a small record (ADR 0031):

    CRC-32C (4), first sequence (8), count + 2**31 (4), size of the run (4), time (8)
    count + 1 offsets (2 each)   of the payloads within the run, and of the names
    count packet identifiers (2 each), count numbers of topics (2 each), count payloads
    names   JSON: [edge, device, [topic, ...]]
"""

import json
import struct
from collections.abc import Iterable, Iterator, Sequence
from functools import lru_cache
from io import BytesIO
from itertools import accumulate, groupby
from operator import sub
from typing import Final, NamedTuple

from crc32c import crc32c

from tidegate_edge.event_log.event import (
    INDEX_BYTES,
    RUN_BYTES,
    Damage,
    EventBurst,
    EventEncoder,
    Rows,
    bodies_at,
    decode_body,
)
from tidegate_wire.columns import cut_evenly, decode_words, distinct, encode_words, look_up

BURST_EVENTS_MIN: Final = 16
"""The fewest events in a burst.

Fewer are stored as records, which may fit on the head's page and share a run with others.
"""

RUN_HEADER: Final = struct.Struct(">IqI")
BURST_HEADER: Final = struct.Struct(">IqIIq")
KIND_AT: Final = 12
"""The offset of the byte whose highest bit marks a run as a burst."""
_IS_BURST: Final = 1 << 31
_OFFSET: Final = struct.Struct(">I")
_BURST_INDEX_BYTES: Final = 6
_REMEMBERED: Final = 32


class Run(NamedTuple):
    """One packed run."""

    last_sequence: int
    events: int
    data: bytes


def pack_records(stream: str, rows: Rows) -> list[Run]:
    """Pack any rows as runs of records."""
    return [Run(run.sequences[-1], len(run), pack_run(stream, run)) for run in rows.runs()]


def pack_run(stream: str, rows: Rows) -> bytes:
    """Pack rows with consecutive sequences as one run of records."""
    count, times_ms = len(rows), rows.event_times_ms
    offsets = accumulate(map(len, rows.bodies), initial=bodies_at(count))
    index = struct.pack(
        f">qI{count + 1}I{count}q{count}H", rows.sequences[0], count, *offsets, *times_ms, *rows.packet_ids
    )
    return _sealed(stream, b"".join([index, *rows.bodies]))


def pack_burst(edge: str, first: int, burst: EventBurst) -> list[Run]:
    """Pack a burst whose first event has the given sequence."""
    stream, device, topics, time_ms, payloads, packet_ids = burst
    count, joined = len(payloads), b"".join(payloads)
    named = distinct(topics)
    # The names count for each event, as they will in memory when the run is read.
    weight_bytes = len(joined) + count * (_BURST_INDEX_BYTES + len(device) + max(map(len, named)))
    if weight_bytes > RUN_BYTES:
        step = -(-count // (weight_bytes // RUN_BYTES + 1))
        if step < BURST_EVENTS_MIN:
            return pack_records(stream, _encoder(edge).encode(range(first, first + count), [burst]))
        return [run for at in range(0, count, step) for run in pack_burst(edge, first + at, burst.part(at, at + step))]
    names, payloads_at = _encode_names(edge, device, named), BURST_HEADER.size + 2 + _BURST_INDEX_BYTES * count
    header = BURST_HEADER.pack(0, first, count | _IS_BURST, payloads_at + len(joined) + len(names), time_ms)
    index = _offsets(payloads_at, tuple(map(len, payloads))) + encode_words(packet_ids)
    numbers = bytes(2 * count)
    if len(named) > 1:
        number_of = {topic: number for number, topic in enumerate(named)}
        numbers = encode_words(look_up(number_of, topics))
    return [Run(first + count - 1, count, _sealed(stream, b"".join((header[4:], index, numbers, joined, names))))]


def pack_again(stream: str, rows: Rows) -> list[Run]:
    """Repack rows that were read, in about the space that they had. Rows that form a burst become one again."""
    runs: list[Run] = []
    packed = 0
    for start, edge, burst in _bursts_in(stream, rows):
        runs += pack_records(stream, rows[packed:start]) + pack_burst(edge, rows.sequences[start], burst)
        packed = start + len(burst.payloads)
    return runs + pack_records(stream, rows[packed:])


def _bursts_in(stream: str, rows: Rows) -> Iterator[tuple[int, str, EventBurst]]:
    """Find each stretch of rows that a burst would reproduce exactly, and give its position, edge and events."""
    for (time_ms, _), same in groupby(range(len(rows)), lambda at: (rows.event_times_ms[at], rows.sequences[at] - at)):
        positions = list(same)
        if len(positions) < BURST_EVENTS_MIN:
            continue
        end = positions[0]
        for device, own in groupby((decode_body(rows.bodies[at]) for at in positions), lambda fields: fields[0]):
            _, payloads, edges, topics, *_ = zip(*own, strict=False)
            start, end = end, end + len(payloads)
            if len(payloads) >= BURST_EVENTS_MIN:
                some, edge, names = rows[start:end], edges[0].decode(), [topic.decode() for topic in topics]
                burst = EventBurst(stream, device.decode(), names, time_ms, list(payloads), some.packet_ids)
                if _encoder(edge).encode(some.sequences, [burst]) == some:
                    yield start, edge, burst


def check_run(stream: str, data: bytes, start: int = 0) -> tuple[int, int, bytes]:
    """Check the run at `start`, and return its first sequence, its count and its size.

    Raises:
        Damage: there is no valid run of this stream.
    """
    try:
        crc, first, count = RUN_HEADER.unpack_from(data, start)
        size_at = RUN_HEADER.size + (0 if count & _IS_BURST else _OFFSET.size * count)
        (size_bytes,) = _OFFSET.unpack_from(data, start + size_at)
    except (struct.error, TypeError) as error:
        raise Damage(f"a run of {stream} is truncated") from error
    run = data[start : start + size_bytes]
    if size_bytes < RUN_HEADER.size or crc != _checksum(stream, memoryview(run)[4:]):
        raise Damage(f"the checksum of a run of {stream} is wrong")
    return first, count & ~_IS_BURST, run


def unpack_runs(stream: str, data: bytes, bytes_max: int = 2**62) -> Rows:
    """Unpack consecutive runs from `data`. Stop after the run that reaches `bytes_max`.

    Raises:
        Damage: a run is corrupted.
    """
    sequences: list[int] = []
    times_ms: list[int] = []
    packet_ids = bytearray()
    bodies: list[bytes] = []
    start, size_bytes = 0, bodies_at(0)
    while start < len(data) and (not start or size_bytes < bytes_max):
        first, count, run = check_run(stream, data, start)
        times, ids, some, some_bytes = _of_burst(run) if run[KIND_AT] & 0x80 else _of_records(run, count)
        sequences += range(first, first + count)
        times_ms += times
        packet_ids += ids
        bodies += some
        size_bytes += some_bytes + INDEX_BYTES * count
        start += len(run)
    return Rows(sequences, times_ms, decode_words(packet_ids), bodies, size_bytes if bodies else 0)


_Columns = tuple[Sequence[int], bytes, Sequence[bytes], int]
"""The columns of a run: event times, packet identifiers, bodies, and the size of the bodies."""


def _of_records(run: bytes, count: int) -> _Columns:
    times_at = RUN_HEADER.size + _OFFSET.size * (count + 1)
    offsets = struct.unpack_from(f">{count + 1}I", run, RUN_HEADER.size)
    if run.startswith(run[times_at : times_at + 8] * count, times_at):  # events of one group all have the same time
        times_ms = struct.unpack_from(">q", run, times_at) * count
    else:
        times_ms = struct.unpack_from(f">{count}q", run, times_at)
    packet_ids = run[times_at + 8 * count : offsets[0]]
    return (
        times_ms,
        packet_ids,
        _cut_up(run, offsets[0], map(sub, offsets[1:], offsets, strict=False)),
        len(run) - offsets[0],
    )


def _of_burst(run: bytes) -> _Columns:
    _, first, count, _, time_ms = BURST_HEADER.unpack_from(run)
    count -= _IS_BURST
    ids_at = BURST_HEADER.size + 2 * (count + 1)
    numbers_at, payloads_at = ids_at + 2 * count, ids_at + 4 * count
    edge, device, named = _decode_names(run[int.from_bytes(run[ids_at - 2 : ids_at]) :])
    topics = [named[at] for at in decode_words(run[numbers_at:payloads_at])] if len(named) > 1 else named * count
    sizes = _sizes(run[BURST_HEADER.size : ids_at])
    is_even = sizes.count(sizes[0]) == count
    payloads = cut_evenly(run, payloads_at, count, sizes[0]) if is_even else _cut_up(run, payloads_at, sizes)
    bodies = _encoder(edge).bodies(EventBurst("", device, topics, time_ms, payloads, ()), first, sizes)
    return ([time_ms] * count, run[ids_at:numbers_at], bodies, len(b"".join(bodies)))  # faster than a sum


def _cut_up(run: bytes, start: int, sizes: Iterable[int]) -> list[bytes]:
    file = BytesIO(run)  # this reads without a Python step for each payload
    file.seek(start)
    return list(map(file.read, sizes))


# A device's bursts are often alike, so what follows is remembered.


@lru_cache(_REMEMBERED)
def _offsets(start: int, sizes: tuple[int, ...]) -> bytes:
    return struct.pack(f">{len(sizes) + 1}H", *accumulate(sizes, initial=start))


@lru_cache(_REMEMBERED)
def _sizes(index: bytes) -> tuple[int, ...]:
    """Offsets only rise, so one subtraction gives all their differences."""
    return tuple(decode_words((int.from_bytes(index[2:]) - int.from_bytes(index[:-2])).to_bytes(len(index) - 2)))


@lru_cache(_REMEMBERED)
def _encode_names(edge: str, device: str, topics: tuple[str, ...]) -> bytes:
    return json.dumps([edge, device, topics], ensure_ascii=False, separators=(",", ":")).encode()


_decode_names: Final = lru_cache(_REMEMBERED)(json.loads)
_encoder: Final = lru_cache(1)(EventEncoder)


def _sealed(stream: str, checked: bytes) -> bytes:
    return _checksum(stream, checked).to_bytes(4) + checked


def _checksum(stream: str, checked: bytes | memoryview) -> int:
    """Compute a run's checksum without releasing the GIL, because getting it back would take longer than the
    checksum.
    """
    return crc32c(checked, crc32c(stream.encode()), gil_release_mode=0)
