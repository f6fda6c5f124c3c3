"""Defines the options whose value is a duration, such as `--wait 10m` or `--expires 30d`. Commands receive seconds."""

import math
from dataclasses import dataclass
from typing import Any, Final

import typer

from tidegate_admin.units import format_duration
from tidegate_cli.commands.framework import DURATION
from tidegate_values.durations import exact_duration_ms

HOUR_S: Final = 3_600
DAY_S: Final = 86_400
YEAR_S: Final = 365 * DAY_S


@dataclass(frozen=True)
class Duration:
    """Parses an option's value, and checks its range."""

    s_min: float = 0
    s_max: float = math.inf
    bare_unit_s: int | None = 1
    """The unit of a number that has none. With None, such a number is refused."""

    __name__ = "duration"  # Typer names the option's type after its parser

    def __call__(self, given: str | float) -> float:
        """Return the seconds. Typer also passes the option's default, which is in seconds."""
        seconds = self.seconds_in(given) if isinstance(given, str) else given
        if seconds is None:
            raise typer.BadParameter(
                f"{given!r} is not a duration; give a number with ms, s, m (minutes), h, d, w or y, such as 10m or 30d"
            )
        if not self.s_min <= seconds <= self.s_max:
            side, limit_s = ("most", self.s_max) if seconds > self.s_max else ("least", self.s_min)
            raise typer.BadParameter(f"it must be at {side} {format_duration(round(limit_s * 1000))}, not {given}")
        return seconds

    def seconds_in(self, text: str) -> float | None:
        """Return the seconds, whatever their range, or None if the text is no duration."""
        try:
            number = float(text)
        except ValueError:
            duration_ms = exact_duration_ms(text.strip())
            return None if duration_ms is None else float(duration_ms / 1000)
        return None if self.bare_unit_s is None else number * self.bare_unit_s


def duration_option(words: str, *flags: str, s_min: float = 0, s_max: float = math.inf) -> Any:
    """Return an option with this help. A number without a unit is seconds."""
    return typer.Option(*flags, help=words, metavar=DURATION, parser=Duration(s_min, s_max))


def lifetime_option(words: str, *, s_min: float = 0, s_max: float = math.inf) -> Any:
    """Return the option --expires. It needs a unit, because lifetimes range from seconds to years."""
    return typer.Option("--expires", help=words, metavar=DURATION, parser=Duration(s_min, s_max, bare_unit_s=None))
