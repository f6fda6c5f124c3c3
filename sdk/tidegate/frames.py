"""Turns a list of events into an Arrow table or a pandas DataFrame."""

from __future__ import annotations

import importlib
from collections.abc import Iterable, Sequence
from typing import Any, Final

from tidegate.errors import ConfigError
from tidegate.event import Event
from tidegate.values import values_of
from tidegate_wire.extras import install_command

_TIMES_MS: Final = range(-62_135_596_800_000, 253_402_300_800_000)
"""The range of times in the years 1 to 9999."""


def to_arrow(events: Iterable[Event], *, fields: Sequence[str] = ()) -> Any:
    """Return a `pyarrow.Table` with one row for each event.

    Args:
        events: The events, such as one list of `Consumer.batches`.
        fields: The values that get a column each, named as by `values_of`, such as `"motor.rpm"`. The column is null
            where a payload has no such number.

    Raises:
        ConfigError: a field has the name of another column.
    """
    pa, rows = _library("pyarrow"), list(events)
    time_type = pa.timestamp("ms", tz="UTC")
    columns = {
        name: pa.array([getattr(event, name) for event in rows], pa.string())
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
    numbers = [{value.name: value.number for value in values_of(event)} for event in rows] if fields else []
    for name in fields:
        if name in columns:
            raise ConfigError(f"fields: the table already has a column {name!r}", hint="read it with event.json()")
        columns[name] = pa.array([by_name.get(name) for by_name in numbers], pa.float64())
    return pa.table(columns)


def to_pandas(events: Iterable[Event], *, fields: Sequence[str] = ()) -> Any:
    """Return a `pandas.DataFrame` with the columns of `to_arrow`."""
    pandas, pa = _library("pandas"), _library("pyarrow")
    return to_arrow(events, fields=fields).to_pandas(types_mapper={pa.int64(): pandas.Int64Dtype()}.get)


def _library(name: str) -> Any:
    try:
        return importlib.import_module(name)
    except ModuleNotFoundError as error:
        raise ModuleNotFoundError(f"{name} is not installed: {install_command('frames')}", name=name) from error


def _within(number: int | None, allowed: range) -> int | None:
    return number if number is not None and number in allowed else None
