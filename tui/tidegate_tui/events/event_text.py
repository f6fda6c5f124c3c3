"""Formats an event as one row of a list, or as its full metadata and headers."""

from collections.abc import Callable, Sequence
from datetime import UTC, datetime
from typing import Final, NamedTuple

from tidegate_tui.events import sparkplug
from tidegate_tui.events.fields import is_withheld, labelled, measurements_first, read_payload, shown, value_text
from tidegate_tui.events.payload import one_line
from tidegate_tui.events.timeline import time_of_day
from tidegate_tui.text import Line, Piece, TextRole, cut_line, fitted, safe_text
from tidegate_values.event import Event
from tidegate_values.payloads import WHOLE_PAYLOAD
from tidegate_wire.uplink.event import HEADER_EDGE, HEADER_RECEIVED, HEADER_SEQUENCE, HEADER_TOPIC

# An event as one row of a list: which columns fit, and what they contain.


class Column(NamedTuple):
    """Describes one column of the event list."""

    title: str
    width: int
    ink: TextRole
    text: Callable[[Event], str]
    keep_end: bool = False
    """Whether to shorten in the middle, because names of devices and topics differ at their ends."""
    right: bool = False


_GAP: Final = " "


def columns_for(width: int) -> tuple[Column, ...]:
    """The columns before the payload, for a list of `width` cells."""
    site, device, topic = (16, 20, 30) if width >= 130 else (12, 16, 24) if width >= 100 else (10, 13, 14)
    columns = [
        Column("Time (UTC)", 12, TextRole.MUTED, lambda event: time_of_day(event.event_time_ms)),
        Column("Site", site, TextRole.PLAIN, lambda event: event.edge, keep_end=True),
        Column("Device", device, TextRole.KEY, lambda event: event.device, keep_end=True),
        Column("Topic", topic, TextRole.PLAIN, lambda event: event.topic, keep_end=True),
    ]
    if width >= 130:
        columns.append(Column("Partition", 9, TextRole.MUTED, lambda event: str(event.partition), right=True))
        columns.append(Column("Offset", 10, TextRole.MUTED, lambda event: str(event.offset), right=True, keep_end=True))
    return tuple(columns)


def header_line(columns: Sequence[Column]) -> Line:
    """The titles over the columns."""
    titles = [fitted(column.title, column.width, right=column.right) + _GAP for column in columns]
    return (Piece("  " + "".join(titles) + "Payload", TextRole.MUTED),)


def row_line(event: Event, columns: Sequence[Column], width: int, *, ellipsis: str) -> Line:
    """The event in exactly `width` cells."""
    pieces: list[Piece] = []
    left = width
    for column in columns:
        pieces.append(Piece(_cell(column, event, ellipsis) + _GAP, column.ink))
        left -= column.width + len(_GAP)
    if left <= 0:
        return tuple(pieces)
    pieces.extend(cut_line(_payload_line(event, left + 1), left, ellipsis))
    return tuple(pieces)


def _payload_line(event: Event, chars_max: int) -> Line:
    """Return the payload's fields with the measurements first, or else the payload's beginning."""
    if (message := sparkplug.message_of(event)) is not None:
        return (Piece(safe_text(message.summary(), chars_max)),)
    found = read_payload(event)
    fields = labelled(found)
    if is_withheld(found):
        return Piece("(numbers withheld) ", TextRole.NOTE), *one_line(event.payload, chars_max)
    if not fields or (not found.is_mapped and WHOLE_PAYLOAD in fields and WHOLE_PAYLOAD.encode() not in event.payload):
        return one_line(event.payload, chars_max)
    devices = {value.device for value in fields.values()} if found.is_mapped else set()
    device = devices.pop() if len(devices) == 1 else None
    pieces = [Piece(f"{safe_text(device, 60)}:", TextRole.KEY)] if device and device != event.device else []
    for path, value in measurements_first(fields).items():
        name, text = f"{' ' if pieces else ''}{safe_text(path, 60)}=", value_text(shown(value))
        pieces += Piece(name, TextRole.MUTED), Piece(text)
        chars_max -= len(name) + len(text)
        if chars_max <= 0:
            break
    return tuple(pieces)


def _cell(column: Column, event: Event, ellipsis: str) -> str:
    text = safe_text(column.text(event), 200)
    return fitted(text, column.width, right=column.right, keep_end=column.keep_end, ellipsis=ellipsis)


# One event in full: its position, its times and its headers.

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
        ("sequence", sequence, "assigned by the edge, per stream"),
        ("time", full_time(event.event_time_ms), "the device's timestamp, or else the edge's"),
        ("received", full_time(event.receive_time_ms), "the edge's clock"),
    ]
    lines = [_fact(name, value, note) for name, value, note in facts if value]
    if not event.edge:
        lines.append((Piece("This record was not written by an edge.", TextRole.NOTE),))
    return lines + _header_lines(event)


def _header_lines(event: Event) -> list[Line]:
    """Format the headers other than Tidegate's own. A device's header with the name of one of those comes after it."""
    seen: set[str] = set()
    others: list[tuple[str, bytes | None]] = []
    for key, value in event.headers:
        if key in _OWN and key not in seen:
            seen.add(key)
        else:
            others.append((key, value))
    if not others:
        return []
    lines: list[Line] = [(), (Piece("headers (MQTT 5 user properties)", TextRole.NOTE),)]
    lines += [
        (Piece(safe_text(key, 60), TextRole.KEY), Piece(" = ", TextRole.MUTED), _header_value(value))
        for key, value in others[:HEADERS_MAX]
    ]
    if len(others) > HEADERS_MAX:
        lines.append((Piece(f"{len(others) - HEADERS_MAX:,} more headers", TextRole.NOTE),))
    return lines


def _header_value(value: bytes | None) -> Piece:
    if value is None:
        return Piece("null", TextRole.WORD)
    return Piece(
        safe_text(value[: 4 * _VALUE_CHARS_MAX].decode(errors="backslashreplace"), _VALUE_CHARS_MAX), TextRole.STRING
    )


def _fact(name: str, value: str, note: str) -> Line:
    return (Piece(f"{name:<10}", TextRole.KEY), Piece(value), Piece(f"  {note}" if note else "", TextRole.NOTE))


def full_time(time_ms: int | None) -> str:
    """Format a time as `2026-05-01 09:14:07.120 UTC`, or as the number itself if it is out of range."""
    if time_ms is None:
        return ""
    try:
        return f"{datetime.fromtimestamp(time_ms / 1000, UTC):%Y-%m-%d %H:%M:%S}.{time_ms % 1000:03d} UTC"
    except OverflowError, ValueError, OSError:
        return f"{time_ms} ms since 1970"
