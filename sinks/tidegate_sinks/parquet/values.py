"""Builds the optional column `values`, and remembers the topics whose numbers it had to leave out."""

import time
from collections.abc import Sequence
from typing import Final

import pyarrow as pa

from tidegate import Event
from tidegate.sink_report import SinkNotice
from tidegate_values.payloads import read_values
from tidegate_values.sensors import Sensors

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

ValueRow = tuple[str, str | None, str, int, float | None, str | None, str, str]

NOTICES_MAX: Final = 1_000
NOTICE_S: Final = 86_400.0
"""A problem needs attention for this long after it last occurred, unless its topic's mapping has solved it."""


class ValueColumn:
    """Reads the values of events. One thread at a time may call `of`, and any thread may call `notices`."""

    def __init__(self) -> None:
        self._problems: dict[tuple[str, str], tuple[float, SinkNotice]] = {}  # by edge and topic, the oldest first
        self.sensors = Sensors()
        self._last: Event | None = None

    def of(self, event: Event) -> list[ValueRow]:
        """Return the values of one event."""
        found = read_values(event)
        problem = next((one for one in found.problems if one.needs_attention), None) if found.problems else None
        if problem or found.is_mapped:
            self._problems.pop(key := (event.edge, event.topic), None)
        if problem:
            notice = SinkNotice(problem.kind, *key, problem.detail).shortened()
            self._problems[key] = time.monotonic(), notice
            if len(self._problems) > NOTICES_MAX:
                del self._problems[next(iter(self._problems))]
        self._last = event
        rows: list[ValueRow] = []
        for sensor, values in self.sensors.by_sensor(event, found):
            device, source, label = _text(sensor.device), _text(sensor.source) or None, _text(sensor.label)
            rows += [
                (device, source, _text(name), time_ms, value, unit and _text(unit), quality, label)
                for name, value, time_ms, quality, _, unit, _ in values
            ]
        return rows

    def notices(self) -> Sequence[SinkNotice]:
        """Return the current problems, in an order that does not change with each event."""
        problems = sorted(self._problems.copy().items())
        return [notice for _, (seen_s, notice) in problems if time.monotonic() - seen_s < NOTICE_S] + [
            SinkNotice(doubt.kind, edge, topic, doubt.detail)
            for edge, topic, doubt in self.sensors.doubts(self._last.receive_time_ms if self._last else None)
        ]


def _text(text: str) -> str:
    """JSON can express half a surrogate pair, which Parquet can't store."""
    return text if text.isascii() else text.encode(errors="backslashreplace").decode()
