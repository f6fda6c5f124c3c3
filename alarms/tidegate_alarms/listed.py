"""Finds the field whose buffer a list of samples is, and the lists that could not be read. It does no I/O.

A logger sends `object.temperature` live, and its buffer as `object.history`, whose samples are read and stored as
`object.history.temperature`. For the rules, those samples belong to the live field.

A list under a key such as `history` is a buffer. One under any other key may instead hold daily minima, or another
sensor's samples. So it never ends a present alarm, and a rule that covers its own name gets it unless it fills a hole.
"""

import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final

from tidegate import Event
from tidegate_alarms.clocks import TOLERANCE_MS
from tidegate_alarms.holes import Period
from tidegate_alarms.list_samples import Buffered, spanning
from tidegate_alarms.rule_set import RuleSet
from tidegate_alarms.series import Series
from tidegate_values.payloads import VALUES_MAX, WHOLE_PAYLOAD, PayloadValues, Value
from tidegate_values.payloads.collector import Collector
from tidegate_values.payloads.meanings import apply_meanings
from tidegate_values.payloads.model import SampleList
from tidegate_values.sensors import Sensor

_BUFFER_KEY: Final = re.compile(
    r"(?:(?:histor(?:y|ic|ical)|buffer(?:ed)?|backlog|cached?|stored|offline|retransmission|data|logs?|batch"
    r"|(?:reading|sample|measurement|record|value|point)s)[-_ ]?)*",
    re.IGNORECASE,
)
_FORECAST_KEY: Final = re.compile(r"forecast|predict|schedule", re.IGNORECASE)


@dataclass(slots=True)
class Listed:
    """What the lists in one sensor's message mean for its series."""

    rules: RuleSet
    sensor: Sensor
    fields: Mapping[str, Series]
    arrived_ms: int
    merged: set[str] = field(default_factory=set)
    """The listed names whose rules now get the samples under the live name."""
    awaited: dict[str, tuple[str, ...]] = field(default_factory=dict)
    """The listed names that keep their series until one of these live fields comes."""
    unread: dict[str, Period] = field(default_factory=dict)
    """By field: the period of the samples that were left out."""

    def read(self, event: Event, found: PayloadValues, values: Sequence[Value], device: str | None) -> list[Value]:
        """Return the sensor's values, with the samples of its buffers under their live names."""
        lists = {one.name: one for one in found.lists}
        by_name: dict[str, list[Value]] = {}
        for value in values:
            by_name.setdefault(value.name, []).append(value)
        is_truncated = any(one.kind == "limit" for one in found.problems)
        buffered: list[Value] = []
        for name, samples in by_name.items():
            if (owner := _list_of(name, lists)) is None or _is_forecast(owner):
                continue
            live = self._live_name(name, owner, samples, by_name)
            if live and owner.has_times:
                buffered += _declared(event, found, live, self._usable(live, owner, samples, by_name.get(live, ())))
            if (is_truncated and len(samples) > 1) or (live and not owner.has_times):
                self._note_unread(live or name, min(one.time_ms for one in samples), self.arrived_ms)
        for name, time_ms, own_device in found.withheld:
            if own_device == device and not ((owner := _list_of(name, lists)) and _is_forecast(owner)):
                names = [*_live_names(name, owner)] if owner and (owner.has_times or _is_buffer(name, owner)) else []
                names = [one for one in names if one in self.fields] or [name, *names]
                if watched := next((one for one in names if self._rules_of(one)), None):
                    self._note_unread(watched, time_ms, time_ms)
        return [*buffered, *(one for one in values if one.name not in self.merged)]

    def _rules_of(self, name: str) -> set[int]:
        plan = self.rules.plan(name, self.sensor)
        return set(map(id, plan.rules + plan.guards))

    def _live_name(
        self, name: str, owner: SampleList, samples: Sequence[Value], sent: Mapping[str, object]
    ) -> str | None:
        """Return the watched field whose buffer the samples of a listed name are."""
        names, own = [one for one in _live_names(name, owner) if self._rules_of(one)], self._rules_of(name)
        live = next((one for one in names if one in self.fields or one in sent), None)
        if own and not _is_buffer(name, owner):
            series = self.fields.get(live) if live and name not in self.fields else None
            live = live if series and _fill_hole(samples, series) else None
        elif live is None:
            live = next((one for one in names if self._rules_of(one) - own or self._is_spelled_out(one)), None)
            if live is None and names:  # only a pattern covers it, and the device may never send anything but lists
                self.awaited[name] = tuple(one for one in names if own == self._rules_of(one))
        if live and own <= self._rules_of(live):
            self.merged.add(name)
        return live

    def _is_spelled_out(self, name: str) -> bool:
        return any(name in rule.field_patterns for rule in self.rules.plan(name, self.sensor).rules)

    def _usable(self, live: str, owner: SampleList, samples: list[Value], beside: Sequence[Value]) -> list[Value]:
        """Return the samples that can't be mistaken for the field's present value."""
        end_ms, series = self.arrived_ms + TOLERANCE_MS, self.fields.get(live)
        if not _is_buffer(samples[0].name, owner):
            end_ms = self.arrived_ms - TOLERANCE_MS
            if series and series.last and (series.episodes or series.plan.is_alarming(series.last, series.quantity)):
                end_ms = series.time_ms
        end_ms = min([end_ms, *(one.time_ms for one in beside)])
        return [one for one in samples if one.time_ms < end_ms]

    def _note_unread(self, name: str, from_ms: int, to_ms: int) -> None:
        self.unread[name] = spanning(self.unread.get(name), (from_ms, to_ms))


