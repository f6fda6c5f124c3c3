"""The built-in rules, which read a decoded payload without any setting.

A member of an object is named by its key. An object in a list is a record: it is named by its own id, and has its own
time, unit and quality. Its position counts only if it has neither an id nor a time. Where the rules can't tell which
sensor or which moment a number belongs to, they leave it out and report that.
"""

import re
from collections import defaultdict
from collections.abc import Collection, Sequence
from itertools import pairwise
from typing import Any, Final, NamedTuple

from pydantic_core import from_json

from tidegate_values.payloads import tables
from tidegate_values.payloads.collector import JSON_STARTS, Collector, Scope, appended, new, quoted
from tidegate_values.payloads.descriptions import rated, timed, unit_in, with_field_units
from tidegate_values.payloads.identity import (
    Label,
    counts,
    free_texts,
    labels_of,
    place_of,
    possible_names,
)
from tidegate_values.payloads.keys import (
    LAYOUTS,
    NO_ROLES,
    Layout,
    cleaned,
    ends_in_place,
    ends_in_remark,
    spelling_of,
    with_time,
)
from tidegate_values.payloads.line_protocol import is_point
from tidegate_values.payloads.model import LEVELS_MAX, NAME_CHARS_MAX, WHOLE_PAYLOAD, SampleList, Value
from tidegate_values.payloads.samples import is_state
from tidegate_values.payloads.scalars import (
    NOT_FINITE,
    NUMBER_END,
    NUMBER_START,
    NUMBER_TINY,
    is_local_time,
    number_of,
    time_ms_of,
)
from tidegate_values.payloads.source import doubt_of, enveloped_source, source_and_doubt
from tidegate_wire.uplink.device_time import SKEW_MS_MAX

WAVEFORM_ITEMS_MIN: Final = 128
"""A shorter array may be the cells of a battery, or the 125 registers of a Modbus request."""
DOCUMENT_LEVEL_MIN: Final = 4
DOCUMENT_FIELDS_MAX: Final = 1_000
"""A payload without a time that has more fields at that depth describes devices, and does not measure anything."""

_WAVEFORM_NAME: Final = re.compile(r"(?:^|[./_])(?:samples|wave|waveform|spectrum|fft|history)$", re.IGNORECASE)
_CHANNELS_NAME: Final = re.compile(
    r"(?:meter|channel|phase|relay|input|output|port|cell|string|sensor|probe|light|roller|zone)s$", re.IGNORECASE
)
_SAMPLES_NAME: Final = re.compile(r"(?:reading|sample|measurement|record|value|point)s$|history$", re.IGNORECASE)
_SCHEDULE_NAME: Final = re.compile(r"schedule|timers$", re.IGNORECASE)
MORE_THAN_TEXT: Final = re.compile("|".join([NUMBER_START, NOT_FINITE.pattern, *map(re.escape, JSON_STARTS)]))
_COUNTER_MIN: Final = 256
"""Small consecutive ids are those of a bus. Larger ones that rise with the time may count rows."""
_PLAIN: Final = Scope(0)[2:]


class _Record(NamedTuple):
    members: dict[str, Any]
    layout: Layout
    label: Label
    scope: Scope
    has_time: bool


