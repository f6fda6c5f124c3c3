"""Turns a list of events into an Arrow table or a pandas DataFrame."""

from __future__ import annotations

import importlib
import logging
from collections.abc import Iterable, Sequence
from typing import Any, Final

from tidegate.errors import ConfigError
from tidegate.event import Event
from tidegate.sources import SourceTracker
from tidegate.values import PayloadValues, Value, read_values
from tidegate_wire.extras import install_command

_TIMES_MS: Final = range(-62_135_596_800_000, 253_402_300_800_000)
"""The range of times in the years 1 to 9999."""

_log = logging.getLogger("tidegate.frames")


def to_arrow(events: Iterable[Event], *, fields: Sequence[str] = ()) -> Any:
    """Return a `pyarrow.Table` with one row for each event.

    If a mapping gives all values of an event to one device, the row names that device.

    Args:
        events: The events, such as one list of `Consumer.batches`.
        fields: The values that get a column each, named as by `values_of`, such as `"motor.rpm"`. The column is null
            where a payload has no such number, and has the newest of several samples. It is also null where the name
            fits several sensors of one event. `"DEVICE/FIELD"` chooses a mapped device, and `"SOURCE/FIELD"` a source.

    Raises:
        ConfigError: a field has the name of another column.
    """
    pa, rows = _library("pyarrow"), list(events)
    time_type = pa.timestamp("ms", tz="UTC")
    cells = _Cells(rows, fields)
    columns = {
        name: pa.array(cells.devices if name == "device" else [getattr(event, name) for event in rows], pa.string())
        for name in ("id", "edge", "device", "topic", "stream")
    }
    columns |= {
        "partition": pa.array([event.partition for event in rows], pa.int32()),
        "offset": pa.array([event.offset for event in rows], pa.int64()),
        "sequence": pa.array([_within(event.sequence, range(2**63)) for event in rows], pa.int64()),
        "event_time": pa.array([_within(event.event_time_ms, _TIMES_MS) for event in rows], time_type),
        "receive_time": pa.array([_within(event.receive_time_ms, _TIMES_MS) for event in rows], time_type),
        "payload": pa.array([event.payload for event in rows], pa.large_binary()),
    }
    for name in fields:
        if name in columns:
            raise ConfigError(f"fields: the table already has a column {name!r}", hint="read it with event.json()")
        columns[name] = pa.array([by_name.get(name) for by_name in cells.numbers], pa.float64())
    return pa.table(columns)


def to_pandas(events: Iterable[Event], *, fields: Sequence[str] = ()) -> Any:
    """Return a `pandas.DataFrame` with the columns of `to_arrow`."""
    pandas, pa = _library("pandas"), _library("pyarrow")
    return to_arrow(events, fields=fields).to_pandas(types_mapper={pa.int64(): pandas.Int64Dtype()}.get)


class _Cells:
    """Holds the device and the wanted numbers of each event."""

    def __init__(self, events: Sequence[Event], fields: Sequence[str]) -> None:
        self.devices = [event.device for event in events]
        self.numbers: list[dict[str, float | None]] = []
        self._wanted = frozenset(fields)
        self._sources = SourceTracker()
        self._unclear: dict[str, str] = {}
        """The fields that fit several sensors, each with a hint."""
        self._mixed: dict[str, str] = {}
        """The fields whose rows come from several sources of one device, each with the field of one source."""
        later: list[tuple[int, PayloadValues]] = []
        for row, event in enumerate(events):
            if not fields and (event.mappings is None or event.mappings.find(event.topic) is None):
                continue
            found = read_values(event)
            numbers = {value.name: value.number for value in found.values}
            self.numbers.append(numbers)
            if found.is_mapped or found.source or len(numbers) < len(found.values):
                self._sources.note(event, found)
                later.append((row, found))
        for row, found in later:
            devices = {value.device or events[row].device for value in found.values}
            if len(devices) == 1:
                (self.devices[row],) = devices
            if fields:
                self.numbers[row] = self._kept_apart(events[row], found, self.devices[row])
        for name, hint in self._unclear.items():
            _log.warning("the column %r is null where it fits several sensors; %s", name, hint)
        for name, example in self._mixed.items():
            _log.warning("the column %r has several sensors of one device; ask for a field such as %r", name, example)

    def _kept_apart(self, event: Event, found: PayloadValues, row_device: str) -> dict[str, float | None]:
        by_name: dict[str, list[Value]] = {}
        for value in found.values:
            device, name = value.device or event.device, value.name
            names = [name, f"{found.source}/{name}"] if found.source else [name]
            if name in self._wanted and self._sources.is_shared(event.edge, event.stream, device, event.topic):
                self._mixed.setdefault(name, names[-1])
            choices = [f"{device}/{one}" for one in names] if value.device else []
            choices += names if device == row_device else []
            if name in self._wanted and name not in choices:
                self._unclear.setdefault(name, f"ask for a field such as {choices[0]!r}")
            for choice in self._wanted.intersection(choices):
                by_name.setdefault(choice, []).append(value)
        return {name: self._newest(name, values) for name, values in by_name.items()}

    def _newest(self, name: str, values: Sequence[Value]) -> float | None:
        newest_ms = max(value.time_ms for value in values)
        numbers = {value.number for value in values if value.time_ms == newest_ms}
        if len(numbers) == 1 and len({value.unit for value in values if value.number is not None}) <= 1:
            return numbers.pop()
        self._unclear.setdefault(name, "read its values with tidegate.values.values_of")
        return None


def _library(name: str) -> Any:
    try:
        return importlib.import_module(name)
    except ModuleNotFoundError as error:
        raise ModuleNotFoundError(f"{name} is not installed: {install_command('frames')}", name=name) from error


def _within(number: int | None, allowed: range) -> int | None:
    return number if number is not None and number in allowed else None
