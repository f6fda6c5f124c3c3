"""Builds the optional column `values`, and remembers the topics whose numbers it had to leave out."""

from __future__ import annotations

import time
from collections.abc import Sequence
from itertools import groupby
from typing import Final

import pyarrow as pa

from tidegate import Event
from tidegate.sensors import Sensor, Sensors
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

ValueRow = tuple[str, str | None, str, int, float | None, str | None, str, int]
_DRAFT: Final = pa.list_(pa.struct([*list(_VALUE)[:-1], ("sensor", pa.int32())]))
"""A row ends in a number for its sensor, because later events of the file may change the verdict on it."""

NOTICES_MAX: Final = 1_000
NOTICE_S: Final = 86_400.0
"""A problem needs attention for this long after it last occurred, unless its topic's mapping has solved it."""


class ValueColumn:
    """Reads the values of events. One thread at a time may call `of`, and any thread may call `notices`."""

    def __init__(self) -> None:
        self._problems: dict[tuple[str, str], tuple[float, SinkNotice]] = {}  # by edge and topic, the oldest first
        self._sensors = Sensors()
        self._cells: dict[Sensor, tuple[str, str | None, int]] = {}
        self._last: Event | None = None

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
        self._last, sensors = event, self._sensors.by_device(event, found)
        rows: list[ValueRow] = []
        for mapped, values in (
            groupby(found.values, lambda one: one.device)
            if found.is_mapped
            else zip(sensors, (found.values,), strict=False)
        ):
            device, source, number = self._cells.get(sensors[mapped]) or self._add(sensors[mapped])
            rows += [
                (device, source, _text(name), time_ms, value, unit and _text(unit), quality, number)
                for name, value, time_ms, quality, _, unit, _ in values
            ]
        return rows

    def _add(self, sensor: Sensor) -> tuple[str, str | None, int]:
        device, source = map(_text, sensor.stated)
        return self._cells.setdefault(sensor, (device, source or None, len(self._cells)))

    def array(self, cells: Sequence[Sequence[ValueRow]]) -> pa.Array:
        """Return the column of a row group, from all that `of` has returned since the last one."""
        labels = pa.array([_text(self._sensors.sensor_of(one.sender).label) for one in self._cells], pa.string())
        self._cells.clear()
        draft = pa.array(cells, _DRAFT)
        *columns, numbers = draft.values.flatten()
        values = pa.StructArray.from_arrays([*columns, labels.take(numbers)], fields=list(_VALUE))
        return pa.ListArray.from_arrays(draft.offsets, values)

    def notices(self) -> Sequence[SinkNotice]:
        """Return the current problems, in an order that does not change with each event."""
        problems = sorted(self._problems.copy().items())
        return [notice for _, (seen_s, notice) in problems if time.monotonic() - seen_s < NOTICE_S] + [
            SinkNotice(doubt.kind, edge, topic, doubt.detail)
            for edge, topic, doubt in self._sensors.doubts(self._last.receive_time_ms if self._last else None)
        ]


def _text(text: str) -> str:
    """JSON can express half a surrogate pair, which Parquet can't store."""
    return text if text.isascii() else text.encode(errors="backslashreplace").decode()
