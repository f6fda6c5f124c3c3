"""Formats a benchmark's results as a table and as JSON."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import asdict, dataclass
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

    def as_dict(self) -> dict[str, Any]:
        return asdict(self)


def medians(runs: Sequence[Sequence[Measurement]]) -> list[Measurement]:
    """For each row of a benchmark the middle one of its runs, with the note that goes with that value."""
    return [sorted(rows, key=lambda row: row.value)[len(rows) // 2] for rows in zip(*runs, strict=True)]


def number_text(value: float) -> str:
    """A number with as many digits as are worth reading."""
    return f"{value:,.0f}" if abs(value) >= 100 else f"{value:,.2f}"


def print_table(name: str, measurements: list[Measurement], seconds: float) -> None:
    """The rows, aligned."""
    print(f"\n{name}  ({seconds:.0f} s)")
    width = max(len(row.subject) for row in measurements)
    for row in measurements:
        note = f"   {row.note}" if row.note else ""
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
