"""Builds the optional column `values`, and remembers the topics whose numbers it had to leave out."""

from __future__ import annotations

import time
from collections.abc import Sequence
from typing import Final

import pyarrow as pa

from tidegate import Event
from tidegate.sensors import Sensors
from tidegate.sensors.sender import Sender
from tidegate.sink_report import SinkNotice
from tidegate.values import read_values

_VALUE: Final = pa.struct(
    [
        ("device", pa.string()),
        ("source", pa.string()),
        ("field", pa.string()),
        ("time", pa.timestamp("ms", "UTC")),
        ("value", pa.float64()),
        ("unit", pa.string()),
        ("quality", pa.string()),
        ("sensor", pa.string()),
    ]
)
FIELD: Final = pa.field("values", pa.list_(_VALUE))

ValueRow = tuple[str, str | None, str, int, float | None, str | None, str, Sender]
"""It ends in the sender, because later events of the file may change the verdict on the sensor."""

NOTICES_MAX: Final = 1_000
NOTICE_S: Final = 86_400.0
"""A problem needs attention for this long after it last occurred, unless its topic's mapping has solved it."""


class ValueColumn:
    """Reads the values of events. One thread at a time may call `of`, and any thread may call `notices`."""

    def __init__(self) -> None:
        self._problems: dict[tuple[str, str], tuple[float, SinkNotice]] = {}  # by edge and topic, the oldest first
        self._sensors = Sensors()
        self._received_ms = 0

    def of(self, event: Event) -> list[ValueRow]:
        """Return the values of one event."""
        found = read_values(event)
        key, problem = (event.edge, event.topic), next((one for one in found.problems if one.needs_attention), None)
        if problem or found.is_mapped:
            self._problems.pop(key, None)
        if problem:
            notice = SinkNotice(problem.kind, *key, problem.detail).shortened()
            self._problems[key] = time.monotonic(), notice
            if len(self._problems) > NOTICES_MAX:
                del self._problems[next(iter(self._problems))]
        sensors = self._sensors.by_device(event, found)
        self._received_ms = event.receive_time_ms or self._received_ms
        names = {key: (_text(one.stated[0]), _text(one.stated[1]) or None) for key, one in sensors.items()}
        return [
            (
                *names[one.device],
                _text(one.name),
                one.time_ms,
                one.number,
                one.unit and _text(one.unit),
                one.quality,
                sensors[one.device].sender,
            )
            for one in found.values
        ]

    def array(self, cells: Sequence[Sequence[ValueRow]]) -> pa.Array:
        """Return the column of a row group."""
        senders = {row[-1] for cell in cells for row in cell}
        labels = {one: _text(self._sensors.sensor_of(one).label) for one in senders}
        return pa.array([[(*row[:-1], labels[row[-1]]) for row in cell] for cell in cells], FIELD.type)

    def notices(self) -> Sequence[SinkNotice]:
        """Return the current problems, in an order that does not change with each event."""
        problems = sorted(self._problems.copy().items())
        return [notice for _, (seen_s, notice) in problems if time.monotonic() - seen_s < NOTICE_S] + [
            SinkNotice(doubt.kind, edge, topic, doubt.detail)
            for edge, topic, doubt in self._sensors.doubts(self._received_ms)
        ]


def _text(text: str) -> str:
    """JSON can express half a surrogate pair, which Parquet can't store."""
    return text if text.isascii() else text.encode(errors="backslashreplace").decode()
