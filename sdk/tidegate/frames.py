"""Turns events into an Arrow table or a pandas DataFrame. Only one chunk of rows is held as Python objects."""

import importlib
import logging
from collections.abc import Iterable, Iterator, Sequence
from contextlib import nullcontext
from datetime import datetime
from math import ceil, inf
from typing import Any, Final, Literal, TypedDict, Unpack

from tidegate.blocking import BlockingConsumer
from tidegate.errors import ConfigError
from tidegate.frame_rows import RUN_CELLS, EventRows, Selection, ValueChunk, ValueRows
from tidegate_values.event import Event
from tidegate_wire.extras import install_command

_CHUNK_ROWS: Final = 4096
_CHUNK_VALUE_ROWS: Final = 16_384
_CHUNK_PAYLOAD_BYTES: Final = 2 * 1024 * 1024
_SITES_NAMED_MAX: Final = 10
_VALUE_COLUMNS: Final = (
    *("time", "edge", "device", "field", "value", "text", "unit", "quality", "source", "topic", "stream", "id"),
    *("plain_field", "sensor", "kind", "increase"),
)

_log = logging.getLogger("tidegate.frames")


class FrameOptions(TypedDict, total=False):
    """The keyword arguments of `to_arrow`."""

    rows: Literal["events", "values"]
    fields: Sequence[str]
    topics: Sequence[str] | None
    start: datetime | None
    end: datetime | None


def to_arrow(
    events: Iterable[Event],
    *,
    rows: Literal["events", "values"] = "events",
    fields: Sequence[str] = (),
    topics: Sequence[str] | None = None,
    start: datetime | None = None,
    end: datetime | None = None,
) -> Any:
    """Return a `pyarrow.Table`. If samples are left out of it, the logger `tidegate.frames` gets a warning.

    Args:
        events: The events, such as a `BlockingConsumer` with `until_end`, or one list of `Consumer.batches`.
        rows: With `"values"`, each sample is a row, with its own time. With `"events"`, each event is a row, with its
            payload. If a mapping gives all values of a row to one device, the row names that device.
        fields: Names as `values_of` gives them, such as `"motor.rpm"`. `"DEVICE/FIELD"` chooses a mapped device, and
            `"SOURCE/FIELD"` a source. Rows of values are limited to these fields, if there are any. Rows of events get
            a column for each, with the newest of an event's samples. That column is null where the payload has no such
            number, or where the name fits several sensors.
        topics: MQTT topic filters, such as `"freezers/+"`. Only events that match one of them are used.
        start: Leave out rows before this time. A row has the time of its sample, or else its `event_time`.
        end: Leave out rows from this time on. All events are still read, because the backlog of a site that was
            offline comes after newer events. With a `BlockingConsumer` that has `completeness`, a warning names the
            sites that have not delivered everything before this time.

    Raises:
        ConfigError: an argument is wrong. No event has been read then.
    """
    _library("pyarrow")
    if rows not in ("events", "values"):
        raise ConfigError(f"rows: {rows!r} is not 'events' or 'values'")
    if end is not None and isinstance(events, BlockingConsumer):
        events = _read_until(events, end)
    selection = Selection(fields, topics, start, end)
    if topics is not None:
        events = filter(selection.has_topic, events)
    return _table_of_values(events, selection) if rows == "values" else _table_of_events(events, selection)


def to_pandas(events: Iterable[Event], **options: Unpack[FrameOptions]) -> Any:
    """Return a `pandas.DataFrame`. It takes the arguments of `to_arrow`, and has the same columns."""
    pandas, pa = _library("pandas"), _library("pyarrow")
    table = to_arrow(events, **options)
    types = {pa.int64(): pandas.Int64Dtype()}.get
    if not table.num_rows:
        return table.to_pandas(types_mapper=types)
    batches, parts = table.to_batches(), []
    del table
    while batches:  # each chunk is freed once pandas has it
        parts.append(batches.pop(0).to_pandas(types_mapper=types, use_threads=False))
        pa.default_memory_pool().release_unused()
    return pandas.concat(parts, ignore_index=True)


def _read_until(consumer: BlockingConsumer, end: datetime) -> Iterator[Event]:
    """Yield all events, and then report the sites whose events before `end` may not have arrived."""
    if not consumer._options.get("until_end"):
        raise ConfigError(
            "end: the consumer would wait forever, because a site may still deliver earlier events",
            hint="create the consumer with until_end=True",
        )
    with consumer if consumer._runner is None else nullcontext():
        yield from consumer
        times = consumer.complete_up_to() if consumer._options.get("completeness") else {}
    lags_s = {edge: inf if time is None else (end - time).total_seconds() for edge, time in times.items()}
    worst_first = sorted(lags_s.items(), key=lambda one: -one[1])
    if late := [
        edge if lag_s == inf else f"{edge} (the last {ceil(lag_s):,} s)" for edge, lag_s in worst_first if lag_s > 0
    ]:
        names = ", ".join(late[:_SITES_NAMED_MAX])
        if len(late) > _SITES_NAMED_MAX:
            names += ", ..."
        _log.warning("%d of %d sites may still deliver events from before the end: %s", len(late), len(times), names)


