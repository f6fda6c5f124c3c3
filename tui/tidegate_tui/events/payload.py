"""Formats a payload as indented JSON, text or a hex dump that is safe to draw.

Only the first part of a large payload is formatted, so the cost is bounded. `examine` validates JSON first, so that
formatting it can't fail.
"""

import json
import math
import re
import struct
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from enum import StrEnum
from typing import Any, Final, NamedTuple

from tidegate_tui.text import Line, Piece, TextRole, safe_text

# Binary payloads: a hex dump, and a guess at their format.

_SIGNATURES: Final[tuple[tuple[bytes, str], ...]] = (
    (b"\x1f\x8b", "gzip"),
    (b"\x28\xb5\x2f\xfd", "a zstd frame"),
    (b"\x04\x22\x4d\x18", "an LZ4 frame"),
    (b"BZh", "bzip2"),
    (b"\xfd7zXZ\x00", "xz"),
    (b"PK\x03\x04", "a ZIP archive"),
    (b"\x89PNG\r\n\x1a\n", "a PNG image"),
    (b"\xff\xd8\xff", "a JPEG image"),
    (b"GIF8", "a GIF image"),
    (b"%PDF-", "a PDF document"),
    (b"\x7fELF", "an ELF program"),
    (b"SQLite format 3\x00", "an SQLite database"),
    (b"OggS", "an Ogg stream"),
    (b"\x00asm", "WebAssembly"),
    (b"\x00\x00\x00\x00", "zeros first: a Confluent schema-registry frame, or plain zeros"),
)
_WIDE_DUMP_COLUMNS: Final = 78
"""What a dump of 16 bytes a line takes; narrower views get 8."""


def guess(data: bytes) -> str:
    """Return a guess at the bytes' format, or an empty string if nothing fits."""
    for signature, name in _SIGNATURES:
        if data.startswith(signature):
            return name
    for look in (_as_zlib, _as_numbers, _as_map):
        found = look(data)
        if found:
            return found
    return ""


def _as_zlib(data: bytes) -> str:
    """RFC 1950, section 2.2: method 8, and the header's two bytes divide by 31."""
    if len(data) > 6 and data[0] & 0x0F == 8 and data[0] >> 4 <= 7 and int.from_bytes(data[:2], "big") % 31 == 0:
        return "zlib"
    return ""


def _as_numbers(data: bytes) -> str:
    """Interpret the bytes as raw binary numbers, and return the plausible readings."""
    formats = {2: ("<h", ">h"), 4: ("<f", ">f", "<i", ">i"), 8: ("<d", ">d", "<q", ">q")}.get(len(data))
    if formats is None:
        return ""
    names = {"h": "int16", "f": "float32", "i": "int32", "d": "float64", "q": "int64"}
    readings = []
    for shape in formats:
        (value,) = struct.unpack(shape, data)
        if isinstance(value, float) and not (math.isfinite(value) and 1e-6 <= abs(value) < 1e9):
            continue
        if isinstance(value, int) and len(data) > 2 and abs(value) > 10**12:
            continue
        order = "little" if shape[0] == "<" else "big"
        readings.append(
            f"{names[shape[1]]} {order}-endian {value:.7g}"
            if isinstance(value, float)
            else f"{names[shape[1]]} {order}-endian {value:,}"
        )
    return "; ".join(readings[:3])


def _as_map(data: bytes) -> str:
    """MessagePack and CBOR both write a small map of named fields as its length, then a short text."""
    if len(data) < 4:
        return ""
    first, second = data[0], data[1]
    if 0x81 <= first <= 0x8F and 0xA1 <= second <= 0xBF and _is_name(data[2 : 2 + (second & 0x1F)]):
        return "MessagePack, a map"
    if (0xA1 <= first <= 0xB7 or first == 0xBF) and 0x61 <= second <= 0x77 and _is_name(data[2 : 2 + (second & 0x1F)]):
        return "CBOR, a map"
    return ""


def _is_name(text: bytes) -> bool:
    return bool(text) and text.isascii() and text.decode("ascii").isprintable()