def _list_of(name: str, lists: Mapping[str, SampleList]) -> SampleList | None:
    """Return the innermost list around a value."""
    while name and name not in lists:
        name = name.rpartition(".")[0]
    return lists.get(name)


def _live_names(name: str, owner: SampleList) -> Iterator[str]:
    """Yield the names that a listed field may have when it is sent alone."""
    outer, _, key = owner.name.rpartition(".")
    if name != owner.name:
        rest = name.removeprefix(f"{owner.name}.")
        if owner.wrapper:
            yield _joined(outer, owner.wrapper, rest)
        if owner.name:
            yield _joined(outer, rest)
    elif _BUFFER_KEY.fullmatch(key):  # {"history": [{"ts": 1, "value": 2}]}
        yield _joined(outer, WHOLE_PAYLOAD)
    elif _is_buffer(name, owner):  # {"history": {"celsius": [[1, 2]]}}
        yield _joined(outer.rpartition(".")[0], key)


def _is_buffer(name: str, owner: SampleList) -> bool:
    keys = owner.name.split(".")[-2 if name == owner.name else -1 :]
    return any(map(_BUFFER_KEY.fullmatch, keys))


def _fill_hole(samples: Sequence[Value], series: Series) -> bool:
    """A series whose readings have had no times of their own knows only the length of its longest pause."""
    times_ms = [one.time_ms for one in samples]
    if series.holes:
        return all(map(series.holes.expects, times_ms))
    return max(times_ms) < series.time_ms and max(times_ms) - min(times_ms) < series.pause_ms


def _is_forecast(owner: SampleList) -> bool:
    return bool(_FORECAST_KEY.search(owner.name)) or (owner.is_ahead and not _is_buffer("", owner))


def _declared(event: Event, found: PayloadValues, live: str, samples: Sequence[Value]) -> Iterator[Buffered]:
    """Rename samples. Unless a mapping describes them, they get the unit and the scale of their live field."""
    renamed = Collector(event, event.mapping, VALUES_MAX)
    renamed.values, renamed.source_fields = [Value(live, *one[1:]) for one in samples], found.source_fields
    if event.mapping and event.mapping.fields and not any(one.meaning for one in samples):
        apply_meanings(renamed, event.mapping)
    for value, sample in zip(renamed.values, samples, strict=True):
        own = Buffered(*value)
        own.meaning = value.meaning or sample.meaning
        yield own


def _joined(*keys: str) -> str:
    return ".".join(filter(None, keys))
