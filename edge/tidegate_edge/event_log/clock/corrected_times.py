"""Corrects the times in an encoded event, and reads such a correction back. It does no I/O."""

from typing import Final

from tidegate_edge.event_log.event import Rows
from tidegate_wire.records.varint import decode_varint, encode_varint
from tidegate_wire.uplink.event import HEADER_CLOCK, HEADER_CORRECTED

_FIELDS_BEFORE_RECEIVED: Final = 7
"""The names and values of the headers `edge`, `topic` and `sequence`, and the name `received`."""


def _field(text: str) -> bytes:
    return encode_varint(len(text)) + text.encode()


_CLOCK: Final = _field(HEADER_CLOCK)
_CORRECTED: Final = _field(HEADER_CORRECTED)


class Times:
    """The headers of one record body that say when the edge received the event."""

    __slots__ = ("_body", "_count_at", "_end", "_received_at", "clock_ms", "correction_ms", "has_mark")

    def __init__(self, body: bytes) -> None:
        self._body = body
        self._count_at = sum(decode_varint(body, sum(decode_varint(body, 0))))
        _, at = decode_varint(body, self._count_at)
        for _ in range(_FIELDS_BEFORE_RECEIVED):
            at = sum(decode_varint(body, at))
        self._received_at = at
        size, start = decode_varint(body, at)
        self._end = start + size
        self.clock_ms = int(body[start : self._end])
        """What the edge's wall clock showed, before any correction."""
        self.correction_ms = 0
        is_corrected = body.startswith(_CORRECTED, self._end)
        self.has_mark = is_corrected or body.startswith(_CLOCK, self._end)
        if self.has_mark:
            size, start = decode_varint(body, sum(decode_varint(body, self._end)))
            self._end = start + size
            digits = body[start : self._end]
            if is_corrected and digits.removeprefix(b"-").isdigit() and size < 20:
                self.correction_ms = int(digits)
                self.clock_ms -= self.correction_ms

    def corrected(self, event_time_ms: int, correction_ms: int) -> tuple[int, bytes]:
        """Return the event time and the body with this correction. A time that the device gave stays as it is."""
        return self._rewritten(event_time_ms, correction_ms, _CORRECTED + _field(str(correction_ms)))

    def doubted(self, event_time_ms: int, ahead_ms: int) -> tuple[int, bytes]:
        """Return the event time and the body without any correction, and with the header `edge-clock`."""
        return self._rewritten(event_time_ms, 0, _CLOCK + _field(str(ahead_ms)))

    def _rewritten(self, event_time_ms: int, correction_ms: int, mark: bytes) -> tuple[int, bytes]:
        body, received_ms = self._body, self.clock_ms + correction_ms
        count, headers_at = decode_varint(body, self._count_at)
        parts = (
            body[: self._count_at],
            encode_varint(count + (not self.has_mark)),
            body[headers_at : self._received_at],
            _field(str(received_ms)),
            mark,
            body[self._end :],
        )
        is_edges_time = event_time_ms == self.clock_ms + self.correction_ms
        return received_ms if is_edges_time else event_time_ms, b"".join(parts)


def received_ms(rows: Rows) -> int:
    """Return the header `received` of the first event."""
    times = Times(rows.bodies[0])
    return times.clock_ms + times.correction_ms
