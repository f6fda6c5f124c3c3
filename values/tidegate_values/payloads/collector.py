"""Collects the values of one event, within the limits, and keeps implausible times and numbers out."""

import re
from collections.abc import Sequence
from datetime import datetime
from typing import Any, Final, NamedTuple
from zoneinfo import ZoneInfo

from tidegate_values.event import Event
from tidegate_values.mapping_fields import Meaning, Place
from tidegate_values.mapping_paths import name_pattern
from tidegate_values.mappings import EVENT_TIME, TopicMapping
from tidegate_values.payloads.keys import LAYOUTS, spelling_of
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
    Withheld,
)
from tidegate_values.payloads.scalars import (
    DAMAGED_NUMBER,
    LIKE_NUMBER,
    MAYBE_HEXADECIMAL,
    MAYBE_THOUSANDS,
    NUMBER_END,
    NUMBER_TINY,
    is_not_finite,
    is_word,
    number_and_unit_of,
    number_of,
    time_ms_of,
)
from tidegate_values.units import UNCHANGED, conversion
from tidegate_wire.sparkplug.message import Metric, Quality
from tidegate_wire.uplink.device_time import SKEW_MS_MAX

TIME_MS_END: Final = 4_102_444_800_000
"""The start of the year 2100."""
SET_CLOCK_MS_MIN: Final = 1_577_836_800_000
"""The start of 2020. An edge's clock that shows an earlier time was not set, so it can't judge a device's time."""
_HEXADECIMAL: Final = re.compile(r"(?<![a-z])(?:hex|pdin|pdout)(?![a-z])", re.IGNORECASE)
"""Under such a name, 0310 is two bytes and not a number. IO-Link calls its process data `pdin` and `pdout`."""
_DAY_MS: Final = 86_400_000
_AGE_MS_MAX: Final = 5 * 366 * _DAY_MS
"""An older time is from a clock that was not set, and has started in a year such as 1970, 2000 or 2016."""
RECORD_SKEW_MS_MAX: Final = 900_000
"""A time that is further ahead is probably a local time that claims to be UTC."""
_ITEMS_PER_VALUE: Final = 16
"""Containers and labels count towards a limit too, so that a payload of empty ones is not searched to its end."""
JSON_STARTS: Final = ('{"', "[{")

_Parsed = tuple[float | None, str | None, Problem | None]
"""The number and the unit of a field, and the problem that makes its value bad."""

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
    """Why the values are left out."""
    rates_only_numbers: bool = False
    """Whether booleans and texts stay good. A tracker without a valid position can still send `"sos": true`."""

    def with_unit(self, unit: str | None) -> Scope:
        """Do what `_replace` does, in a third of the time."""
        return new(Scope, (*self[:3], unit, *self[4:]))

    def withholding(self, kind: ProblemKind, detail: str) -> Scope:
        """The scope for values that must be left out. That is reported only if there are any."""
        return self if self.withheld else self._replace(withheld=Problem(kind, detail))


def quoted(name: str) -> str:
    """A name from a payload, for a problem's detail."""
    return repr(name[:TEXT_CHARS_MAX]) if name else "the payload"


def appended[T](items: Sequence[T], item: T) -> list[T]:
    """Extend a list, or begin one in place of the empty tuple that most payloads share."""
    own = items if isinstance(items, list) else []
    own.append(item)
    return own


