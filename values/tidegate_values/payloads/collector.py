"""Collects the values of one event, within the limits, and keeps implausible times and numbers out."""

import re
from collections import defaultdict
from typing import Any, Final, NamedTuple
from zoneinfo import ZoneInfo

from tidegate_values.event import Event
from tidegate_values.mappings import EVENT_TIME, TopicMapping, name_pattern
from tidegate_values.payloads.keys import spelling_of
from tidegate_values.payloads.model import (
    LAG_MS_MIN,
    NAME_CHARS_MAX,
    TEXT_CHARS_MAX,
    WHOLE_PAYLOAD,
    DeviceValue,
    PayloadValues,
    Problem,
    ProblemKind,
    Value,
)
from tidegate_values.payloads.scalars import (
    MAYBE_THOUSANDS,
    NUMBER_END,
    NUMBER_TINY,
    number_and_unit_of,
    number_of,
    time_ms_of,
)
from tidegate_wire.sparkplug.message import Metric, Quality
from tidegate_wire.uplink.device_time import AGE_MS_MAX, SKEW_MS_MAX

TIME_MS_END: Final = 4_102_444_800_000
"""The start of the year 2100."""
SET_CLOCK_MS_MIN: Final = 1_577_836_800_000
"""The start of 2020. An edge's clock that shows an earlier time was not set, so it can't judge a device's time."""
_HEXADECIMAL: Final = re.compile(r"(?<![a-z])(?:hex|pdin|pdout)(?![a-z])", re.IGNORECASE)
"""Under such a name, 0310 is two bytes and not a number. IO-Link calls its process data `pdin` and `pdout`."""
_DAY_MS: Final = 86_400_000
_RECORD_AGE_MS_MAX: Final = 5 * 366 * _DAY_MS
_RECORD_SKEW_MS_MAX: Final = 900_000
"""A time that is further ahead is probably a local time that claims to be UTC."""
_ITEMS_PER_VALUE: Final = 16
"""Containers and labels count towards a limit too, so that a payload of empty ones is not searched to its end."""

new: Final = tuple.__new__  # half the cost of `Value(...)`


class Scope(NamedTuple):
    """What the enclosing objects say about the values inside them."""

    time_ms: int
    is_timed: bool = False
    """Whether the time comes from the payload."""
    quality: Quality = "good"
    unit: str | None = None
    field_units: tuple[tuple[str, str], ...] = ()
    """Units by the start of a field's key."""
    device: str | None = None
    metric: Metric | None = None
    withheld: Problem | None = None
    """Why the numbers are left out."""

    def with_unit(self, unit: str | None) -> Scope:
        """Do what `_replace` does, in a third of the time."""
        return new(Scope, (*self[:3], unit, *self[4:]))

    def withholding(self, kind: ProblemKind, detail: str) -> Scope:
        """The scope for numbers that must be left out. That is reported only if there are any."""
        return self if self.withheld else self._replace(withheld=Problem(kind, detail))


def quoted(name: str) -> str:
    """A name from a payload, for a problem's detail."""
    return repr(name[:TEXT_CHARS_MAX]) if name else "the payload"


