"""Makes untrusted text safe to draw, fits text into columns, and defines lines of styled text.

Text from devices must never be interpreted, neither as terminal escape sequences nor as Textual markup. So it is
escaped here, and then drawn as `textual.content.Content`, never as a markup string.
"""

import unicodedata
from enum import StrEnum
from typing import Final, NamedTuple

from rich.cells import cell_len, set_cell_size

SHOWN_CHARS_MAX: Final = 512
"""No name or reason needs more on a screen, and a hostile one must not make drawing slow."""

_MARKS_MAX: Final = 2
"""Combining marks that may follow each other; real scripts need no more, stacks of them paint over other lines."""

_BLANK_LETTERS: Final = frozenset("\u115f\u1160\u2800\u3164\uffa0")
"""Unicode calls them printable letters, and they show as nothing."""


def safe_text(text: str, chars_max: int = SHOWN_CHARS_MAX) -> str:
    """Return the text on one line, with everything escaped that a terminal might interpret or that changes how the rest
    reads.

    That is whatever Unicode does not call printable (control characters, line separators, direction overrides),
    combining marks piled on each other, and letters that show as nothing.
    """
    if len(text) > chars_max:
        text = text[: chars_max - 1] + "…"
    if not text.isprintable():
        text = "".join(char if char.isprintable() else _escaped(char) for char in text)
    return text if text.isascii() else _without_tricks(text)


def _without_tricks(text: str) -> str:
    parts: list[str] = []
    marks = 0
    for char in text:
        marks = marks + 1 if _is_mark(char) else 0
        parts.append(_escaped(char) if marks > _MARKS_MAX or char in _BLANK_LETTERS else char)
    return "".join(parts)


def _is_mark(char: str) -> bool:
    return not char.isascii() and unicodedata.category(char) in ("Mn", "Me")


def _escaped(char: str) -> str:
    return char.encode("unicode_escape").decode("ascii")


def fitted(text: str, width: int, *, right: bool = False, keep_end: bool = False, ellipsis: str = "…") -> str:
    """Return the text in exactly `width` cells: padded, or shortened with an ellipsis.

    With `keep_end` it loses its middle, because names differ at their beginnings and, more often, at their ends.
    """
    length = cell_len(text)
    if length > width > 0 and keep_end:
        start = (width - 1) // 3
        return set_cell_size(set_cell_size(text, start) + ellipsis + _end_of(text, width - 1 - start), width)
    if length > width:
        return set_cell_size(text, max(0, width - 1)) + (ellipsis if width > 0 else "")
    return " " * (width - length) + text if right else text + " " * (width - length)


def _end_of(text: str, width: int) -> str:
    """The last characters that fit into `width` cells."""
    start = len(text)
    left = width
    while start > 0 and (left := left - cell_len(text[start - 1])) >= 0:
        start -= 1
    return text[start:]


# Lines of styled text, which the sans-IO code passes to the screens. Only the screens know the colours.


class TextRole(StrEnum):
    """Names the role of a piece of text. The theme gives each role a colour."""

    PLAIN = "plain"
    STRONG = "strong"
    MUTED = "muted"
    KEY = "key"
    STRING = "string"
    NUMBER = "number"
    WORD = "word"
    """The JSON literals `true`, `false` and `null`."""
    NOTE = "note"
    """The monitor's own remark about the text, which is never part of the text."""
    GOOD = "good"
    WARNING = "warning"
    BAD = "bad"


class Piece(NamedTuple):
    """Holds text that has one role and is safe to draw."""

    text: str
    ink: TextRole = TextRole.PLAIN


type Line = tuple[Piece, ...]


def plain(line: Line) -> str:
    """The text of a line alone."""
    return "".join([piece.text for piece in line])


def cut_line(line: Line, width: int, ellipsis: str) -> Line:
    """The line in at most `width` cells, with an ellipsis where it was cut."""
    left = width
    for index, piece in enumerate(line):
        length = cell_len(piece.text)
        more = any(later.text for later in line[index + 1 :])
        if length > left or (length == left and more):
            last = piece._replace(text=set_cell_size(piece.text, max(0, left - 1)) + (ellipsis if left > 0 else ""))
            return (*line[:index], last)
        left -= length
    return line