class Reader(Collector):
    """Adds the values of objects and lists."""

    deep_fields = 0
    """How many fields look like those of a document."""
    levels_max = LEVELS_MAX
    _beside: Collection[str] = ()
    """The keys of the object around the container that is read next."""

    def read_payload(self, document: Any, scope: Scope) -> None:
        """Add the values of a whole payload."""
        if document.__class__ is not dict:
            self.read("" if isinstance(document, (list, tuple)) else WHOLE_PAYLOAD, document, 0, scope)
            return
        layout = LAYOUTS[tuple(document)]
        if layout.tags or not (layout.is_clean and self.guesses):
            document, layout = self.usable(document)
        if (mapping := self.event.mapping) and mapping.time_field in document and mapping.time is None:
            layout = with_time(layout, mapping.time_field)
        if layout.has_names:
            self.source_fields, self.doubt = source_and_doubt(document, layout)
        self._read_object(document, layout, "", 1, scope)
        if layout.bare_value and not layout.has_names and len(document) > 1:
            self.doubt = doubt_of(free_texts(document, layout))
        if self.has_objects and self.guesses and not self.source:
            self.source_fields = enveloped_source(document)

    def read(self, name: str, raw: Any, level: int, scope: Scope) -> None:
        """Add one value, or all values in a container. `level` is that of the container around it."""
        if not isinstance(raw, (dict, list, tuple)):
            self.add(name, raw, scope)
        elif level >= self.levels_max:
            self.has_objects |= isinstance(raw, dict)
            self._leave_out_deep(raw)
        elif isinstance(raw, dict):
            self.has_objects = True
            members, layout = self.usable(raw)
            self._read_object(members, layout, f"{name}." if name else "", level + 1, scope)
        elif raw:
            self._read_list(name, raw, level + 1, scope)

    def _leave_out_deep(self, raw: object) -> None:
        where = "in a description of devices" if self.levels_max == 1 else f"more than {LEVELS_MAX} levels deep"
        self.leave_out(raw, f"It is nested {where}.")

    def embedded(self, text: str) -> Any:
        """Decode JSON that a gateway has wrapped in a text. Any other text stays as it is."""
        try:
            return from_json(text)
        except ValueError:
            return text

    def usable(self, members: dict[Any, Any]) -> tuple[dict[str, Any], Layout]:
        """Return an object with keys that can be names, and the roles that its keys have for this reader."""
        layout = LAYOUTS[tuple(members)]
        if not layout.is_clean:
            unnamed = [raw for key, raw in members.items() if not cleaned({key: raw})]
            self.leave_out(unnamed, "Its key is too long for a name, or is not a text.")
            layout = LAYOUTS[tuple(members := cleaned(members))]
        if layout.tags and is_point(members):
            self.point_fields = members["fields"]
        elif not self.guesses:
            layout = NO_ROLES
        return members, layout

    def _is_time(self, raw: object) -> bool:
        time_ms = self.time_in(raw)
        return is_local_time(raw) if time_ms is None else self.is_plausible(time_ms)

    # --- objects

    def _read_object(self, members: dict[str, Any], layout: Layout, prefix: str, level: int, scope: Scope) -> None:
        value_key, exception = layout.bare_value, None
        if (layout.times or layout.headers or layout.last_seen) and members is not self.point_fields:
            is_record = level > 1 and value_key is not None
            own = timed(self, members, layout, scope, prefix[:-1], is_record=is_record, is_sample=False)
            # A time that the edge or a mapping was told to take from the payload wins over a guess.
            if level > 1 or own[0] == scope[0] or not (scope.is_timed or self._has_edges_choice()):
                scope = own
        if level >= DOCUMENT_LEVEL_MIN and value_key is None and not scope.is_timed:
            self.deep_fields += len(members)
        if layout.has_descriptions:
            scope, exception = self._described(members, layout, scope, value_key)
        if (layout.table_keys or layout.has_time_as_key) and self._is_table(members, layout):
            if layout.has_time_as_key and (records := tables.records_of_times(members, self._is_time)):
                self._read_list(prefix[:-1], records, level, scope)
                return
            members = tables.with_records(members, layout, self._is_time)
        self._read_members(members, layout, prefix, level, scope, exception=exception)

    def _has_edges_choice(self) -> bool:
        received_ms = self.event.receive_time_ms
        return received_ms is not None and received_ms != self.event.event_time_ms

    def _described(
        self, members: dict[str, Any], layout: Layout, scope: Scope, value_key: str | None
    ) -> tuple[Scope, tuple[str, Scope] | None]:
        """Return the scope of an object's members, and the one member that has another scope."""
        scope = own = with_field_units(self, members, layout, scope)
        if layout.has_quality:
            own = rated(self, members, layout, scope, is_beside_value=value_key is not None)
            if value_key is None and own is not scope:  # the quality is that of all members, but not its own
                value_key = self._only_number(members, layout)
                if value_key is None:
                    return own, ((*layout.qualities, *layout.statuses, *layout.properties)[0], scope)
                scope = own
        if layout.units and (value_key := value_key or self._only_number(members, layout)):
            own = own.with_unit(unit_in(members, layout) or own.unit)
        elif layout.units:
            self.has_loose_unit = True
        return scope, (value_key, own) if value_key and own is not scope else None

    @staticmethod
    def _is_table(members: dict[str, Any], layout: Layout) -> bool:
        for key in layout.table_keys:
            if members[key].__class__ is list:
                return True
        return layout.has_time_as_key

    @staticmethod
    def _only_number(members: dict[str, Any], layout: Layout) -> str | None:
        """The key that a unit describes in `{"celsius": 21.5, "unit": "C"}`."""
        keys = (
            [key for key in layout.unknown_in(members) if members[key].__class__ in {int, float}]
            if layout.units
            else ()
        )
        return keys[0] if len(keys) == 1 else None

    def _read_members(
        self,
        members: dict[str, Any],
        layout: Layout,
        prefix: str,
        level: int,
        scope: Scope,
        *,
        exception: tuple[str, Scope] | None = None,
    ) -> None:
        """This loop takes most of the time, so it handles plain numbers and texts itself."""
        values, time_ms, count = self.values, scope[0], len(members)
        self.items_left -= count + 1
        if self.items_left < 0 and level > 1:
            self.is_full = True
            return
        special = exception and exception[0]
        is_simple = (
            scope[2:] == _PLAIN
            and not self.is_mapped
            and len(values) + count <= self.values_max
            and len(prefix) + layout.key_chars_max <= NAME_CHARS_MAX
        )
        for key, raw in members.items():
            kind = raw.__class__
            if not is_simple or (special and key == special):
                pass
            elif kind is float:
                if NUMBER_TINY < raw < NUMBER_END or -NUMBER_END < raw < -NUMBER_TINY or not raw:
                    values.append(new(Value, (prefix + key, raw, time_ms, "good", raw, None, None)))
                    continue
            elif kind is int or kind is bool:
                if raw.bit_length() <= 64:
                    values.append(new(Value, (prefix + key, raw * 1.0, time_ms, "good", raw, None, None)))
                    continue
            elif kind is str and not MORE_THAN_TEXT.match(raw):
                values.append(new(Value, (prefix + key, None, time_ms, "good", raw, None, None)))
                continue
            own = exception[1] if exception and key == special else scope
            if kind is dict or kind is list or kind is tuple:
                own = self._unless_stepped(members, layout, prefix + key, raw, own) if layout.steps else own
                self._beside = members
                self.read(prefix + key, raw, level, own)
            elif kind is str and raw.startswith(JSON_STARTS):
                self.read(prefix + key, self.embedded(raw), level, own)
            else:
                self.add(prefix + key, raw, own)
            is_simple = is_simple and len(values) + count <= self.values_max

    @staticmethod
    def _unless_stepped(members: dict[str, Any], layout: Layout, name: str, raw: Any, scope: Scope) -> Scope:
        """Beside an interval, a list of numbers is probably one sensor's samples. Nothing tells the interval's unit."""
        is_numbers = isinstance(raw, list) and 0 < len(raw) < WAVEFORM_ITEMS_MIN and not isinstance(raw[0], dict)
        if is_numbers and (step := next((key for key in layout.steps if number_of(members.get(key))), None)):
            return scope.withholding("ambiguous", f"{quoted(name)} may be samples that are {quoted(step)} apart.")
        return scope

    # --- lists

    def _read_list(self, name: str, items: Sequence[Any], level: int, scope: Scope) -> None:
        room = max(min(self.items_left // 2, max(self.values_max, WAVEFORM_ITEMS_MIN)), 0)
        whole, items = items, items[:room]
        self.items_left -= len(items)
        if not self.guesses and not all(isinstance(one, dict) and is_point(one) for one in items):
            self._read_positions(name, items, level, scope)
            self.is_full |= len(whole) > room
            return
        items = tables.records_of_rows(items, self._is_time) or items
        records = self._records(name, items, scope)
        self.has_objects |= bool(records)
        if len(records) == 1 and not (only := next(iter(records.values()))).label.text and not self.doubt:
            self.doubt = doubt_of(free_texts(only.members, only.layout))  # only other messages can tell
        if any(record.label.text or record.has_time or _stamp(record) is not None for record in records.values()):
            self.may_clash = True
            self._read_records(name, items, records, level, scope)
        elif _count(items) >= WAVEFORM_ITEMS_MIN or _WAVEFORM_NAME.search(name):
            self._report_waveform(name)
            self.leave_out(whole, "It is in a waveform, which stays only in the raw event.")
            return
        else:
            self._read_positions(name, items, level, _unless_names_differ(name, records.values(), scope))
        self.is_full |= len(whole) > room

    def _report_waveform(self, name: str) -> None:
        if self.keeps(name):
            self.report("waveform", f"{quoted(name)} is a waveform, which stays only in the raw event.")

    def _read_positions(self, name: str, items: Sequence[Any], level: int, scope: Scope) -> None:
        for index, item in enumerate(items):
            self.read(f"{name}.{index}" if name else str(index), item, level, scope)

    def _records(self, name: str, items: Sequence[Any], scope: Scope) -> dict[int, _Record]:
        """Return the objects of a list by their positions."""
        objects = {index: self.usable(one) for index, one in enumerate(items) if isinstance(one, dict)}
        if not objects:
            return {}
        labels = labels_of(objects.values())
        are_samples = len({label.text for label in labels} - {""}) < len(labels)
        records = {}
        for (index, (members, layout)), label in zip(objects.items(), labels, strict=True):
            is_numbered = label.text.isdecimal() and label.keys[0] in layout.guessed  # such as an `entry_id`
            own = timed(self, members, layout, scope, name, is_record=True, is_sample=are_samples or is_numbered)
            records[index] = _Record(members, layout, label, own, own is not scope)
            for key in () if label.text else layout.weak_places:
                if members[key].__class__ is int and members[key] > 1:
                    self.hint(key, "is read as a measurement, and not as its record's name", "name")
        return records

    def _read_records(
        self, name: str, items: Sequence[Any], records: dict[int, _Record], level: int, scope: Scope
    ) -> None:
        groups: dict[str, list[_Record]] = defaultdict(list)
        if labels := {record.label.text for record in records.values()} - {""}:
            records = {index: _named_by_type(record, labels) for index, record in records.items()}
        for record in records.values():
            groups[record.label.text].append(record)
        if len(groups) == 1 and _are_channels(name, unnamed := groups.get("", [])):
            uses_own_times = self.uses_own_times
            self.uses_own_times &= not _is_in_other_zone(unnamed[0].scope.time_ms, scope)
            self._read_positions(name, items, level, _unless_names_differ(name, unnamed, scope))
            self.uses_own_times = uses_own_times
            return
        if _may_count_rows(records.values()):
            scope = scope.withholding("ambiguous", f"The ids in {quoted(name)} may name sensors or count rows.")
        scopes = {label: _unless_names_differ(name, group, scope, self._beside) for label, group in groups.items()}
        self._note_samples(name, groups.get("", ()))
        alike = {label for label, group in groups.items() if not scopes[label].withheld and _are_alike(name, group)}
        if alike:
            self.hint(name, "has several records of one kind, so their positions name them", "name")
        for index, item in enumerate(items):
            if index not in records or records[index].label.text in alike:
                self.read(f"{name}.{index}" if name else str(index), item, level, scope)
                continue
            record = records[index]
            label, own = record.label.text, record.scope
            if withheld := scopes[label].withheld:
                own = own._replace(withheld=withheld)
            if not record.has_time and (problem := self._lacks_time(name, record, len(groups[label]))):
                own = own.withholding("ambiguous", problem)
            full_name = f"{name}.{label}" if name and label else name or label
            self.read_record(full_name, record.members, record.label.keys, level, own, separator="/" if label else ".")

    def _note_samples(self, name: str, records: Sequence[_Record]) -> None:
        if records:
            members, layout = records[0][:2]
            wrapper = next((key for key in layout.values if isinstance(members[key], dict)), "")
            times_ms = (one.scope.time_ms if one.has_time else self.time_in(_stamp(one)) or 0 for one in records)
            is_ahead = max(times_ms) > self.arrival_ms + SKEW_MS_MAX
            self.lists = appended(self.lists, SampleList(name, wrapper, any(one.has_time for one in records), is_ahead))

    def _lacks_time(self, name: str, record: _Record, count: int) -> str | None:
        """Return why a record without a usable time can't take that of its surroundings."""
        stamp = _stamp(record)
        if stamp is None:
            return None if record.label.text else f"A record in {quoted(name)} has neither a name nor a time."
        if count == 1:
            if is_local_time(stamp) and self.uses_own_times:
                self.report("time", f"The times in {quoted(name)} have no zone, so its values have the event's time.")
            return None
        reason = "have no time zone" if is_local_time(stamp) else "are relative, in the future or implausible"
        return f"The times of the samples in {quoted(name)} {reason}."

    def read_record(
        self,
        name: str,
        members: dict[str, Any],
        used: Collection[str],
        level: int,
        scope: Scope,
        *,
        separator: str = "/",
    ) -> None:
        """Add a record's values. Its value has the record's name, and its other fields have that name as a prefix.

        The keys in `used`, and those that describe the value, give no values themselves.
        """
        members, layout = self.usable(members)
        self.items_left -= len(members)
        if self.items_left < 0:
            self.is_full = True
            return
        if level >= self.levels_max:
            self._leave_out_deep(members)
            return
        value_key = next((key for key in layout.values if key not in used and _is_value(key, members[key])), None)
        if level + 1 >= DOCUMENT_LEVEL_MIN and value_key is None and not scope.is_timed:
            self.deep_fields += len(members)
        scope, exception = self._described(members, layout, scope, value_key)
        skipped = {*used, value_key}
        for key in layout.times:
            if key in layout.sure_times or isinstance(members[key], str) or scope.is_timed:
                skipped |= {key} if _is_stamp(key, members[key]) or self._is_time(members[key]) else set()
        prefix = f"{name}{separator}" if name else ""
        if value_key is not None:
            own = exception[1] if exception else scope
            skipped |= {*layout.properties, *(key for key in layout.qualities if not _is_score(members[key], own))}
            skipped |= {key for key in (*layout.statuses, *layout.units) if not _is_reading(key, members[key])}
            self.read_value(name, prefix, members[value_key], level, own)
        if others := {key: raw for key, raw in members.items() if key not in skipped}:
            others, layout = self.usable(others)
            if self._is_table(others, layout):
                others = tables.with_records(others, layout, self._is_time)
            self._read_members(others, layout, prefix, level + 1, scope, exception=exception)

    def read_value(self, name: str, prefix: str, raw: Any, level: int, scope: Scope) -> None:
        """Add the value of a record, which may be an object with several, or a list of registers inside a text."""
        if isinstance(raw, str) and raw.startswith(("[", "{")):
            raw = self.embedded(raw)
            raw = raw[0] if isinstance(raw, list) and len(raw) == 1 and not isinstance(raw[0], dict | list) else raw
        if isinstance(raw, dict):
            members, layout = self.usable(raw)
            self._read_object(members, layout, prefix, level + 2, scope)
        elif isinstance(raw, (list, tuple)):
            self.read(name, raw, level + 1, scope)
        else:
            self.add(name or WHOLE_PAYLOAD, raw, scope)


def _is_value(key: str, raw: object) -> bool:
    """A text under `data` or `measurement` is more often an encoded frame or a name."""
    is_text = isinstance(raw, str) and number_of(raw) is None and not raw.startswith(("[", "{"))
    return not (is_text and key.lower() in {"data", "measurement"})


def _is_stamp(key: str, raw: object) -> bool:
    """A number that is too small for a Unix time may be a duration or a count."""
    is_small = isinstance(raw, (int, float)) and time_ms_of(raw) is None
    return len(key) > 1 and not is_small and not isinstance(raw, list)


def _is_score(raw: object, scope: Scope) -> bool:
    """Whether a record's `quality` is a number that was not read as a code."""
    return scope.quality == "good" and isinstance(raw, (int, float)) and raw != 1 and 0 < raw <= 100


def _is_reading(key: str, raw: object) -> bool:
    """Whether a record's `status` or `unit` is a number of its own."""
    return raw.__class__ in {int, float} and spelling_of(key) != "statuscode"


def _stamp(record: _Record) -> object:
    """The record's time as it is written, also if it is of no use."""
    layout = record.layout
    keys = [key for key in layout.times if len(key) > 1 or layout.values or record.has_time]
    if not record.has_time and "times" in keys:  # a count
        keys.remove("times")
    stamps = (record.members[key] for key in (*keys, *layout.relative_times))
    return next((one for one in stamps if one is not None and not isinstance(one, list)), None)


def _named_by_type(record: _Record, taken: Collection[str]) -> _Record:
    """A `type` alone is a remark, except among named records, where a record without a time has nothing else."""
    if record.label.text or _stamp(record) is not None or record.has_time:
        return record
    texts = ((place_of(record.members[key]), key) for key in record.layout.weak_places)
    labels = (Label(text, (key,)) for text, key in texts if text and number_of(text) is None and text not in taken)
    return record._replace(label=next(labels, record.label))


def _are_channels(name: str, records: Sequence[_Record]) -> bool:
    """Whether unnamed records are the channels of one device, and not the samples of one sensor.

    Channels are alike, and are from the same moment. For a single record, the name of its list decides. The steps of a
    schedule count as channels, because their times of day are settings.
    """
    if records and _SCHEDULE_NAME.search(name) and not any(record.has_time for record in records):
        return True
    stamps = [_stamp(record) for record in records]
    is_alike = all(record.members.keys() == records[0].members.keys() for record in records)
    if not stamps or not is_alike or stamps.count(stamps[0]) < len(stamps):
        return False
    if not stamps[0] or _CHANNELS_NAME.search(name):
        return True
    return not _SAMPLES_NAME.search(name) and any(record.members != records[0].members for record in records)


def _are_alike(name: str, records: Sequence[_Record]) -> bool:
    """Whether records with one label are channels of one kind, like three probes with the `type` temperature."""
    first = records[0]
    if len(records) < 2 or not first.label.text or not _are_channels(name, records):
        return False
    every = [record.members for record in records]
    starts = (raw[0] if isinstance(raw, list) and raw else raw for raw in first.members.values())
    if any(isinstance(raw, dict) for raw in starts) or len({unit_in(one, first.layout) for one in every}) > 1:
        return False  # the names inside them, or their units, tell them apart
    places = [key for key, raw in first.members.items() if ends_in_place(key) and raw != every[1][key]]
    if places:  # if a channel is missing, the positions of the others have changed
        return any(counts(key, every, 0) or counts(key, every, 1) for key in places)
    return set(first.label.keys).issubset(first.layout.weak_places if first.layout.bare_value else first.layout.places)


def _is_in_other_zone(time_ms: int, scope: Scope) -> bool:
    """Whether this is the payload's own time in a zone west of UTC. Shelly's meters write that as a Unix time."""
    half_hours, rest_ms = divmod(scope.time_ms - time_ms + 2_000, 1_800_000)
    return scope.is_timed and 2 <= half_hours <= 24 and rest_ms <= 4_000


def _may_count_rows(records: Collection[_Record]) -> bool:
    ids = [(record.members.get("id"), record.scope.time_ms) for record in records if record.label.keys == ("id",)]
    if len(ids) < 2 or not all(isinstance(number, int) and number >= _COUNTER_MIN for number, _ in ids):
        return False
    return all(b[0] == a[0] + 1 and b[1] > a[1] for a, b in pairwise(sorted(ids)))  # type: ignore[operator]


def _unless_names_differ(name: str, records: Collection[_Record], scope: Scope, beside: Collection[str] = ()) -> Scope:
    """Records that would share a series, or be told apart only by position, must not differ in a field like a name."""
    seen: dict[str, object] = {}
    states: set[str] = set()
    for record in records if len(records) > 1 else ():
        for key, text in possible_names(record.members, record.layout).items():
            if key in states or seen.setdefault(key, text) == text:
                continue
            if not ((_CHANNELS_NAME.search(name) and ends_in_remark(key)) or _is_sampled(key, records, beside)):
                return scope.withholding("ambiguous", f"{quoted(key)} may name the records in {quoted(name)}.")
            states.add(key)
    return scope


def _is_sampled(key: str, records: Collection[_Record], beside: Collection[str]) -> bool:
    """Whether the records are samples of one sensor, whose state is under this key."""
    if len({one.scope.time_ms for one in records if one.has_time}) < len(records):
        return False
    readings = [
        {name: raw for name, raw in members.items() if name not in label.keys and not _dates(name, raw, layout)}
        for members, layout, label, *_ in records
    ]
    return is_state(key, readings, beside)


def _dates(key: str, raw: object, layout: Layout) -> bool:
    """A `t` beside a `ts` may be a temperature."""
    return key in layout.times and (isinstance(raw, str) or time_ms_of(raw) is not None)


def _count(items: Sequence[Any]) -> int:
    """The number of elements, with those of the lists inside."""
    return sum(len(item) if isinstance(item, (list, tuple)) else 1 for item in items[:WAVEFORM_ITEMS_MIN])
