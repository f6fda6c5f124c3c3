"""Words notifications. It does no I/O."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Container, Sequence
from datetime import UTC, tzinfo
from typing import Final, NamedTuple

from tidegate.alarms import ALARMS_GROUP, STATUS_RULE, Alarm
from tidegate_admin.units import span, utc

_ACTIVE: Final = re.compile(r"@(?=\S)|<(?=\S)|:(?=//)|\](?=\()")
"""In a chat, these start a mention, a tag or a link. A zero-width space after them prevents that."""
_SUMMARY_CHARS: Final = 300


class Message(NamedTuple):
    """A notification in plain text."""

    title: str
    body: str
    has_raise: bool


def compose(records: Sequence[Alarm], bytes_max: int, *, zone: tzinfo = UTC, reminded: Container[str] = ()) -> Message:
    """Word the last record of each alarm. Open alarms come first, and of those the ones of the rarest rule."""
    latest = {alarm.id: alarm for alarm in records}.values()
    raised = {alarm.id for alarm in records if alarm.state == "raised"}
    counts = Counter(alarm.rule for alarm in latest)
    alarms = sorted(latest, key=lambda alarm: (alarm.state != "raised", alarm.id not in raised, counts[alarm.rule]))
    lines: list[str] = []
    room = bytes_max - _SUMMARY_CHARS
    for alarm in alarms:
        line = describe(alarm, is_new=alarm.id in raised)
        if (room := room - len(line) - 1) < 0 and lines:
            rest = Counter(one.rule for one in alarms[len(lines) :])
            rules = ", ".join(f"{rule}: {count:,}" for rule, count in rest.most_common(3))
            lines.append(f"And {rest.total():,} more ({rules}). `tidegate alarms list --since 1d` shows them.")
            break
        lines.append(line)
    title = _heading(alarms[0], is_new=alarms[0].id in raised)
    if len(alarms) > 1:
        title += f", and {len(alarms) - 1:,} more"
    return Message(_inert(title), _inert("\n".join(lines)), bool(raised))


def describe(alarm: Alarm, *, is_new: bool = False) -> str:
    """Word a record on one line, without control characters. With `is_new`, the reader has not seen its raise."""
    if alarm.rule != STATUS_RULE:
        figures = [f"peak {alarm.peak:.10g}"] if alarm.peak not in (None, alarm.value) else []
        value = str(alarm.value).lower() if isinstance(alarm.value, bool) else alarm.value
        figures += [] if value is None else [f"{'last value' if alarm.ended_ms is None else 'then'} {value}"]
        what = f"{alarm.sensor}: {alarm.text}" + (f" ({', '.join(figures)})." if figures else ".")
    else:
        what = (
            alarm.text if alarm.state == "raised" else f"No longer true: {alarm.text.partition('. ')[0].rstrip('.')}."
        )
    if alarm.ended_ms is not None:
        length = span(max(0, alarm.ended_ms - alarm.began_ms) / 1000)
        when = f"It lasted {length}, from {_time(alarm.began_ms)} to {_time(alarm.ended_ms)}."
    else:
        when = f"It began at {_time(alarm.began_ms)}." + (f" No end was seen: {alarm.reason}." if alarm.reason else "")
    return f"{_heading(alarm, is_new=is_new)}. {printable(f'{what} {when}')}"


def printable(text: str) -> str:
    """Escape line breaks and control characters."""
    return text if text.isprintable() else "".join(one if one.isprintable() else ascii(one)[1:-1] for one in text)


def _heading(alarm: Alarm, *, is_new: bool) -> str:
    word = "ALARM" if alarm.state == "raised" else "Closed" if alarm.ended_ms is None else "Cleared"
    if is_new and alarm.ended_ms is not None:
        word = "ALARM, now over"
    name = alarm.rule
    if name == STATUS_RULE:
        name = alarm.field.removeprefix(f"edge:{alarm.site} ").removeprefix(f"group:{ALARMS_GROUP} ")
    return printable(f"{word}{' (late)' if alarm.late else ''}: {name}" + (f" at {alarm.site}" if alarm.site else ""))


def _time(time_ms: int) -> str:
    return utc(time_ms, "%Y-%m-%d %H:%M:%S UTC")


def _inert(text: str) -> str:
    return _ACTIVE.sub("\\g<0>\u200b", text)
