"""Words one alarm record, for a notification, a listing or the log. It does no I/O."""

import re
from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta, tzinfo
from typing import Final

from tidegate.alarms import ALARMS_GROUP, STATUS_RULE, Alarm
from tidegate_admin.units import number_of, span
from tidegate_alarms.episodes import REPLACED
from tidegate_alarms.restore_notice import is_restore_notice
from tidegate_values.display_names import DISPLAY_NAME_CHARS_MAX

_UNWATCHED_MAX: Final = 24
_UTC_TIME: Final = re.compile(
    r"(?:(?P<date>\d{4}-\d\d-\d\d) |(?P<weekday>[A-Z][a-z]+day) )?(?P<clock>\d\d:\d\d(?::\d\d)?)"
    r"(?: UTC|(?= and \S+ \S+ UTC))"
)
"""The forms in which `tidegate status` writes a time."""
_DOUBT: Final = re.compile(r"alarms:(.+) (ambiguous|client_ids|source|records)", re.DOTALL)
"""The key of a doubt about a topic's sensors. It can't be reworded, because it identifies the open alarm."""


@dataclass(frozen=True, slots=True)
class Wording:
    """A record, and what its reader knows. The texts may contain a device's control characters."""

    alarm: Alarm
    zone: tzinfo = UTC
    is_new: bool = False
    """Whether the reader has not seen the raise."""
    is_reminder: bool = False
    is_listed: bool = False
    """Whether it is for a listing, which states every severity after the line."""

    @property
    def is_about_sensor(self) -> bool:
        """False for a problem of a whole site, or of the gateway."""
        return self.alarm.rule != STATUS_RULE or bool(self.alarm.topic)

    @property
    def state(self) -> str:
        """The leading words, by which programs and mail filters recognise a message."""
        alarm = self.alarm
        if self.is_reminder:
            return "ALARM, still open (reminder)"
        word = "ALARM" if alarm.state == "raised" else "Closed" if alarm.ended_ms is None else "Cleared"
        if alarm.reason == REPLACED:
            word = "ALARM, raised again"
        elif (self.is_new or is_not_judged(alarm)) and alarm.ended_ms is not None:
            word = "ALARM, now over"
        elif self.is_new and word == "Closed" and alarm.rule == STATUS_RULE and alarm.topic:
            word = "ALARM, now closed"  # as when a dead sensor is forgotten, which must not read like good news
        return f"{word} (late)" if alarm.late else word

    @property
    def problem(self) -> str:
        """The rule's name, or the kind of a `status` alarm."""
        alarm = self.alarm
        name = alarm.field if alarm.rule == STATUS_RULE else alarm.rule
        if alarm.rule == STATUS_RULE and (doubt := _DOUBT.fullmatch(name)):
            return (
                f"{'field names keep changing' if doubt[2] == 'records' else 'sensors may be mixed up'} on {doubt[1]}"
            )
        for subject in (f"edge:{alarm.site} ", f"alarms:{alarm.site} ", f"group:{ALARMS_GROUP} "):
            name = name.removeprefix(subject)
        return name.replace("rule:", "the rule ", 1) if alarm.rule == STATUS_RULE else name

    @property
    def mark(self) -> str:
        """What follows the problem in a heading. An alarm without it is critical."""
        return "" if self.is_listed or self.alarm.severity == "critical" else f" ({self.alarm.severity})"

    @property
    def reading(self) -> str:
        """The one value that matters most, with its unit."""
        alarm = self.alarm
        if self.is_new and alarm.ended_ms is not None:
            return "" if alarm.peak is None else f"peak {self._with_unit(alarm.peak)}"
        if self._latest is not None:
            return shortened(self._with_unit(self._latest), 30)
        if alarm.value is None:
            return ""
        return ("was " if self.is_reminder else "") + shortened(self._with_unit(alarm.value), 30)

    @property
    def _latest(self) -> float | str | None:
        return self.alarm.latest_value if self.alarm.state == "raised" else None

    def subject(self, unwatched_max: int = 0) -> str:
        """Name the problem, the site, and the sensor with its value, or the sensors that an outage hides."""
        sensor = ": ".join(filter(None, [shortened(self.alarm.display_name), self.reading]))
        what = sensor or self.unwatched(unwatched_max)
        return ", ".join(filter(None, [self._heading(shortened(self.problem)), what]))

    def line(self) -> str:
        """Say all that is known."""
        unwatched = self.unwatched(_UNWATCHED_MAX)
        doubt = self.alarm.not_judged if self.alarm.state == "raised" else ""
        doubt = doubt and f"It is not judged now: {doubt}"
        parts = self._heading(self.problem), self._what(), doubt, unwatched, self.period()
        return " ".join(f"{part.removesuffix('.')}." for part in parts if part)

    def period(self) -> str:
        """Say when the alarm began and ended."""
        alarm, began = self.alarm, local_time(self.alarm.began_ms, self.zone)
        if alarm.ended_ms is None:
            return f"It began at {began}." + (f" No end was seen: {alarm.reason}." if alarm.reason else "")
        length = span((alarm.ended_ms - alarm.began_ms) / 1000)
        return f"It lasted {length}, from {began} to {local_time(alarm.ended_ms, self.zone)}."

    def unwatched(self, names_max: int) -> str:
        """Say which sensors an open outage hides, if any."""
        alarm = self.alarm
        count = max(alarm.unwatched_count, len(alarm.unwatched_sensors))
        if alarm.state != "raised" or not count:
            return ""
        names = [shortened(name) for name in alarm.unwatched_sensors[:names_max]]
        text = f"{number_of(count, 'sensors')} {'is' if count == 1 else 'are'} not watched"
        return f"{text}: {listing(names, count)}" if names else text

    def _heading(self, problem: str) -> str:
        return f"{self.state}: {problem}{self.mark}" + (f" at {self.alarm.site}" if self.alarm.site else "")

    def _what(self) -> str:
        alarm, text = self.alarm, self.alarm.text
        if not self.is_about_sensor:
            text = _UTC_TIME.sub(self._in_zone, text)
        elif alarm.sensor:
            text = f"{with_topic(alarm)}: {text}"
        if alarm.rule == STATUS_RULE:
            first = text if self.is_about_sensor else text.partition(". ")[0]
            if alarm.state == "raised" or is_restore_notice(alarm) or is_not_judged(alarm):
                return text
            return first if alarm.ended_ms is None else f"No longer true: {first}"
        figures = (
            []
            if alarm.peak in (None, alarm.value if self._latest is None else self._latest)
            else [f"peak {self._with_unit(alarm.peak or 0)}"]
        )
        if self._latest is not None:
            figures.append(
                f"last value {self._with_unit(self._latest)} at {local_time(alarm.latest_ms or 0, self.zone)}"
            )
        elif alarm.ended_ms is not None and alarm.reason:
            figures.append(f"ended because {alarm.reason}")
        elif alarm.value is not None:
            ending = "ended by the word" if isinstance(alarm.value, str) and alarm.peak is None else "then"
            which = "first reported with" if self.is_reminder else "last value" if alarm.ended_ms is None else ending
            figures.append(f"{which} {self._with_unit(alarm.value)}")
        what, *advice = text.partition(f". {alarm.hint}") if alarm.hint else (text,)
        return f"{what} ({', '.join(figures)}){''.join(advice)}" if figures else text

    def _with_unit(self, value: float | str) -> str:
        return with_unit(value, self.alarm.unit)

    def _in_zone(self, found: re.Match[str]) -> str:
        """Convert a time in a finding's text. Without a date, it lies within six days of the raise."""
        step = timedelta(days=1 if found.string.endswith("until about ", 0, found.start()) else -1)
        try:
            raised = datetime.fromtimestamp(self.alarm.raised_ms / 1000, UTC)
            days = (raised + number * step for number in range(7))
            day = next((one for one in days if f"{one:%A}" == found["weekday"]), raised)
            time = datetime.fromisoformat(f"{found['date'] or day.date()}T{found['clock']}Z").astimezone(self.zone)
        except OverflowError, ValueError, OSError:
            return found[0]
        layout = "%F " if found["date"] else "%A " if found["weekday"] else ""
        return time.strftime(layout + ("%T %Z" if found["clock"].count(":") == 2 else "%H:%M %Z"))


