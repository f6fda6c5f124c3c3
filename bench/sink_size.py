"""The bytes that a message and a reading take in PostgreSQL, for flat JSON with 1, 3 and 20 numbers.

100 sensors each send a message every 10 s for two hours. The sizes are those of the files after a plain VACUUM, less
those of the empty tables. The write-ahead log is not counted. The day is past, so the sink has packed its indexes.
"""

from __future__ import annotations

import random
from collections import Counter
from functools import partial
from pathlib import Path

from tests.support.postgres import query, row_count

from bench.report import Measurement
from bench.sink import SENSORS, copy_all, core_and_database, produce, tables_of

FIELD_COUNTS = (1, 3, 20)
MESSAGES = SENSORS * 2 * 360


def run(directory: Path) -> list[Measurement]:
    rows = []
    with core_and_database(directory) as (core, postgres):
        for fields in FIELD_COUNTS:
            stream, dsn = core.new_stream(), postgres.new_database()
            copy_all(core, stream, dsn, directory)
            empty = _sizes(dsn)
            produce(core, stream, range(MESSAGES), partial(_reading, fields), period_s=10)
            copy_all(core, stream, dsn, directory)
            assert (row_count(dsn), row_count(dsn, "readings_values")) == (MESSAGES, fields * MESSAGES)
            sizes = {part: (size - empty[part]) / MESSAGES for part, size in _sizes(dsn).items()}
            total = sum(sizes.values())
            ((payload,),) = query(dsn, "SELECT avg(length(payload))::float8 FROM readings")
            for part, size in {"payload as published": payload, **sizes, "total": total}.items():
                rows.append(Measurement(subject=f"{fields} in a message: {part}", value=size, unit="bytes/message"))
            rows.append(
                Measurement(subject=f"{fields} in a message: total", value=total / fields, unit="bytes/reading")
            )
    return rows


def _reading(fields: int, number: int) -> dict[str, float]:
    draw = random.Random(number)
    return {f"probe{index}": round(draw.uniform(0, 100), 2) for index in range(fields)}


def _sizes(dsn: str) -> Counter[str]:
    query(dsn, "VACUUM")
    sizes = Counter(
        dict.fromkeys(("events", "index of events", "values", "index of values", "summaries and the rest"), 0)
    )
    for name, table in tables_of(dsn):
        ((rows, indexes),) = query(dsn, "SELECT pg_table_size(%s), pg_indexes_size(%s)", name, name)
        if part := {"readings": "events", "readings_values": "values"}.get(table):
            sizes.update({part: rows, f"index of {part}": indexes})
        else:
            sizes["summaries and the rest"] += rows + indexes
    return sizes