def _full_chunks(events: Iterable[Event], layout: EventRows | ValueRows) -> Iterator[None]:
    """Add the events to the layout. Yield whenever its chunk must be taken, and at the end if the chunk has rows."""
    holds_events = isinstance(layout, EventRows)
    rows_max, rows, payload_bytes = _CHUNK_ROWS if holds_events else _CHUNK_VALUE_ROWS, 0, 0
    for event in events:
        if (rows_now := layout.add(event)) > rows:
            rows, payload_bytes = (
                rows_now,
                payload_bytes + len(event.payload) + (len(event.topic) if holds_events else 0),
            )
            if rows >= rows_max or payload_bytes >= _CHUNK_PAYLOAD_BYTES:
                yield
                rows = payload_bytes = 0
    if rows:
        yield


def _table_of_events(events: Iterable[Event], selection: Selection) -> Any:
    pa, layout = _library("pyarrow"), EventRows(selection)
    schema = pa.schema(
        (name, pa.timestamp("ms", tz="UTC") if kind == "time" else pa.type_for_alias(kind))
        for name, kind in layout.columns.items()
    )
    batches = [
        pa.record_batch(list(map(pa.array, zip(*layout.take(), strict=True), schema.types, strict=True)), schema=schema)
        for _ in _full_chunks(events, layout)
    ]
    layout.warn()
    return pa.Table.from_batches(batches, schema)


def _table_of_values(events: Iterable[Event], selection: Selection) -> Any:
    """The columns that come from a row's sensor or from other rows are filled in after the last event."""
    pa, compute, layout = _library("pyarrow"), _library("pyarrow.compute"), ValueRows(selection)
    parts = [_columns_of(layout.take()) for _ in _full_chunks(events, layout)] or [_columns_of(layout.take())]
    by_sensor = {
        "edge": _texts([one.edge for one in layout.sensors]),
        "device": _texts([one.device for one in layout.sensors]),
        "source": _texts([one.source or None for one in layout.sensors]),
        "topic": _texts([one.sender.topic for one in layout.sensors]),
        "sensor": _texts([one.label for one in layout.sensors]),
    }
    prefixes = [one.field_prefix for one in layout.sensors]
    increases, start, batches = layout.increases(), 0, []
    has_prefixes, prefixes = any(prefixes), _texts(prefixes)
    for columns in parts:
        sensors, names = columns["sensor"], columns["plain_field"]
        columns |= {name: cells.take(sensors) for name, cells in by_sensor.items()}
        columns["field"] = (
            compute.binary_join_element_wise(prefixes.take(sensors), names, "") if has_prefixes else names
        )
        rows, start = range(start, start + len(names)), start + len(names)
        columns["increase"] = (
            pa.array(map(increases.get, rows), pa.float64()) if increases else pa.nulls(len(rows), pa.float64())
        )
        batches.append(pa.record_batch([columns[name] for name in _VALUE_COLUMNS], names=_VALUE_COLUMNS))
    layout.warn()
    return pa.Table.from_batches(batches)


def _columns_of(chunk: ValueChunk) -> dict[str, Any]:
    """Return a chunk as Arrow arrays, with a cell for each row. `sensor` still holds the sensor's position."""
    pa = _library("pyarrow")
    by_run = {
        name: pa.array(chunk.runs[at :: len(RUN_CELLS)], pa.type_for_alias(kind))
        for at, (name, kind) in enumerate(RUN_CELLS.items())
    }
    names, end = _texts(chunk.names), pa.array([len(chunk.names)], pa.int32())
    runs = pa.ListArray.from_arrays(pa.concat_arrays([by_run.pop("start"), end]), names).value_parent_indices()
    columns = {name: cells.take(runs) for name, cells in by_run.items()}
    return columns | {
        "time": columns["time"].view(pa.timestamp("ms", tz="UTC")),
        "plain_field": names,
        "value": pa.array(chunk.numbers, pa.float64()),
        "text": _texts(chunk.texts()),
    }


def _texts(cells: Sequence[str | None]) -> Any:
    pa = _library("pyarrow")
    return pa.array(cells, pa.string())


def _library(name: str) -> Any:
    try:
        return importlib.import_module(name)
    except ModuleNotFoundError as error:
        raise ModuleNotFoundError(f"{name} is not installed: {install_command('frames')}", name=name) from error
