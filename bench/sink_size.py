"""The bytes that a message takes in PostgreSQL, in the default layout and with compact history.

100 sensors each send the sizing page's message of three values once a minute for a day, with jitter in their times.
In three further cases they send flat JSON with 1, 3 and 20 random numbers every 10 s for two hours. The sizes are those
of the files after a plain VACUUM, less those of the empty tables. The write-ahead log is not counted. The day is past,
so the sink has finished its upkeep.
"""

import random
from collections import Counter
from functools import partial
from pathlib import Path
from typing import NamedTuple

from tests.support.postgres import query, row_count

from bench.report import Measurement
from bench.sink_rig import (
    COMPACT,
    DAY_S,
    Sensors,
    copy_all,
    core_and_database,
    freezer_reading,
    has_compact_history,
    packed_note,
    scaled,
)

_PARTS = {
    "readings": "raw events",
    **dict.fromkeys(
        ("readings_values", "readings_packed", "readings_unpacked", "readings_samples", "readings_places"), "values"
    ),
    **dict.fromkeys(("readings_hours", "readings_spans", "readings_changes"), "hourly summaries"),
}
_REST = "other tables"
_TABLES = """
    SELECT coalesce(pg_partition_root(oid)::text, relname), pg_total_relation_size(oid), pg_indexes_size(oid)
    FROM pg_class WHERE relkind = 'r' AND relname LIKE 'readings%'
"""


class _Case(NamedTuple):
    name: str
    fields: int
    sensors: Sensors
    duration_s: int

    @property
    def messages(self) -> int:
        return scaled(self.sensors.events_in(self.duration_s))


def _random_reading(fields: int, number: int, *_: int) -> dict[str, float]:
    draw = random.Random(number)
    return {f"probe{index}": round(draw.uniform(0, 100), 2) for index in range(fields)}


_sensors = partial(Sensors, count=100, sites=4, has_jitter=True)
CASES = (
    _Case("3 once a minute", 3, _sensors(reading=freezer_reading), DAY_S),
    *(
        _Case(f"{fields} every 10 s", fields, _sensors(reading=partial(_random_reading, fields), period_s=10), 7200)
        for fields in (1, 3, 20)
    ),
)


def run(directory: Path) -> list[Measurement]:
    rows = []
    with core_and_database(directory) as (core, postgres):
        layouts = {"default": (), "compact": (COMPACT,)} if has_compact_history(directory) else {"default": ()}
        for case in CASES:
            stream, dsns, empty = core.new_stream(), {layout: postgres.new_database() for layout in layouts}, {}
            for layout, options in layouts.items():
                copy_all(core, stream, dsns[layout], directory, *options)
                empty[layout] = _sizes(dsns[layout])
            case.sensors.produce(core, stream, range(case.messages))
            for layout, options in layouts.items():
                for _ in ("the backlog", "the next day's upkeep, which shrinks the table that packing has emptied"):
                    copy_all(core, stream, dsns[layout], directory, *options)
                rows += _rows(case, layout, dsns[layout], empty[layout])
    return rows


def _rows(case: _Case, layout: str, dsn: str, empty: Counter[str]) -> list[Measurement]:
    name, values = f"{case.name}, {layout}", case.fields * case.messages
    assert (row_count(dsn), row_count(dsn, "readings_values")) == (case.messages, values)
    (sizes := _sizes(dsn)).subtract(empty)
    parts = [*dict.fromkeys(_PARTS.values()), _REST]
    notes = {part: f"{sizes[f'indexes of {part}'] / case.messages:.0f} of them in indexes" for part in parts}
    if layout == "compact":
        notes["values"] += f"; {packed_note(dsn, values)}"
    ((payload,),) = query(dsn, "SELECT avg(length(payload))::float8 FROM readings")
    notes["total"] = f"the payload has {payload:.0f} bytes"
    sizes["total"] = sum(sizes[part] for part in parts)
    ((series_hours,),) = query(dsn, "SELECT count(*) FROM readings_hourly WHERE count > 0")
    hourly = sizes["hourly summaries"] / series_hours
    return [
        *(
            Measurement(subject=f"{name}: {part}", value=sizes[part] / case.messages, unit="bytes/message", note=note)
            for part, note in notes.items()
        ),
        Measurement(subject=f"{name}: total", value=sizes["total"] / values, unit="bytes/reading"),
        Measurement(
            subject=f"{name}: hourly summaries", value=hourly, unit="bytes/series/hour", note=f"{series_hours:,} rows"
        ),
    ]


def _sizes(dsn: str) -> Counter[str]:
    """The bytes of each part with its indexes, and of those indexes alone."""
    query(dsn, "VACUUM")
    sizes: Counter[str] = Counter()
    for table, total, indexes in query(dsn, _TABLES):
        part = _PARTS.get(table, _REST)
        sizes.update({part: total, f"indexes of {part}": indexes})
    return sizes
