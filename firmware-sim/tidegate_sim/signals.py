"""Generates what simulated devices measure: synthetic signals, recorded traces, and drifting clocks.

The bundled traces are real temperatures of a machine and of an office building, from the Numenta Anomaly Benchmark
(NAB, `realKnownCause`; its MIT licence is beside them). A trace is replayed at one row for each sample, and starts
again at its end.
"""

import math
import re
from collections.abc import Iterator
from dataclasses import dataclass
from enum import StrEnum
from itertools import dropwhile
from pathlib import Path
from random import Random
from typing import Final

from tidegate_runtime.csv_tables import Row, is_number, read_numbers, read_rows
from tidegate_sim.errors import TraceError
from tidegate_wire.errors import ConfigError

CLOCK_DRIFT_PPM_MAX: Final = 100.0
"""Cheap crystals are good to about 100 ppm over temperature: 8.6 s a day."""

_VALUE_DIGITS: Final = 4
"""A synthetic value is rounded to this many decimals, as a 16-bit converter gives no more."""


class SignalKind(StrEnum):
    """Names the synthetic signals."""

    SINE = "sine"
    WALK = "walk"
    SWITCH = "switch"


UNITS: Final = {SignalKind.SINE: "Cel", SignalKind.WALK: "%RH", SignalKind.SWITCH: "/"}
"""Units by their SenML names (RFC 8428, section 12.1)."""

QUANTITIES: Final = {SignalKind.SINE: "temperature", SignalKind.WALK: "humidity", SignalKind.SWITCH: "door"}


def synthesize(kind: SignalKind, rng: Random) -> Iterator[float]:
    """An endless signal of the kind; the same generator state gives the same values."""
    match kind:
        case SignalKind.SINE:
            return _sine_with_noise(rng)
        case SignalKind.WALK:
            return _random_walk(rng)
        case SignalKind.SWITCH:
            return _on_off(rng)


def _sine_with_noise(rng: Random) -> Iterator[float]:
    mean, amplitude = rng.uniform(15.0, 25.0), rng.uniform(1.0, 8.0)
    samples_per_turn, phase = rng.uniform(50.0, 500.0), rng.uniform(0.0, math.tau)
    step, noise = math.tau / samples_per_turn, amplitude / 50.0
    while True:
        yield round(mean + amplitude * math.sin(phase) + rng.gauss(0.0, noise), _VALUE_DIGITS)
        phase = (phase + step) % math.tau


def _random_walk(rng: Random) -> Iterator[float]:
    value, step = rng.uniform(30.0, 70.0), rng.uniform(0.05, 0.5)
    while True:
        yield round(value, _VALUE_DIGITS)
        value = min(100.0, max(0.0, value + rng.uniform(-step, step)))


def _on_off(rng: Random) -> Iterator[float]:
    state, change_probability = float(rng.random() < 0.5), rng.uniform(0.005, 0.1)
    while True:
        yield state
        if rng.random() < change_probability:
            state = 1.0 - state


@dataclass(frozen=True, slots=True, kw_only=True)
class DriftingClock:
    """Models a device's wall clock, which is set once and then runs slightly fast or slow."""

    unix_ms_at_start: float
    """What the clock shows at fleet time 0."""
    drift_ppm: float

    @classmethod
    def seeded(cls, rng: Random, unix_ms: float) -> DriftingClock:
        """A clock within the limits of cheap crystals, set to within a second."""
        return cls(
            unix_ms_at_start=unix_ms + rng.uniform(-500.0, 500.0),
            drift_ppm=rng.uniform(-CLOCK_DRIFT_PPM_MAX, CLOCK_DRIFT_PPM_MAX),
        )

    def time_ms(self, fleet_time_s: float) -> int:
        """What the clock shows `fleet_time_s` after the fleet's start, in ms since the Unix epoch."""
        return int(self.unix_ms_at_start + fleet_time_s * 1000.0 * (1.0 + self.drift_ppm * 1e-6))


TRACE_BYTES_MAX: Final = 256 * 1024 * 1024
"""A trace is held in memory, once for the whole fleet; this is some ten million rows."""

_VALUE_NAMES: Final = ("value", "reading", "measurement")
_TIME_NAMES: Final = ("timestamp", "time", "datetime", "date")
_NO_READING: Final = frozenset({"", "-", "na", "n/a", "#n/a", "null"})
_HEAD_ROWS: Final = 50


@dataclass(frozen=True, slots=True, kw_only=True)
class Trace:
    """Holds the values of one CSV file, in their order."""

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
    """Read a CSV file: its column `value`, or else the last one with numbers.

    Titles, units, totals, notes below the table and rows without a reading are skipped.

    Raises:
        TraceError: the file can't be read, is too large, or a reading is not a finite number.
    """
    hint = f"name a CSV file of rows `timestamp,value`, for example one of {bundled_traces()[0].parent}"
    try:
        table = read_rows(path, bytes_max=TRACE_BYTES_MAX, is_header=_is_header, only_numbers=True)
        rows, column = _readings(table, path)
        values = read_numbers(rows, column, source=str(path))
    except ConfigError as error:
        raise TraceError(str(error), hint=hint) from error
    if not values:
        raise TraceError(f"the trace {path} has no rows with a number", hint=hint)
    return Trace(quantity=path.stem, values=tuple(values))


def _is_header(row: Row) -> bool:
    return None not in (row.column_of(*_TIME_NAMES), row.column_of(*_VALUE_NAMES))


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
