"""Defines the monitor's colour themes, and the filter for terminals that support only ASCII."""

from functools import lru_cache
from typing import Final

from rich.cells import cell_len
from rich.segment import Segment
from textual.color import Color
from textual.filter import LineFilter
from textual.theme import Theme

DEFAULT_THEME: Final = "tide"

THEMES: Final = (
    Theme(
        name="tide",
        primary="#3aa6b9",
        secondary="#7a9cc6",
        accent="#5fd0c5",
        success="#6fcf97",
        warning="#f2c14e",
        error="#f2706b",
        foreground="#d7e3ea",
        background="#0b1720",
        surface="#10202c",
        panel="#162b39",
        dark=True,
    ),
    Theme(
        name="ebb",
        primary="#0b6e82",
        secondary="#40648c",
        accent="#00808a",
        success="#1c7c46",
        warning="#9a6200",
        error="#b3261e",
        foreground="#12242e",
        background="#f6f9fa",
        surface="#eaf0f2",
        panel="#dde7ea",
        dark=False,
    ),
    # Okabe and Ito's palette: told apart with protanopia, deuteranopia and tritanopia.
    Theme(
        name="colour-blind",
        primary="#56b4e9",
        secondary="#cc79a7",
        accent="#56b4e9",
        success="#56b4e9",
        warning="#f0e442",
        error="#e69f00",
        foreground="#e8e8e8",
        background="#101418",
        surface="#181d22",
        panel="#222930",
        dark=True,
    ),
    Theme(
        name="high-contrast",
        primary="#00ffff",
        secondary="#ffffff",
        accent="#00ffff",
        success="#00ff7f",
        warning="#ffff00",
        error="#ff6b6b",
        foreground="#ffffff",
        background="#000000",
        surface="#000000",
        panel="#1c1c1c",
        dark=True,
        text_alpha=1.0,
        variables={"text-muted": "#ffffff", "footer-description-foreground": "#ffffff"},
    ),
)


# A filter for terminals that support only ASCII. It replaces every other character with the nearest ASCII one.

_NEAREST: Final = str.maketrans(
    {
        **dict.fromkeys("─━╌╍═▔▁‾", "-"),
        **dict.fromkeys("│┃║▏▎▕▌▐▊", "|"),
        **dict.fromkeys("╭╮╰╯┌┐└┘┏┓┗┛├┤┬┴┼╔╗╚╝", "+"),
        **dict.fromkeys("▂▃▄▅▆▇█▉▋▍", "#"),
        **dict.fromkeys("·•\N{EN DASH}—\N{HYPHEN}", "-"),
        "…": "~", "▸": ">", "▶": ">", "◀": "<", "▲": "^", "▼": "v", "●": "*", "○": "o", "✖": "X", "✓": "+",
        "↑": "^", "↓": "v", "←": "<", "→": ">", "⏎": ">", "␣": "_",
        "“": '"', "”": '"', "\N{LEFT SINGLE QUOTATION MARK}": "'",
        "\N{RIGHT SINGLE QUOTATION MARK}": "'", "\N{MULTIPLICATION SIGN}": "x",
    }
)  # fmt: skip


@lru_cache(4096)
def to_ascii(text: str) -> str:
    """Convert text to ASCII of the same width. A character without an equivalent becomes `?`."""
    if text.isascii():
        return text
    return "".join(char if char.isascii() else "?" * cell_len(char) for char in text.translate(_NEAREST))


class AsciiFilter(LineFilter):
    """Replaces every non-ASCII character on its way to the terminal, also in Textual's own widgets."""

    def apply(self, segments: list[Segment], background: Color) -> list[Segment]:  # noqa: ARG002 # the seam's
        """The same segments in ASCII."""
        return [
            segment if segment.text.isascii() else Segment(to_ascii(segment.text), segment.style, segment.control)
            for segment in segments
        ]
