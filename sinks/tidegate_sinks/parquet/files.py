"""Encodes events as the content of a Parquet file."""

import io
from collections.abc import Iterator, Sequence
from typing import Final

import pyarrow as pa
import pyarrow.parquet as pq

from tidegate import Event
from tidegate_sinks.parquet.values import FIELD, ValueColumn, ValueRow
from tidegate_sinks.values import json_of, storable_sequence, storable_time_ms

SCHEMA: Final = pa.schema(
    [
        ("edge", pa.string()),
        ("stream", pa.string()),
        ("sequence", pa.int64()),
        ("device", pa.string()),
        ("topic", pa.string()),
        ("event_time", pa.timestamp("ms", "UTC")),
        ("receive_time", pa.timestamp("ms", "UTC")),
        ("payload", pa.binary()),
        ("json", pa.string()),
        ("id", pa.string()),
    ]
)
"""The same columns as in the PostgreSQL sink's table."""

ROW_GROUP_BYTES: Final = 16 * 1024 * 1024
"""A file is encoded in row groups of about this size, because decoded Sparkplug B can dwarf its payload."""

_VALUE_BYTES: Final = 200
"""About the memory that one value takes until its row group is encoded, without its name."""


def encode_file(events: Sequence[Event], values: ValueColumn | None = None) -> bytes:
    """A whole file, compressed with Zstandard. With `values`, it has that column after the others."""
    output = io.BytesIO()
    with pq.ParquetWriter(output, SCHEMA.append(FIELD) if values else SCHEMA, compression="zstd") as writer:
        for table in _row_groups(events, values):
            writer.write_table(table)
    return output.getvalue()


def row_count(content: bytes) -> int | None:
    """How many rows a file has, or None if it lacks its footer, which is written last."""
    try:
        return int(pq.read_metadata(pa.BufferReader(content)).num_rows)
    except pa.ArrowInvalid, OSError:
        return None


def _row_groups(events: Sequence[Event], values: ValueColumn | None) -> Iterator[pa.Table]:
    texts: list[bytes | None] = []
    cells: list[list[ValueRow]] = []
    size_bytes = 0
    for end, event in enumerate(events, 1):
        texts.append(text := json_of(event))
        size_bytes += len(event.payload) + len(text or b"")
        if values:
            cells.append(cell := values.of(event))
            size_bytes += sum(_VALUE_BYTES + len(device) + len(name) for device, _, name, *_ in cell)
        if size_bytes >= ROW_GROUP_BYTES or end == len(events):
            table = _table(events[end - len(texts) : end], texts)
            yield table.append_column(FIELD, pa.array(cells, FIELD.type)) if values else table
            texts, cells, size_bytes = [], [], 0


def _table(events: Sequence[Event], json_texts: Sequence[bytes | None]) -> pa.Table:
    columns = {
        "edge": [event.edge for event in events],
        "stream": [event.stream for event in events],
        "sequence": [storable_sequence(event) for event in events],
        "device": [event.device for event in events],
        "topic": [event.topic for event in events],
        "event_time": [storable_time_ms(event.event_time_ms) for event in events],
        "receive_time": [storable_time_ms(event.receive_time_ms) for event in events],
        "payload": [event.payload for event in events],
        "json": json_texts,
        "id": [event.id for event in events],
    }
    return pa.table(columns, schema=SCHEMA)