def hex_dump(data: bytes, columns: int) -> list[Line]:
    """Offset, bytes, and their ASCII, 16 bytes a line where there is room for it."""
    per_line = 16 if columns >= _WIDE_DUMP_COLUMNS else 8
    return [_dump_line(data[start : start + per_line], start, per_line) for start in range(0, len(data), per_line)]


def _dump_line(chunk: bytes, start: int, per_line: int) -> Line:
    pairs = [f"{byte:02x}" for byte in chunk] + ["  "] * (per_line - len(chunk))
    groups = "  ".join(" ".join(pairs[first : first + 8]) for first in range(0, per_line, 8))
    text = "".join(chr(byte) if 0x20 <= byte < 0x7F else "." for byte in chunk)
    return (
        Piece(f"{start:06x}  ", TextRole.MUTED),
        Piece(groups, TextRole.NUMBER),
        Piece("  "),
        Piece(text, TextRole.STRING),
    )


# JSON is indented and coloured from its original text, so that it shows what was sent. Numbers stay as they were
# written, and duplicate keys stay too.

LINES_MAX: Final = 2_000
"""Lines that are laid out; nobody reads more, and each costs time when the screen is drawn."""
STRING_CHARS_MAX: Final = 2_000
"""The most characters of one string that are shown. The rest are only counted."""
INDENT_LEVELS_MAX: Final = 20
"""The deepest indentation. Deeper levels would be pushed out of view."""
_ROW_CHARS_MAX: Final = 60
"""An array of plain values stays on one line up to this length."""

_TOKEN: Final = re.compile(r'"(?:[^"\\]|\\.)*"|[\[\]{}:,]|[^\s\[\]{}:,"]+', re.DOTALL)
_WORDS: Final = frozenset(("true", "false", "null", "NaN", "Infinity", "-Infinity"))


class JsonFacts(NamedTuple):
    """Lists the oddities of a JSON text."""

    duplicate_keys: tuple[str, ...]
    beyond_standard: tuple[str, ...]
    """NaN and the like, which most readers of JSON refuse."""


class NotJsonError(ValueError):
    """Reports text that is not JSON, or is nested too deeply."""


def examine(text: str) -> JsonFacts:
    """Whether a text is JSON, and what is odd about it.

    Raises:
        NotJsonError: it is not.
    """
    duplicates: dict[str, None] = {}
    beyond: dict[str, None] = {}

    def look_at_keys(pairs: list[tuple[str, Any]]) -> None:
        if len(dict(pairs)) != len(pairs):
            counts = Counter(key for key, _ in pairs)
            duplicates.update((key, None) for key, count in counts.items() if count > 1)

    def note_word(word: str) -> None:
        beyond[word] = None

    try:  # the numbers' values are not needed, and Python refuses to convert very long ones
        json.loads(text, object_pairs_hook=look_at_keys, parse_constant=note_word, parse_int=len, parse_float=len)
    except RecursionError as error:
        raise NotJsonError("it is nested too deeply") from error
    except ValueError as error:
        raise NotJsonError(str(error)) from error
    return JsonFacts(tuple(duplicates), tuple(beyond))


class FormattedJson(NamedTuple):
    """Holds formatted JSON. `complete` is False if lines were left out."""

    lines: list[Line]
    complete: bool


def lay_out(text: str) -> FormattedJson:
    """Indent a text that `examine` has accepted as JSON, with one value per line."""
    layout = _Layout(_TOKEN.findall(text))
    return FormattedJson(layout.lines, layout.complete)


