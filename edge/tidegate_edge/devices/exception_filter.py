"""Report by exception: decides whether an event differs enough from the last one that passed. It does no I/O."""

from __future__ import annotations

import json
import math
from collections import OrderedDict
from collections.abc import Mapping
from hashlib import blake2b
from typing import Final, NamedTuple

from tidegate_edge.devices.json_payload import MISSING, field_at
from tidegate_edge.event_log.event import Event

MEMORY_BYTES_MAX: Final = 16 * 1024 * 1024
"""The memory for the last values of all streams.

It holds about 33,000 pairs of device and topic with two fields each.
"""
_ENTRY_BYTES: Final = 380
_FIELD_BYTES: Final = 60
_INTEGER_MAX: Final = 2**64
_ROUNDING: Final = 1e-9
"""In binary floating point, 20.2 - 20.0 is slightly less than 0.2."""

Value = int | float | bytes | None
"""A number, the digest of any other JSON value, or None for a field that is absent."""


class ExceptionRule(NamedTuple):
    """A stream's settings for report by exception."""

    deadband: Mapping[str, float]
    """The smallest change that counts, by the field's path."""
    interval_s_min: float
    interval_s_max: float


class Sample(NamedTuple):
    """What the filter needs to know of one event."""

    key: bytes
    """A digest of the device and the topic, which also determines the stream."""
    values: tuple[Value, ...]
    arrival_s: float
    event_time_ms: int


def sample_of(rule: ExceptionRule, event: Event, document: object, now_s: float) -> Sample | None:
    """Read the named fields from the parsed payload. Returns None if they can't be compared."""
    if rule.deadband and document is MISSING:
        return None
    try:
        values = tuple([_comparable(field_at(document, path)) for path in rule.deadband])
    except (ValueError, RecursionError):
        return None
    return Sample(_key_of(event), values, now_s, event.event_time_ms)


class ExceptionFilter:
    """Remembers the last event that passed for each device and topic.

    When its memory is full, it forgets the pair that passed longest ago. That pair's next event passes.
    """

    def __init__(self, memory_bytes_max: int = MEMORY_BYTES_MAX) -> None:
        self._passed: OrderedDict[bytes, Sample] = OrderedDict()
        self._free_bytes = memory_bytes_max

    def passes(self, rule: ExceptionRule, sample: Sample) -> bool:
        """Whether the event is to be stored. If the caller stores it, the caller calls `remember`."""
        last = self._passed.get(sample.key)
        if last is None or (sample.values and all(value is None for value in sample.values)):
            return True
        # A device that uploads its own buffer sends hours of readings within a second. Their own times then count.
        elapsed_s = max(sample.arrival_s - last.arrival_s, abs(sample.event_time_ms - last.event_time_ms) / 1000)
        if elapsed_s < rule.interval_s_min:
            return False
        if not rule.deadband or elapsed_s >= rule.interval_s_max:
            return True
        return any(map(_differs, last.values, sample.values, rule.deadband.values()))

    def remember(self, sample: Sample) -> None:
        """Compare later events with this one."""
        self._remove(sample.key)
        self._passed[sample.key] = sample
        self._free_bytes -= _size_bytes(sample)
        while self._free_bytes < 0:
            self._remove(next(iter(self._passed)))

    def forget(self, event: Event) -> None:
        """Let the next event of this device and topic pass."""
        self._remove(_key_of(event))

    def _remove(self, key: bytes) -> None:
        if (sample := self._passed.pop(key, None)) is not None:
            self._free_bytes += _size_bytes(sample)


def _size_bytes(sample: Sample) -> int:
    return _ENTRY_BYTES + _FIELD_BYTES * len(sample.values)


def _key_of(event: Event) -> bytes:
    return _digest(f"{event.device}\0{event.topic}")


def _digest(text: str) -> bytes:
    return blake2b(text.encode(), digest_size=16).digest()


def _comparable(value: object) -> Value:
    """Raises ValueError for NaN and infinity, which Python's parser accepts although they are not JSON."""
    if value is MISSING:
        return None
    if (type(value) is int and abs(value) <= _INTEGER_MAX) or (type(value) is float and math.isfinite(value)):
        return value
    return _digest(json.dumps(value, sort_keys=True, allow_nan=False))


def _differs(last: Value, value: Value, threshold: float) -> bool:
    if isinstance(last, int | float) and isinstance(value, int | float):
        return value != last and abs(value - last) >= threshold * (1 - _ROUNDING)
    return value != last