def describe(alarm: Alarm, zone: tzinfo = UTC) -> str:
    """Word a record for an operator, on one line without control characters."""
    muted = f" It is muted until {local_time(alarm.muted_until_ms, zone)}." if alarm.muted_until_ms else ""
    is_known = alarm.recipients is not None and alarm.state == "raised"
    told = f" It goes to {', '.join(alarm.recipients or ['nobody'])}." if is_known else ""
    advice = f" What to do: {one_line(alarm.message)}" if alarm.message and alarm.state == "raised" else ""
    line = Wording(alarm, zone, is_listed=True).line()
    return printable(f"{line}{muted}{told} Its severity is {alarm.severity}.{advice}")


def with_topic(alarm: Alarm) -> str:
    """Name an alarm's sensor so that its topic can be found too."""
    return f"{alarm.sensor_name} ({alarm.topic})" if alarm.sensor_name else alarm.sensor


def distinct_names(alarms: Sequence[Alarm]) -> list[str]:
    """Name each alarm's sensor. A name that several topics of a site share is followed by the topic."""
    topics: defaultdict[tuple[str, str], set[str]] = defaultdict(set)
    for one in alarms:
        topics[one.site, one.sensor_name].add(one.topic)
    return [with_topic(one) if len(topics[one.site, one.sensor_name]) > 1 else one.display_name for one in alarms]