class _Layout:
    """Indents JSON tokens in one pass without recursion, so any depth is safe."""

    def __init__(self, tokens: Sequence[str]) -> None:
        self.lines: list[Line] = []
        self._tokens = tokens
        self._line: list[Piece] = []
        self._depth = 0
        position = 0
        while position < len(tokens) and len(self.lines) < LINES_MAX:
            position = self._take(position)
        self.complete = position == len(tokens)
        if self._line and self.complete:
            self._end_line()

    def _take(self, position: int) -> int:
        """Lay out the token at `position`; returns where the next one is."""
        token = self._tokens[position]
        if token in ("{", "["):
            return self._open(position)
        if token in ("}", "]"):
            self._end_line()
            self._depth -= 1
            self._indent()
            self._line.append(Piece(token, TextRole.MUTED))
        elif token == ",":
            self._line.append(Piece(",", TextRole.MUTED))
            self._end_line()
            self._indent()
        elif token == ":":
            self._line.append(Piece(": ", TextRole.MUTED))
        else:
            is_key = position + 1 < len(self._tokens) and self._tokens[position + 1] == ":"
            self._line.extend(_value(token, TextRole.KEY if is_key else TextRole.STRING))
        return position + 1

    def _open(self, position: int) -> int:
        token = self._tokens[position]
        if self._tokens[position + 1] in ("}", "]"):
            self._line.append(Piece(token + self._tokens[position + 1], TextRole.MUTED))
            return position + 2
        if token == "[" and (end := self._end_of_row(position)) is not None:
            for inner in self._tokens[position:end]:
                self._line.extend(
                    (Piece(", " if inner == "," else inner, TextRole.MUTED),) if inner in "[,]" else _value(inner)
                )
            return end
        self._line.append(Piece(token, TextRole.MUTED))
        self._end_line()
        self._depth += 1
        self._indent()
        return position + 1

    def _end_of_row(self, start: int) -> int | None:
        """Return where a short array of plain values ends, or None if this is not one."""
        chars = 0
        for position in range(start + 1, len(self._tokens)):
            token = self._tokens[position]
            if token == "]":
                return position + 1
            chars += len(token)
            if token in ("{", "[") or chars > _ROW_CHARS_MAX:
                return None
        return None

    def _indent(self) -> None:
        levels = min(self._depth, INDENT_LEVELS_MAX)
        if levels:
            self._line.append(Piece("  " * levels))
        if self._depth > INDENT_LEVELS_MAX:
            self._line.append(Piece(f"({self._depth}) ", TextRole.NOTE))

    def _end_line(self) -> None:
        self.lines.append(tuple(self._line))
        self._line = []


def _value(token: str, string_ink: TextRole = TextRole.STRING) -> tuple[Piece, ...]:
    if not token.startswith('"'):
        ink = TextRole.WORD if token in _WORDS else TextRole.NUMBER
        return _cut(token, ink)
    if "\\" in token:
        # Show \u00b0 as its character, and keep quotes escaped.
        token = json.dumps(json.loads(token), ensure_ascii=False)
    return _cut(token, string_ink)


def _cut(text: str, ink: TextRole) -> tuple[Piece, ...]:
    if len(text) <= STRING_CHARS_MAX:
        return (Piece(safe_text(text, STRING_CHARS_MAX), ink),)
    more = len(text) - STRING_CHARS_MAX
    return (
        Piece(safe_text(text[:STRING_CHARS_MAX], STRING_CHARS_MAX), ink),
        Piece(f" {more:,} more characters", TextRole.NOTE),
    )


# A payload as lines that are safe to draw.

JSON_BYTES_MAX: Final = 256 * 1024
"""Larger JSON is shown as text: laying it out would hold up the keyboard."""
TEXT_BYTES_MAX: Final = 64 * 1024
DUMP_BYTES_MAX: Final = 4 * 1024
TEXT_LINE_CHARS_MAX: Final = 2_000
ONE_LINE_BYTES_MAX: Final = 512
"""The most bytes of a payload that are examined for a row of a list."""


class PayloadKind(StrEnum):
    """Names the kinds of payload."""

    EMPTY = "empty"
    JSON = "JSON"
    TEXT = "text"
    BINARY = "binary"


@dataclass(frozen=True, slots=True, kw_only=True)
class PayloadText:
    """Holds a formatted payload and notes about it."""

    kind: PayloadKind
    lines: tuple[Line, ...]
    notes: tuple[str, ...] = ()
    """What is odd about it, in words."""
    cut_bytes: int = 0
    """How much at its end is not shown."""


def payload_text(payload: bytes, columns: int) -> PayloadText:
    """What to show of a payload in a view that is `columns` wide."""
    if not payload:
        return PayloadText(kind=PayloadKind.EMPTY, lines=((Piece("no payload", TextRole.NOTE),),))
    text = _text_of(payload)
    if text is None:
        return _binary(payload, columns)
    if len(payload) <= JSON_BYTES_MAX and text.lstrip()[:1] in _JSON_STARTS:
        return _json(payload, text)
    notes = ("too large to be formatted as JSON",) if len(payload) > JSON_BYTES_MAX and text[:1] in ("{", "[") else ()
    return _plain_text(payload, text, notes)