def last_key(name: str) -> str:
    """The last part of a field's name."""
    return name.rpartition(".")[2].rpartition("/")[2]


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
    may_clash = False
    """Whether records were read, so that a field may have two samples for one time."""
    repeated_times: dict[int, tuple[int, int]]
    """Both occurrences of each local time in the repeated autumn hour, by the one that its values have so far."""

    def __init__(self, event: Event, mapping: TopicMapping | None, values_max: int) -> None:
        self.values, self.repeated_times = [], {}
        self.is_full = self.is_mapped = False  # an instance's own attributes are faster to read
        self.mapping, self.guesses, self.uses_own_times = mapping, True, True
        self.event = event
        self.values_max = values_max
        self.items_left = _ITEMS_PER_VALUE * values_max
        time_ms = event.event_time_ms
        if mapping is not None:
            self.is_mapped, self.uses_own_times = not mapping.only_describes, mapping.time != EVENT_TIME
            self.guesses = mapping.guess is not False
        if not 0 <= time_ms < TIME_MS_END:
            time_ms = min(max(event.receive_time_ms or 0, 0), TIME_MS_END - 1)
            self.report("time", "The event's time is implausible, so its values have the time of its arrival.")
        self.time_ms = time_ms

    @property
    def arrival_ms(self) -> int:
        """When the edge received the event."""
        return self.event.receive_time_ms or self.time_ms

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

    def is_one_sensor(self, name: str) -> bool:
        """Whether a shipped mapping settles that records with this field need no telling apart.

        The receptions of one uplink are such records. An operator's `not_source` only settles doubts.
        """
        givers = mapping.givers("not_source") if (mapping := self.event.mapping) else ()
        return any(one.is_shipped and name_pattern(one.not_source).match(name) for one in givers)

    def add(self, name: str, raw: Any, scope: Scope) -> None:
        """Add one value that is not a container."""
        if isinstance(raw, bytes):
            raw = raw.hex() if len(raw) <= TEXT_CHARS_MAX else f"{raw[:TEXT_CHARS_MAX].hex()}..."
        if not (raw is None or isinstance(raw, (str, int, float))):
            return
        if self.is_mapped and not self.keeps(name):
            self.leave_out(raw, "The mapping's keep or ignore leaves it out.")
            return
        number, unit, problem = self._number_and_unit(name, raw, scope)
        if scope.withheld is not None and not (scope.withheld.kind == "ambiguous" and self.is_one_sensor(name)):
            self.leave_out(raw, scope.withheld.detail)
            if number is not None or (raw and scope.withheld.kind == "ambiguous"):
                self.report(*scope.withheld)
                self.withheld = appended(self.withheld, Withheld(name, scope.time_ms, scope.device))
        elif len(name) > NAME_CHARS_MAX:
            self.leave_out(raw, f"Its name has more than {NAME_CHARS_MAX} characters.")
            if number is not None:
                self.report("limit", f"The name {quoted(name)} has more than {NAME_CHARS_MAX} characters.")
        elif len(self.values) >= self.values_max:
            self.is_full = True
        else:
            if problem:
                self.report(*problem)
            is_spared = scope.rates_only_numbers and (number is None or is_word(raw))
            quality = "bad" if problem else "good" if is_spared else scope.quality
            quality = "uncertain" if number is None and quality == "good" and is_not_finite(raw) else quality
            number = None if quality != "good" else 0.0 if number and abs(number) < NUMBER_TINY else number
            fields = (name, number, scope.time_ms, quality, raw, unit, scope.metric)
            if scope.device is None:
                self.values.append(new(Value, fields))
            else:
                self.values.append(value := new(DeviceValue, fields))
                value.device = scope.device

    def _meaning(self, name: str) -> Meaning | None:
        if self.mapping is None or name in (meanings := self.mapping.meanings).undeclared:
            return None
        return meanings.find(name, new(Place, (self.source_fields[:2], self.event.edge, None, self.time_ms)))

    def is_default_unit(self, unit: str) -> bool:
        """Whether the mapping gives this unit to all values, so that the payload has not stated it."""
        return self.mapping is not None and self.mapping.unit in {f"'{unit}'", f'"{unit}"'}

    def _number_and_unit(self, name: str, raw: Any, scope: Scope) -> _Parsed:
        is_text = isinstance(raw, str) and scope.metric is None
        number, unit, problem = self._in_text(name, raw) if is_text else (number_of(raw), None, None)
        if number is not None and not -NUMBER_END < number < NUMBER_END:
            problem = Problem("number", f"The number {number:g} of {quoted(name)} is implausible, so it is bad.")
        if unit is None and scope.field_units and (number is not None or not is_text):
            meaning, other = self._meaning(name), scope.unit
            key = spelling_of((meaning and meaning.unit_like) or last_key(name))
            unit = next((unit for start, unit in scope.field_units if key.startswith(start)), None)
            # The unit in a key such as `TempUnit` counts less than a record's, and more than the mapping's default.
            if unit and other and (not self.is_default_unit(other) or conversion(unit, other) == UNCHANGED):
                unit = None
        return number, unit or scope.unit, problem

    def _in_text(self, name: str, raw: str) -> _Parsed:
        text = raw if len(raw) <= TEXT_CHARS_MAX else ""
        comma = self.mapping and (self.mapping.comma or (self.mapping.separator == ";" and "decimal"))
        if comma == "thousands" and "," in text:
            text = text.replace(",", "") if MAYBE_THOUSANDS.match(text) else ""
        number, unit = number_and_unit_of(text, may_group=not comma)
        if number is None:
            return None, unit, self._malformed(name, raw)
        if text.isalnum():
            may_be_byte = MAYBE_HEXADECIMAL.fullmatch(text)
            is_code = (may_be_byte or text.isdecimal()) and len(text) % 2 == 0 and _HEXADECIMAL.search(name)
            is_id = unit and LAYOUTS[(last_key(name),)].has_names  # such as the room 12A
            if self.guesses and (is_code or is_id):
                return None, None, None
            if may_be_byte and not ((meaning := self._meaning(name)) and meaning.unit):
                doubt = f"{text!r} of {quoted(name)} may be hexadecimal, or have a unit."
                return None, None, Problem("ambiguous", f"{doubt} Give the field a unit in a mapping, or ignore it.")
        if "," in text and not comma:
            if MAYBE_THOUSANDS.match(text) and ("." not in text or name == WHOLE_PAYLOAD):
                doubt = f"The comma in {text!r} of {quoted(name)} may mark decimals or thousands."
                remedy = "Give the topic's mapping --comma decimal or --comma thousands."
                return None, unit, Problem("ambiguous", f"{doubt} {remedy}")
            if unit is None:
                setting = "columns" if name == WHOLE_PAYLOAD else "ignore"
                self.hint(name, "is read as one number with a comma, and not as a list", setting)
        return number, unit, None

    def _malformed(self, name: str, text: str) -> Problem | None:
        """A field may hold a version or a list, which a bare payload or a CSV cell rarely does."""
        pattern = LIKE_NUMBER if name == WHOLE_PAYLOAD or (self.mapping and self.mapping.columns) else DAMAGED_NUMBER
        if not (text.startswith(JSON_STARTS) or (len(text) <= TEXT_CHARS_MAX and pattern.fullmatch(text))):
            return None
        if (meaning := self._meaning(name)) and meaning.kind == "state":
            return None
        detail = f"{quoted(text)} of {quoted(name)} looks like a number or like JSON, but can't be read."
        return Problem("malformed", f"{detail} If it is a text, give the field kind=state, or ignore it.")

    # --- times

    def time_in(self, raw: object) -> int | None:
        """Return the time in a field, in the mapping's zone and format."""
        if (mapping := self.mapping) is None:
            return time_ms_of(raw)
        zone = ZoneInfo(mapping.time_zone) if mapping.time_zone else None
        first_ms = time_ms_of(raw, zone, mapping.time_format)
        if zone is None or first_ms is None or not 0 <= first_ms < TIME_MS_END:
            return first_ms
        second_ms = round(1000 * datetime.fromtimestamp(first_ms / 1000, zone).replace(fold=1).timestamp())
        if second_ms == first_ms or time_ms_of(raw, None, mapping.time_format) is not None:
            return first_ms
        likely_ms = second_ms if second_ms <= self.arrival_ms + SKEW_MS_MAX else first_ms
        self.repeated_times[likely_ms] = first_ms, second_ms
        return likely_ms

    def note_time(self, time_ms: int) -> None:
        """Keep `lag_ms` at that of the payload's nearest time. A mapping that shifts the times has settled it."""
        lag_ms = self.time_ms - time_ms
        if -LAG_MS_MIN < lag_ms < LAG_MS_MIN or (self.mapping and self.mapping.time_offset):
            self.has_near_time, self.lag_ms = True, 0
        elif not self.has_near_time and self.time_ms >= SET_CLOCK_MS_MIN:
            self.lag_ms = min(lag_ms, self.lag_ms or lag_ms, key=abs)

    def is_plausible(self, time_ms: int, ahead_ms_max: int = RECORD_SKEW_MS_MAX) -> bool:
        """Whether a device can have measured at this time."""
        if -_AGE_MS_MAX <= time_ms - self.time_ms <= 0:  # the usual case, which needs no header
            return time_ms >= 0
        if self.arrival_ms < SET_CLOCK_MS_MIN:
            return SET_CLOCK_MS_MIN <= time_ms < TIME_MS_END
        return -_AGE_MS_MAX <= time_ms - self.arrival_ms <= ahead_ms_max and time_ms < TIME_MS_END

    def declared_time_ms(self, time_ms: float | None) -> int:
        """Return the time that a format or a mapping declares, unless it lies in the future or before 1970."""
        if time_ms is None:
            return self.time_ms
        if not self.has_near_time and 0 <= time_ms < TIME_MS_END:
            self.note_time(round(time_ms))
        if 0 <= time_ms < TIME_MS_END and (time_ms <= self.time_ms or self.is_plausible(round(time_ms), _DAY_MS)):
            return round(time_ms)
        self.report_time("a record")
        return self.time_ms

    def report_time(self, owner: str) -> None:
        """Note that a time in the payload was not used."""
        self.report("time", f"The time of {owner} is implausible, so its values have the event's time.")
