"""Formats what `tidegate mapping try` has found, as text or as JSON."""

import json
import math
from collections.abc import Sequence
from typing import Any, Final

from tidegate_cli.commands.terminal import iso_time, printable, table
from tidegate_cli.mapping_options import inherited_lines, label_of
lazy from tidegate_admin.mappings.preview import Preview
lazy from tidegate_values.payloads import Value

_ROWS_MAX: Final = 200
_REASONS_MAX: Final = 40
_TEXT_CHARS_MAX: Final = 60


Increases = Sequence[float | None]
"""One for each value of an event."""


def text_report(previews: Sequence[Preview], increases: Sequence[Increases]) -> str:
    """Return a heading, a table of values and the problems for each event. Devices' text is escaped."""
    return "\n\n".join("\n".join(_lines(*one)) for one in zip(previews, increases, strict=True))


def _lines(preview: Preview, increases: Increases) -> list[str]:
    event, values = preview.event, preview.values
    origin = f"{event.topic} at {event.edge or '-'}, {event.stream} {event.partition}:{event.offset}"
    what = origin if event.stream else event.topic or "the payload"
    how = "built-in rules" if preview.mapping is None else label_of(preview.mapping)
    lines = [printable(f"{what} ({how})" + (f", from the sensor {preview.source}" if preview.source else ""))]
    rows: list[tuple[str | None, ...]] = [
        (
            value.device or event.device or "-",
            value.name,
            _value_text(value),
            value.unit or "-",
            "(the event's)" if not event.stream and value.time_ms == event.event_time_ms else iso_time(value.time_ms),
            value.quality,
        )
        for value in values[:_ROWS_MAX]
    ]
    heading: tuple[str, ...] = ("device", "field", "value", "unit", "time", "quality")
    declared = preview.judged
    if any(one.kind != "measurement" for one in declared):
        heading += ("kind",)
        rows = [(*row, _kind_text(one, rise)) for row, one, rise in zip(rows, declared, increases, strict=False)]
    lines.append(table(heading, rows) if rows else "no values")
    if len(values) > _ROWS_MAX:
        lines.append(f"and {len(values) - _ROWS_MAX:,} more values, which --json shows")
    lines += _without_number(preview)
    if preview.doubt:
        lines.append(printable(f"note: If {preview.doubt} names a sensor, give that field as --source."))
    lines += (printable(f"note: {one}") for one in inherited_lines(preview.mapping))
    return lines + [
        printable(f"{'problem' if problem.needs_attention else 'note'}: {problem.detail}")
        for problem in preview.problems
    ]


def _kind_text(value: Value, increase: float | None) -> str:
    if value.kind == "state" and value.word is not None:
        return f"state: {value.word[:_TEXT_CHARS_MAX]}"
    return value.kind if increase is None else f"counter: {increase:+.12g}"


def _without_number(preview: Preview) -> list[str]:
    """Explain each missing number, unless the table shows that the value is a text or null."""
    lines = [
        f"no number: {value.name} = {_sent(value.raw)}: {reason}"
        for value, reason in zip(preview.values, preview.reasons(), strict=True)
        if reason and (value.quality != "good" or isinstance(value.raw, int | float))
    ]
    lines += [f"not read: {one.path} = {_sent(one.raw)}: {one.reason}" for one in preview.unread()]
    more = [f"and {len(lines) - _REASONS_MAX:,} more, which --json shows"] if len(lines) > _REASONS_MAX else []
    return [*map(printable, lines[:_REASONS_MAX]), *more]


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


def json_report(previews: Sequence[Preview], increases: Sequence[Increases], warnings: Sequence[str]) -> str:
    """Return one JSON object in ASCII. A payload that came from no stream has null as its position."""
    events = [_event_fields(*one) for one in zip(previews, increases, strict=True)]
    return json.dumps({"events": events, "warnings": warnings})


def _event_fields(preview: Preview, increases: Increases) -> dict[str, Any]:
    event = preview.event
    position = {"stream": event.stream, "partition": event.partition, "offset": event.offset, "edge": event.edge}
    return {
        **(position if event.stream else dict.fromkeys(position)),
        "topic": event.topic or None,
        "mapping": None if preview.mapping is None else preview.mapping.topic,
        "inherited": list(inherited_lines(preview.mapping)),
        "source": preview.source or None,
        "doubt": preview.doubt or None,
        "values": [
            {
                "device": value.device or event.device or None,
                "field": value.name,
                "value": value.number,
                "raw": _for_json(value.raw),
                "unit": value.unit,
                "time": iso_time(value.time_ms),
                "time_ms": value.time_ms,
                "quality": value.quality,
                "reason": reason,
                "sensor": label,
                "kind": declared.kind,
                "word": declared.word if declared.kind == "state" else None,
                "increase": increase,
            }
            for value, reason, label, declared, increase in zip(
                preview.values, preview.reasons(), preview.labels, preview.judged, increases, strict=True
            )
        ],
        "unread": [{"path": one.path, "raw": _for_json(one.raw), "reason": one.reason} for one in preview.unread()],
        "problems": [one._asdict() | {"needs_attention": one.needs_attention} for one in preview.problems],
    }