def is_not_judged(alarm: Alarm) -> bool:
    """Whether a record ends the report of a past period that was not judged. That is no good news."""
    return alarm.rule == STATUS_RULE and alarm.ended_ms is not None and bool(alarm.reason and alarm.topic)


def with_unit(value: float | str, unit: str) -> str:
    """Format a sensor's value."""
    if isinstance(value, bool):
        return str(value).lower()
    text = f"{value:.10g}" if isinstance(value, float) else str(value) or '""'
    if isinstance(value, float) and float(text) != value:  # such as 30.1 °F in °C
        text = f"{value:.{min(10, max(4, len(f'{abs(value):.0f}') + 2))}g}"
    return f"{text} {unit}" if unit and not isinstance(value, str) else text


def local_time(time_ms: int, zone: tzinfo, layout: str = "%F %T %Z") -> str:
    """Format a time, or return its number if no calendar has it."""
    try:
        return datetime.fromtimestamp(time_ms / 1000, zone).strftime(layout)
    except OverflowError, ValueError, OSError:
        return f"{time_ms} ms"


def listing(names: Sequence[str], count: int) -> str:
    """Join the first of `count` names, and count the others."""
    return ", ".join(names) + (f" and {count - len(names):,} more" if count > len(names) else "")


def shortened(name: str, chars_max: int = DISPLAY_NAME_CHARS_MAX) -> str:
    """Leave out the middle of a long name, because its end often tells it from its neighbours."""
    return name if len(name) <= chars_max else f"{name[: chars_max // 2 - 1]}…{name[-(chars_max // 2) :]}"


def one_line(text: str) -> str:
    """Join the lines of an operator's text."""
    return printable(" ".join(text.split()))


def printable(text: str) -> str:
    """Escape line breaks and control characters."""
    return text if text.isprintable() else "".join(one if one.isprintable() else ascii(one)[1:-1] for one in text)