def one_line(payload: bytes, chars_max: int) -> Line:
    """The beginning of a payload for one row of a list."""
    if not payload:
        return (Piece("no payload", TextRole.NOTE),)
    head = payload[:ONE_LINE_BYTES_MAX]
    text = _decoded(head, cut=len(payload) > len(head))
    if text is None:
        return (Piece(f"{len(payload):,} B ", TextRole.NOTE), Piece(head[:32].hex(" "), TextRole.MUTED))
    return (Piece(safe_text(text.strip("\r\n"), chars_max)),)


_JSON_STARTS: Final = frozenset('{["-0123456789tfnNI')


def _text_of(payload: bytes) -> str | None:
    """Decode the part of the payload that is shown.

    Return None if it is not UTF-8, or is full of control characters.
    """
    head = payload[:JSON_BYTES_MAX]
    text = _decoded(head, cut=len(payload) > len(head))
    if text is None or _looks_binary(text):
        return None
    return text


def _decoded(head: bytes, *, cut: bool) -> str | None:
    try:
        return head.decode()
    except UnicodeDecodeError as error:
        if cut and len(head) - error.start < 4:  # the truncation split a character
            try:
                return head[: error.start].decode()
            except UnicodeDecodeError:
                return None
        return None


def _looks_binary(text: str) -> bool:
    """Whether the text has a NUL, or more than one in eight of its first characters are control characters.

    Escape sequences alone do not make a text binary; they are shown escaped.
    """
    sample = text[:1024]
    controls = sum(char < " " and char not in "\t\r\n\x1b" for char in sample)
    return "\x00" in sample or controls * 8 > len(sample)


def _json(payload: bytes, text: str) -> PayloadText:
    try:
        facts = examine(text)
    except NotJsonError as error:
        looks_like_it = text.lstrip()[:1] in ("{", "[")
        return _plain_text(payload, text, (f"not JSON: {safe_text(str(error), 120)}",) if looks_like_it else ())
    laid_out = lay_out(text)
    notes = [f"key {safe_text(key, 40)!r} occurs more than once" for key in facts.duplicate_keys[:3]]
    notes += [f"{word} is not standard JSON" for word in facts.beyond_standard]
    if not laid_out.complete:
        notes.append(f"only the first {LINES_MAX:,} lines are shown")
    return PayloadText(kind=PayloadKind.JSON, lines=tuple(laid_out.lines), notes=tuple(notes))


def _plain_text(payload: bytes, text: str, notes: tuple[str, ...]) -> PayloadText:
    head = text[:TEXT_BYTES_MAX]
    lines = [_text_line(line) for line in head.split("\n")[:LINES_MAX]]
    shown_bytes = len(head.encode())
    if head.count("\n") >= LINES_MAX:
        shown_bytes = len("\n".join(head.split("\n")[:LINES_MAX]).encode())
    return PayloadText(
        kind=PayloadKind.TEXT, lines=tuple(lines), notes=notes, cut_bytes=max(0, len(payload) - shown_bytes)
    )


def _text_line(line: str) -> Line:
    text = line.rstrip("\r").replace("\t", "    ")
    more = len(text) - TEXT_LINE_CHARS_MAX
    if more <= 0:
        return (Piece(safe_text(text, TEXT_LINE_CHARS_MAX)),)
    head = safe_text(text[:TEXT_LINE_CHARS_MAX], TEXT_LINE_CHARS_MAX)
    return (Piece(head), Piece(f" {more:,} more characters", TextRole.NOTE))


def _binary(payload: bytes, columns: int) -> PayloadText:
    found = guess(payload)
    return PayloadText(
        kind=PayloadKind.BINARY,
        lines=tuple(hex_dump(payload[:DUMP_BYTES_MAX], columns)),
        notes=(f"perhaps {found}",) if found else (),
        cut_bytes=max(0, len(payload) - DUMP_BYTES_MAX),
    )
