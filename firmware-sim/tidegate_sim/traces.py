"""Recorded sensor data, replayed as signals: CSV files with a timestamp and a value in each row.

The bundled traces are from the Numenta Anomaly Benchmark (NAB, `realKnownCause`), MIT licence beside them: real
temperatures of a machine and of an office building, each up to a failure of the system. They are replayed a row a
sample, so the time between rows shrinks to whatever the fleet's rate is; at the end a trace begins again.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import dropwhile
from pathlib import Path
from typing import Final

from tidegate_sim.errors import TraceError
from tidegate_wire.errors import ConfigError
from tidegate_wire.tables import Row, is_number, read_numbers, read_rows

TRACE_BYTES_MAX: Final = 256 * 1024 * 1024
"""A trace is held in memory, once for the whole fleet; this is some ten million rows."""

_VALUE_NAMES: Final = ("value", "reading", "measurement")
_TIME_NAMES: Final = ("timestamp", "time", "datetime", "date")
_NO_READING: Final = frozenset({"", "-", "na", "n/a", "#n/a", "null"})
_HEAD_ROWS: Final = 50


@dataclass(frozen=True, slots=True, kw_only=True)
class Trace:
    """The values of one CSV file, in its order."""

    quantity: str
    """What was measured: the file's name without its suffix."""
    values: tuple[float, ...]

    def replay(self, start: int) -> Iterator[float]:
        """The values from row `start` (modulo the length) on, without end."""
        index = start % len(self.values)
        while True:
            yield from self.values[index:] if index else self.values
            index = 0


def bundled_traces() -> tuple[Path, ...]:
    """The traces that come with Tidegate, sorted by name: inside the package in a wheel, beside it in a checkout."""
    package = Path(__file__).parent
    for folder in (package / "traces", package.parent / "traces"):
        if folder.is_dir():
            return tuple(sorted(folder.glob("*.csv")))
    raise TraceError("the bundled traces are missing", hint="install tidegate again, or name a CSV file with --trace")


def read_trace(path: Path) -> Trace:
    """Read a CSV file: its column `value`, or else the last one with numbers. Titles, units, totals, notes below the
    table and rows without a reading are passed over.

    Raises:
        TraceError: the file can't be read, is too large, or a reading is no finite number.
    """
    hint = f"name a CSV file of rows `timestamp,value`, for example one of {bundled_traces()[0].parent}"
    try:
        rows, column = _readings(read_rows(path, bytes_max=TRACE_BYTES_MAX), path)
        values = read_numbers(rows, column, source=str(path))
    except ConfigError as error:
        raise TraceError(str(error), hint=hint) from error
    if not values:
        raise TraceError(f"the trace {path} has no rows with a number", hint=hint)
    return Trace(quantity=path.stem, values=tuple(values))


def _readings(rows: list[Row], path: Path) -> tuple[list[Row], int]:
    """The rows that should hold a reading, and its column."""
    head = [row for row in rows[:_HEAD_ROWS] if not any(map(is_number, row.cells))]
    headers = (row for names in (_VALUE_NAMES, _TIME_NAMES) for row in head[::-1] if row.column_of(*names) is not None)
    header = next(headers, Row(0, []))
    first_line = next((row.line for row in head if row.cells == header.cells), 0)  # pages may repeat it
    rows = [row for row in rows if row.line > first_line and row.cells != header.cells and not row.is_total]
    column = header.column_of(*_VALUE_NAMES)
    if column is None:
        numbers = {at for row in rows[-_HEAD_ROWS:] for at, cell in enumerate(row.cells) if is_number(cell)}
        column = max(numbers - {header.column_of(*_TIME_NAMES)}, default=0)
    rows = [row for row in rows if row.cell(column).casefold() not in _NO_READING]

    def is_title_or_units(row: Row) -> bool:
        return not any(re.match(r"\W*\d", cell) for cell in (row.cells if header.cells else [row.cell(column)]))

    rows = list(dropwhile(is_title_or_units, rows))
    for row in rows:
        if header.cells and is_number(row.cell(len(header.cells))):
            raise ConfigError(f"{path}:{row.line}: has more cells than the header; put decimal commas in quotes")
    return rows, column
