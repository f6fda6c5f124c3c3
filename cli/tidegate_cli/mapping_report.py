"""Formats what `tidegate mapping try` has found, as text or as JSON."""

import json
import math
from collections.abc import Sequence
from typing import Any, Final

from tidegate_cli.commands.terminal import iso_time, printable, table
from tidegate_cli.mapping_options import inherited_lines, label_of
lazy from tidegate_admin.mappings.preview import Preview, Row
lazy from tidegate_values.event import Event
lazy from tidegate_values.payloads import Value, unread_numbers

_ROWS_MAX: Final = 200
_REASONS_MAX: Final = 40
_TEXT_CHARS_MAX: Final = 60


def text_report(previews: Sequence[Preview]) -> str:
    """Return a heading, a table of values and the problems for each event. Devices' text is escaped."""
    return "\n\n".join("\n".join(_lines(one)) for one in previews)


def _lines(preview: Preview) -> list[str]:
    event, found, rows, _ = preview
    origin = f"{event.topic} at {event.edge or '-'}, {event.stream} {event.partition}:{event.offset}"
    what = origin if event.stream else event.topic or "the payload"
    how = "built-in rules" if event.mapping is None else label_of(event.mapping)
    lines = [printable(f"{what} ({how})" + (f", from the sensor {found.source}" if found.source else ""))]
    heading = ["device", "field", "value", "unit", "time", "quality"]
    if any(row.value.kind != "measurement" for row in rows):
        heading.append("kind")
    cells = [_cells(row, event)[: len(heading)] for row in rows[:_ROWS_MAX]]
    lines.append(table(heading, cells) if rows else "no values")
    if len(rows) > _ROWS_MAX:
        lines.append(f"and {len(rows) - _ROWS_MAX:,} more values, which --json shows")
    notes = _without_number(preview)
    if found.doubt:
        notes.append(f"note: If {found.doubt} names a sensor, give that field as --source.")
    notes += (f"note: {one}" for one in inherited_lines(event.mapping))
    notes += (f"{'problem' if one.needs_attention else 'note'}: {one.detail}" for one in found.problems)
    return [*lines, *map(printable, notes)]


def _cells(row: Row, event: Event) -> list[str | None]:
    value = row.value
    time = "(the event's)" if not event.stream and value.time_ms == event.event_time_ms else iso_time(value.time_ms)
    kind = value.kind if row.increase is None else f"counter: {row.increase:+.12g}"
    if value.kind == "state" and value.word is not None:
        kind = f"state: {value.word[:_TEXT_CHARS_MAX]}"
    return [row.sensor.device or "-", row.field, _value_text(value), value.unit or "-", time, value.quality, kind]


def _without_number(preview: Preview) -> list[str]:
    """Explain each missing number, unless the table shows that the value is a text or null."""
    lines = [
        f"no number: {row.field} = {_sent(row.value.raw)}: {row.reason}"
        for row in preview.rows
        if row.reason and (row.value.quality != "good" or isinstance(row.value.raw, int | float))
    ]
    lines += [f"not read: {one.path} = {_sent(one.raw)}: {one.reason}" for one in unread_numbers(preview.event)]
    if len(lines) > _REASONS_MAX:
        lines[_REASONS_MAX:] = [f"and {len(lines) - _REASONS_MAX:,} more, which --json shows"]
    return lines


def _sent(raw: object) -> str:
    sent = json.dumps(raw, ensure_ascii=False, default=str)
    return sent if len(sent) <= _TEXT_CHARS_MAX else f"{sent[:_TEXT_CHARS_MAX]}..."


def _for_json(raw: object) -> object:
    is_plain = raw is None or isinstance(raw, str | int) or (isinstance(raw, float) and math.isfinite(raw))
    return raw if is_plain else str(raw)


def _value_text(value: Value) -> str:
    """Show the number that is stored. Where that is not what the device sent, show that too."""
    sent = _sent(value.raw)
    if value.number is None:
        return sent if value.raw is None or isinstance(value.raw, str) else f"no number ({sent})"
    number = repr(value.number).removesuffix(".0")
    return f"{number} ({sent})" if isinstance(value.raw, str | bool) or value.raw != value.number else number


def json_report(previews: Sequence[Preview], warnings: Sequence[str]) -> str:
    """Return one JSON object in ASCII. A payload that came from no stream has null as its position."""
    return json.dumps({"events": list(map(_event_fields, previews)), "warnings": warnings})


def _event_fields(preview: Preview) -> dict[str, Any]:
    event, found, rows, _ = preview
    position = {"stream": event.stream, "partition": event.partition, "offset": event.offset, "edge": event.edge}
    return {
        **(position if event.stream else dict.fromkeys(position)),
        "topic": event.topic or None,
        "mapping": event.mapping and event.mapping.topic,
        "inherited": list(inherited_lines(event.mapping)),
        "source": found.source or None,
        "doubt": found.doubt or None,
        "values": list(map(_value_fields, rows)),
        "unread": [one._asdict() | {"raw": _for_json(one.raw)} for one in unread_numbers(event)],
        "problems": [one._asdict() | {"needs_attention": one.needs_attention} for one in found.problems],
    }


def _value_fields(row: Row) -> dict[str, Any]:
    value = row.value
    return {
        "device": row.sensor.device or None,
        "field": row.field,
        "value": value.number,
        "raw": _for_json(value.raw),
        "unit": value.unit,
        "time": iso_time(value.time_ms),
        "time_ms": value.time_ms,
        "quality": value.quality,
        "reason": row.reason,
        "sensor": row.sensor.label,
        "kind": value.kind,
        "word": value.word if value.kind == "state" else None,
        "increase": row.increase,
    }
