"""Encodes events as the content of a Parquet file."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

import pyarrow as pa
import pyarrow.parquet as pq

from tidegate import Event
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


def encode_file(events: Sequence[Event]) -> bytes:
    """A whole file, compressed with Zstandard."""
    columns = {
        "edge": [event.edge for event in events],
        "stream": [event.stream for event in events],
        "sequence": [storable_sequence(event) for event in events],
        "device": [event.device for event in events],
        "topic": [event.topic for event in events],
        "event_time": [storable_time_ms(event.event_time_ms) for event in events],
        "receive_time": [storable_time_ms(event.receive_time_ms) for event in events],
        "payload": [event.payload for event in events],
        "json": [json_of(event) for event in events],
        "id": [event.id for event in events],
    }
    output = pa.BufferOutputStream()
    pq.write_table(pa.table(columns, schema=SCHEMA), output, compression="zstd")
    return bytes(output.getvalue())
