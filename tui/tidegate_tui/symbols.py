"""Defines the characters that the screens are drawn with, in Unicode and in ASCII.

Health is always shown as a symbol and a word. Colour is only an addition.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from enum import StrEnum
from typing import Final

from tidegate_admin.observe.state.model import Health


class Tone(StrEnum):
    """Names the meaning of a piece of text in a table or panel. Themes give each tone a colour."""

    PLAIN = "plain"
    STRONG = "strong"
    MUTED = "muted"
    OK = "ok"
    WARNING = "warning"
    DOWN = "down"
    ACCENT = "accent"


_TONE_STYLES: Final[Mapping[Tone, str]] = {
    Tone.PLAIN: "",
    Tone.STRONG: "bold",
    Tone.MUTED: "$foreground-muted",
    Tone.OK: "$success",
    Tone.WARNING: "bold $warning",
    Tone.DOWN: "bold $error",
    Tone.ACCENT: "$accent",
}

_HEALTH_TONES: Final[Mapping[Health, Tone]] = {
    Health.OK: Tone.OK,
    Health.WARNING: Tone.WARNING,
    Health.DOWN: Tone.DOWN,
    Health.UNKNOWN: Tone.MUTED,
}


def tone_style(tone: Tone) -> str:
    """The style of a tone, for `textual.content.Content`."""
    return _TONE_STYLES[tone]


def health_tone(health: Health) -> Tone:
    """The tone in which a health is drawn."""
    return _HEALTH_TONES[health]


@dataclass(frozen=True, slots=True, kw_only=True)
class Symbols:
    """Holds one set of drawing characters, each one cell wide, and draws bars and sparklines with them."""

    ascii_only: bool
    healths: Mapping[Health, str]
    bars: str
    """Levels of a sparkline, lowest first; the first one stands for nothing."""
    bar_parts: str
    """Parts of one cell of a horizontal bar, the smallest first, the full cell last."""
    arrow_line: str
    arrow_pulse: str
    arrow_broken: str
    arrow_head: str
    rising: str
    falling: str
    ellipsis: str
    dot: str
    pointer: str

    def health(self, health: Health) -> str:
        """Return the symbol and the word for a health."""
        return f"{self.healths[health]} {health.value}"

    def bar(self, part: float, width: int) -> str:
        """Draw a horizontal bar that fills `part` (0 to 1) of `width` cells. Any value above zero is visible."""
        if width <= 0:
            return ""
        eighths = max(0 if part <= 0 else 1, round(min(1.0, part) * width * len(self.bar_parts)))
        whole, rest = divmod(eighths, len(self.bar_parts))
        return (self.bar_parts[-1] * whole + (self.bar_parts[rest - 1] if rest else "")).ljust(width)

    def area(self, values: Sequence[float], width: int, height: int, top: float | None = None) -> list[str]:
        """The values as a filled area of several lines, highest line first, the newest value at the right."""
        shown = list(values[-width:]) if width > 0 else []
        highest = max(shown, default=0.0) if top is None else top
        steps = len(self.bars) - 1
        levels = [
            0 if value <= 0 or highest <= 0 else max(1, min(height * steps, round(value / highest * height * steps)))
            for value in shown
        ]
        return [
            "".join(self.bars[max(0, min(steps, level - line * steps))] for level in levels).rjust(width)
            for line in range(height - 1, -1, -1)
        ]

    def sparkline(self, values: Sequence[float], width: int, top: float | None = None) -> str:
        """The last `width` values as bars, the newest at the right; `top` is the value of a full bar."""
        shown = values[-width:] if width > 0 else ()
        highest = max(shown, default=0.0) if top is None else top
        steps = len(self.bars) - 1
        if highest <= 0:
            line = self.bars[0] * len(shown)
        else:
            line = "".join(
                self.bars[0 if value <= 0 else max(1, min(steps, round(value / highest * steps)))] for value in shown
            )
        return line.rjust(width)

    def trend(self, values: Sequence[float], width: int) -> str:
        """Draw the last `width` values as bars that span from the lowest to the highest of them."""
        halves = [value / 2 for value in values[-width:]]  # the distance between two halves is always finite
        low, high, steps = min(halves, default=0.0), max(halves, default=0.0), len(self.bars) - 2
        levels = [round((half - low) / (high - low) * steps) if high > low else 0 for half in halves]
        return "".join(self.bars[1 + level] for level in levels).rjust(width)


UNICODE: Final = Symbols(
    ascii_only=False,
    healths={Health.OK: "●", Health.WARNING: "▲", Health.DOWN: "✖", Health.UNKNOWN: "○"},
    bars=" ▁▂▃▄▅▆▇█",
    bar_parts="▏▎▍▌▋▊▉█",
    arrow_line="─",
    arrow_pulse="━",
    arrow_broken="╌",
    arrow_head="▶",
    rising="▲",
    falling="▼",
    ellipsis="…",
    dot="·",
    pointer="▸",
)

ASCII: Final = Symbols(
    ascii_only=True,
    healths={Health.OK: "+", Health.WARNING: "!", Health.DOWN: "X", Health.UNKNOWN: "?"},
    bars=" _.-=+*#",
    bar_parts="#",
    arrow_line="-",
    arrow_pulse="=",
    arrow_broken=".",
    arrow_head=">",
    rising="^",
    falling="v",
    ellipsis="~",
    dot="-",
    pointer=">",
)
