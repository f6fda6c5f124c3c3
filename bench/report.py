"""Formats a benchmark's results as a table and as JSON."""

from collections.abc import Iterable, Sequence
from dataclasses import asdict, dataclass, replace
from typing import Any


class Skipped(Exception):  # noqa: N818  # says what happened
    """A benchmark that can't run here; the message says why."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Measurement:
    """One measured value, and what was measured."""

    subject: str
    """What was measured: a program and its load."""
    value: float
    unit: str
    note: str = ""
    """What a reader must know to interpret the value."""
    runs: tuple[float, ...] = ()
    """If the value is a median, the values of all runs in ascending order."""

    def as_dict(self) -> dict[str, Any]:
        return asdict(self)


def medians(runs: Sequence[Sequence[Measurement]]) -> list[Measurement]:
    """For each row of a benchmark the middle one of its runs, with the note that goes with that value."""
    return list(runs[0]) if len(runs) == 1 else [median(rows) for rows in zip(*runs, strict=True)]


def median(rows: Iterable[Measurement]) -> Measurement:
    """The middle one of several measurements of one subject."""
    ordered = sorted(rows, key=lambda row: row.value)
    return replace(ordered[len(ordered) // 2], runs=tuple(row.value for row in ordered))


def ratio(subject: str, ours: float, theirs: float, note: str = "") -> Measurement:
    """Divide two values of the same run, in which the machine had the same speed for both."""
    return Measurement(subject=subject, value=ours / theirs, unit="ratio", note=note)


def ratios(ours: Iterable[Measurement], theirs: Iterable[Measurement], peer: str) -> list[Measurement]:
    """Compare each of our rows with the peer's row in the same position."""
    return [ratio(f"{one.subject} / {peer}", one.value, other.value) for one, other in zip(ours, theirs, strict=True)]


def number_text(value: float) -> str:
    """A number with as many digits as are worth reading."""
    return f"{value:,.0f}" if abs(value) >= 100 else f"{value:,.2f}"


def print_row(row: Measurement) -> Measurement:
    """Print a row of a long run as soon as it is known, and return it."""
    print(f"{row.subject:<84} {number_text(row.value):>8} {row.unit}   {row.note}".rstrip(), flush=True)
    return row


def print_table(name: str, measurements: list[Measurement], seconds: float) -> None:
    """The rows, aligned."""
    print(f"\n{name}  ({seconds:.0f} s)")
    width = max(len(row.subject) for row in measurements)
    for row in measurements:
        note = f"   {row.note}" if row.note else ""
        if row.runs:
            note = f" ({number_text(row.runs[0])} to {number_text(row.runs[-1])} in {len(row.runs)} runs){note}"
        print(f"  {row.subject:<{width}}  {number_text(row.value):>12} {row.unit}{note}", flush=True)


def side_by_side(ours: Sequence[Measurement], theirs: Sequence[Measurement], commit: str) -> str:
    """A table of both and their ratios. The rows of peers, the same programs on both sides, show how runs vary."""
    others = {(row.subject, row.unit): row.value for row in theirs}
    width = max(len(row.subject) for row in ours)
    lines = [f"  {'':<{width}}  {commit:>12}  {'now':>12}  now/then"]
    for row in ours:
        other = others.get((row.subject, row.unit))
        then = "-" if other is None else number_text(other)
        ratio = f"{row.value / other:.2f}" if other else "-"
        lines.append(f"  {row.subject:<{width}}  {then:>12}  {number_text(row.value):>12}  {ratio:>8}  {row.unit}")
    return "\n".join(lines)
