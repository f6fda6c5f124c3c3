"""An event as text: on one line of a list, or in full."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from datetime import UTC, datetime
from typing import Final, NamedTuple

from rich.cells import cell_len

from tidegate.event import Event
from tidegate_tui.events.payload import one_line
from tidegate_tui.events.timeline import time_of_day
from tidegate_tui.text import Ink, Line, Piece, cut_line, fitted, safe_text
from tidegate_wire.uplink.event import HEADER_EDGE, HEADER_RECEIVED, HEADER_SEQUENCE, HEADER_TOPIC

# An event on one line of a list: which columns there is room for, and what stands in them.


class Column(NamedTuple):
    """A column, `width` cells wide."""

    title: str
    width: int
    ink: Ink
    text: Callable[[Event], str]
    keep_end: bool = False
    """Cut at the front: names of devices and topics differ at their ends."""
    right: bool = False


_GAP: Final = " "


def columns_for(width: int) -> tuple[Column, ...]:
    """The columns before the payload, for a list of `width` cells."""
    wide, wider = width >= 100, width >= 130
    device, topic = (20, 30) if wider else (18, 24) if wide else (16, 22) if width >= 86 else (14, 15)
    columns = [
        Column("Time (UTC)", 12, Ink.MUTED, lambda event: time_of_day(event.event_time_ms)),
        Column("Device", device, Ink.KEY, lambda event: event.device, keep_end=True),
        Column("Topic", topic, Ink.PLAIN, lambda event: event.topic, keep_end=True),
    ]
    if wider:
        columns.insert(1, Column("EDGE", 12, Ink.PLAIN, lambda event: event.edge, keep_end=True))
    if wide:
        columns.insert(1, Column("At", 11, Ink.MUTED, lambda event: f"{event.partition}:{event.offset}", right=True))
    return tuple(columns)


def header_line(columns: Sequence[Column]) -> Line:
    """The titles over the columns."""
    titles = [fitted(column.title, column.width, right=column.right) + _GAP for column in columns]
    return (Piece("  " + "".join(titles) + "Payload", Ink.MUTED),)


def row_line(event: Event, columns: Sequence[Column], width: int, *, ellipsis: str) -> Line:
    """The event in exactly `width` cells."""
    pieces: list[Piece] = []
    left = width
    for column in columns:
        pieces.append(Piece(_cell(column, event, ellipsis) + _GAP, column.ink))
        left -= column.width + len(_GAP)
    if left <= 0:
        return tuple(pieces)
    payload = one_line(event.payload, left + 1)
    pieces.extend(cut_line(payload, left, ellipsis))
    return tuple(pieces)


def _cell(column: Column, event: Event, ellipsis: str) -> str:
    text = safe_text(column.text(event), 200)
    if column.keep_end and cell_len(text) > column.width:
        return fitted(ellipsis + _end_of(text, column.width - 1), column.width)
    return fitted(text, column.width, right=column.right, ellipsis=ellipsis)


def _end_of(text: str, width: int) -> str:
    """The last characters that fit into `width` cells."""
    start = len(text)
    left = width
    while start > 0 and (left := left - cell_len(text[start - 1])) >= 0:
        start -= 1
    return text[start:]


# One event in full, in lines: where it stands, its times, its headers.

HEADERS_MAX = 200
"""Headers that are shown; a device may send thousands of MQTT user properties."""
_VALUE_CHARS_MAX = 500
_OWN = frozenset((HEADER_EDGE, HEADER_TOPIC, HEADER_SEQUENCE, HEADER_RECEIVED))


def event_lines(event: Event) -> list[Line]:
    """What is known of an event beside its payload."""
    sequence = "" if event.sequence is None else f"{event.sequence:,}"
    facts = [
        ("device", safe_text(event.device, _VALUE_CHARS_MAX), "the record's key"),
        ("edge", safe_text(event.edge, _VALUE_CHARS_MAX), ""),
        ("topic", safe_text(event.topic, _VALUE_CHARS_MAX), ""),
        (
            "stream",
            f"{safe_text(event.stream, _VALUE_CHARS_MAX)}  partition {event.partition}, offset {event.offset:,}",
            "",
        ),
        ("sequence", sequence, "the edge's number for it in the stream"),
        ("happened", full_time(event.event_time_ms), "the device's clock, or the edge's where it sent none"),
        ("received", full_time(event.receive_time_ms), "the edge's clock"),
    ]
    lines = [_fact(name, value, note) for name, value, note in facts if value]
    if not event.edge:
        lines.append((Piece("no edge wrote this record: it is shown as it is", Ink.NOTE),))
    return lines + _header_lines(event)


def _header_lines(event: Event) -> list[Line]:
    """The headers beside Tidegate's own; a device's header of the same name as ours comes after ours."""
    seen: set[str] = set()
    others: list[tuple[str, bytes | None]] = []
    for key, value in event.headers:
        if key in _OWN and key not in seen:
            seen.add(key)
        else:
            others.append((key, value))
    if not others:
        return []
    lines: list[Line] = [(), (Piece("headers (MQTT 5 user properties)", Ink.NOTE),)]
    lines += [
        (Piece(safe_text(key, 60), Ink.KEY), Piece(" = ", Ink.MUTED), _header_value(value))
        for key, value in others[:HEADERS_MAX]
    ]
    if len(others) > HEADERS_MAX:
        lines.append((Piece(f"{len(others) - HEADERS_MAX:,} headers more", Ink.NOTE),))
    return lines


def _header_value(value: bytes | None) -> Piece:
    if value is None:
        return Piece("null", Ink.WORD)
    return Piece(
        safe_text(value[: 4 * _VALUE_CHARS_MAX].decode(errors="backslashreplace"), _VALUE_CHARS_MAX), Ink.STRING
    )


def _fact(name: str, value: str, note: str) -> Line:
    return (Piece(f"{name:<10}", Ink.KEY), Piece(value), Piece(f"  {note}" if note else "", Ink.NOTE))


def full_time(time_ms: int | None) -> str:
    """`2026-05-01 09:14:07.120 UTC`; the number itself where no calendar has it."""
    if time_ms is None:
        return ""
    try:
        return f"{datetime.fromtimestamp(time_ms / 1000, UTC):%Y-%m-%d %H:%M:%S}.{time_ms % 1000:03d} UTC"
    except (OverflowError, ValueError, OSError):
        return f"{time_ms} ms since 1970"