class Collector(PayloadValues):
    """The values so far."""

    guesses: bool
    """Whether the keys of a payload have roles that neither its format nor the mapping declares."""
    point_fields: object = None
    """The fields of the line, or of Telegraf's object, that is being read."""
    has_near_time = False
    """Whether a time in the payload is close to the event's."""
    uses_own_times: bool
    """Whether a time in the payload counts."""
    is_full: bool
    """Whether a limit on the number of values has left something out."""

    def __init__(self, event: Event, mapping: TopicMapping | None, values_max: int) -> None:
        self.values = []
        self.is_full = self.is_mapped = False  # an instance's own attributes are faster to read
        self.mapping, self.guesses, self.uses_own_times = mapping, True, True
        self.event = event
        self.values_max = values_max
        self.items_left = _ITEMS_PER_VALUE * values_max
        time_ms = event.event_time_ms
        if mapping is not None:
            self.is_mapped, self.uses_own_times = True, mapping.time != EVENT_TIME
            self.guesses = mapping.guess
        if not 0 <= time_ms < TIME_MS_END:
            time_ms = min(max(event.receive_time_ms or 0, 0), TIME_MS_END - 1)
            self.report("time", "The event's time is implausible, so its values have the time of its arrival.")
        self.time_ms = time_ms

    def report(self, kind: ProblemKind, detail: str) -> None:
        """Note a problem, unless there is one of its kind."""
        if all(problem.kind != kind for problem in self.problems):
            self.problems += (Problem(kind, detail),)

    def hint(self, key: str, doubt: str, setting: str) -> None:
        """Suggest a mapping for a field whose meaning is not certain."""
        self.report("hint", f"{quoted(key)} {doubt}. If that is wrong, set `{setting}` in a mapping.")

    def leave_out(self, raw: object, reason: str) -> None:
        """State why the numbers in a field give no value. Only the reader of `unread_numbers` keeps that."""

    def with_base(self, raw: object, base: float) -> object:
        """Return a SenML value with its base added."""
        return raw if (number := number_of(raw)) is None else base + number

    def keeps(self, name: str) -> bool:
        """Whether the mapping's `keep` and `ignore` let a field pass."""
        if (mapping := self.mapping) is None:
            return True
        is_kept = not mapping.keep or name_pattern(mapping.keep).match(name) is not None
        return is_kept and not (mapping.ignore and name_pattern(mapping.ignore).match(name))

    def add(self, name: str, raw: Any, scope: Scope) -> None:
        """Add one value that is not a container."""
        if isinstance(raw, bytes):
            raw = raw.hex() if len(raw) <= TEXT_CHARS_MAX else f"{raw[:TEXT_CHARS_MAX].hex()}..."
        if not (raw is None or isinstance(raw, (str, int, float))):
            return
        if self.is_mapped and not self.keeps(name):
            self.leave_out(raw, "The mapping's keep or ignore leaves it out.")
            return
        number, unit = self._number_and_unit(name, raw, scope)
        if scope.withheld is not None:
            self.leave_out(raw, scope.withheld.detail)
            if number is not None:
                self.report(*scope.withheld)
        elif len(name) > NAME_CHARS_MAX:
            self.leave_out(raw, f"Its name has more than {NAME_CHARS_MAX} characters.")
            if number is not None:
                self.report("limit", f"The name {quoted(name)} has more than {NAME_CHARS_MAX} characters.")
        elif len(self.values) >= self.values_max:
            self.is_full = True
        else:
            quality = scope.quality
            if number is not None and not -NUMBER_END < number < NUMBER_END:
                self.report("number", f"The number {number:g} of {quoted(name)} is implausible, so its quality is bad.")
                quality = "bad"
            number = None if quality != "good" else 0.0 if number and abs(number) < NUMBER_TINY else number
            fields = (name, number, scope.time_ms, quality, raw, unit, scope.metric)
            if scope.device is None:
                self.values.append(new(Value, fields))
            else:
                self.values.append(value := new(DeviceValue, fields))
                value.device = scope.device

    def _number_and_unit(self, name: str, raw: Any, scope: Scope) -> tuple[float | None, str | None]:
        is_text = isinstance(raw, str) and scope.metric is None and len(raw) <= TEXT_CHARS_MAX
        if is_text and self.mapping is not None and self.mapping.comma == "thousands" and "," in raw:
            raw = raw.replace(",", "") if MAYBE_THOUSANDS.match(raw) else ""
        number, unit = number_and_unit_of(raw) if is_text else (number_of(raw), None)
        if is_text and number is not None:
            if self.guesses and raw.isdecimal() and len(raw) % 2 == 0 and _HEXADECIMAL.search(name):
                return None, None
            if "," in raw and not (self.mapping and (self.mapping.comma or self.mapping.separator == ";")):
                if MAYBE_THOUSANDS.match(raw):
                    doubt = f"The comma in {raw!r} of {quoted(name)} may mark decimals or thousands."
                    self.report("ambiguous", f"{doubt} Give the topic's mapping --comma decimal or --comma thousands.")
                    number = None
                elif unit is None:
                    setting = "columns" if name == WHOLE_PAYLOAD else "ignore"
                    self.hint(name, "is read as one number with a decimal comma, and not as a list", setting)
        unit = unit or scope.unit
        if unit is None and scope.field_units and (number is not None or not is_text):
            key = spelling_of(name.rpartition(".")[2].rpartition("/")[2])
            unit = next((unit for start, unit in scope.field_units if key.startswith(start)), None)
        return number, unit

    def withhold_clashes(self, start: int) -> None:
        """Of the values from `start` on, remove the fields that have two different numbers at the same time."""
        seen: dict[tuple[object, ...], set[float]] = defaultdict(set)
        for value in self.values[start:]:
            if value.number is not None:
                seen[value.name, value.unit, value.device, value.time_ms].add(value.number)
        if clashing := {key[:3] for key, numbers in seen.items() if len(numbers) > 1}:
            values, self.values[start:] = self.values[start:], []
            for one in values:
                if (one.name, one.unit, one.device) in clashing:
                    self.leave_out(one.raw, "Several records give its field different numbers for the same time.")
                else:
                    self.values.append(one)
            name = min(str(key[0]) for key in clashing)
            self.report("ambiguous", f"Several records give {quoted(name)} different numbers for the same time.")

    # --- times

    def time_in(self, raw: object) -> int | None:
        """Return the time in a field, in the mapping's zone and format."""
        if (mapping := self.mapping) is None:
            return time_ms_of(raw)
        if mapping.time_zone is None:
            return time_ms_of(raw, None, mapping.time_format)
        latest_ms = (self.event.receive_time_ms or self.time_ms) + _RECORD_SKEW_MS_MAX
        return time_ms_of(raw, ZoneInfo(mapping.time_zone), mapping.time_format, latest_ms)

    def note_time(self, time_ms: int) -> None:
        """Keep `lag_ms` at that of the payload's nearest time. A mapping that shifts the times has settled it."""
        lag_ms = self.time_ms - time_ms
        if -LAG_MS_MIN < lag_ms < LAG_MS_MIN or (self.mapping and self.mapping.time_offset):
            self.has_near_time, self.lag_ms = True, 0
        elif not self.has_near_time and self.time_ms >= SET_CLOCK_MS_MIN:
            self.lag_ms = min(lag_ms, self.lag_ms or lag_ms, key=abs)

    def is_plausible(self, time_ms: int, *, is_record: bool, ahead_ms_max: int = _RECORD_SKEW_MS_MAX) -> bool:
        """Whether a device can have measured at this time.

        The time of arrival serves a whole payload well, so its own time must be close. A record has nothing else.
        """
        ahead_ms = time_ms - self.time_ms
        age_ms_max, skew_ms_max = (_RECORD_AGE_MS_MAX, ahead_ms_max) if is_record else (AGE_MS_MAX, SKEW_MS_MAX)
        if -age_ms_max <= ahead_ms <= 0:  # the usual case, which needs no header
            return time_ms >= 0
        arrival_ms = self.event.receive_time_ms or self.time_ms
        if arrival_ms < SET_CLOCK_MS_MIN:
            return SET_CLOCK_MS_MIN <= time_ms < TIME_MS_END
        return -age_ms_max <= time_ms - arrival_ms <= skew_ms_max and time_ms < TIME_MS_END

    def declared_time_ms(self, time_ms: float | None) -> int:
        """Return the time that a format or a mapping declares, unless it lies in the future or before 1970."""
        if time_ms is None:
            return self.time_ms
        if not self.has_near_time and 0 <= time_ms < TIME_MS_END:
            self.note_time(round(time_ms))
        if 0 <= time_ms <= self.time_ms or (
            0 <= time_ms < TIME_MS_END and self.is_plausible(round(time_ms), is_record=True, ahead_ms_max=_DAY_MS)
        ):
            return round(time_ms)
        self.report_time("a record")
        return self.time_ms

    def report_time(self, owner: str) -> None:
        """Note that a time in the payload was not used."""
        self.report("time", f"The time of {owner} is implausible, so its values have the event's time.")
