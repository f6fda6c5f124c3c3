"""Decides which rows of a frame an event becomes, and reports the samples that are in none of them."""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Mapping, Sequence
from datetime import UTC, datetime, timedelta
from functools import lru_cache, partial
from itertools import groupby
from operator import attrgetter
from typing import Final

from tidegate.errors import ConfigError
from tidegate.event import Event
from tidegate.sensors import Sensor, Sensors
from tidegate.sensors.sender import Sender, field_prefixes, prefixes_in
from tidegate.values import PayloadValues, Value, read_values
from tidegate_wire.mqtt.errors import MalformedPacketError
from tidegate_wire.mqtt.topics import check_topic_filter, filter_matches

Row = tuple[object, ...]

_TIMES_MS: Final = range(-62_135_596_800_000, 253_402_300_800_000)
"""The range of times in the years 1 to 9999."""
_EXAMPLES_MAX: Final = 10
_SEQUENCES: Final = range(2**63)
_device_of: Final = attrgetter("device")

_log = logging.getLogger("tidegate.frames")


class Selection:
    """The fields, topics and period that a frame covers.

    Raises:
        ConfigError: a topic filter or a time is not valid.
    """

    def __init__(
        self, fields: Sequence[str], topics: Sequence[str] | None, start: datetime | None, end: datetime | None
    ) -> None:
        self.fields = _listed(fields)
        self._filters = None if topics is None else [_levels(text) for text in _listed(topics)]
        self.period_ms = range(
            -(2**63) if start is None else _ms("start", start), 2**63 if end is None else _ms("end", end)
        )
        if self.period_ms.stop < self.period_ms.start:
            raise ConfigError(f"end: {end} is before the start, {start}")

    def has_topic(self, event: Event) -> bool:
        """Whether an event's topic is selected."""
        return self._filters is None or any(filter_matches(one, event.topic.split("/")) for one in self._filters)


class _Rows:
    def __init__(self, selection: Selection) -> None:
        self._period_ms = selection.period_ms
        self._wanted = frozenset(selection.fields)
        self._prefixes = prefixes_in(self._wanted)
        self._chosen = lru_cache(maxsize=10_000)(partial(Sensor.chosen_by, prefixes=self._prefixes))
        self._sensors = Sensors()
        self._problems: Counter[str] = Counter()
        self._examples: dict[str, tuple[str, str, str]] = {}
        """The edge, topic and description of the first problem of each kind."""
        self._unseen = set(self._wanted)
        self._other_names: set[str] = set()

    def _note(self, event: Event, found: PayloadValues, sensors: Mapping[str | None, Sensor]) -> None:
        for value in found.values if self._unseen else ():
            self._unseen.difference_update(self._choices(value, sensors[value.device]))
            if len(self._other_names) < _EXAMPLES_MAX:
                self._other_names.add(value.name)
        for problem in (one for one in found.problems if one.kind != "hint") if found.problems else ():
            self._problems[problem.kind] += 1
            self._examples.setdefault(problem.kind, (event.edge, event.topic, problem.detail))

    def _choices(self, value: Value, sensor: Sensor) -> frozenset[str]:
        """Return the names by which `fields` asks for a value."""
        longer = [prefix + value.name for prefix in self._chosen(sensor)] if self._prefixes else ()
        return self._wanted.intersection((value.name, *longer))

    def warn(self) -> None:
        """Log what the rows do not show, once for each cause."""
        for edge, topic, doubt in self._sensors.doubts()[:_EXAMPLES_MAX]:
            _log.warning("%s", doubt.about(edge, topic))
        if self._unseen and self._other_names:
            _log.warning(
                "no event has the fields %r; they have fields such as %r",
                sorted(self._unseen),
                sorted(self._other_names),
            )
        for kind, count in self._problems.items():
            _log.warning(
                "%d of the payloads could not be read in full, such as one from %r on %r: %s",
                count,
                *self._examples[kind],
            )


class ValueRows(_Rows):
    """Makes one row for each sample."""

    def __init__(self, selection: Selection) -> None:
        super().__init__(selection)
        self.columns = {
            "time": "time",
            **dict.fromkeys(("edge", "device", "field"), "string"),
            "value": "float64",
            **dict.fromkeys(("text", "unit", "quality", "source", "topic", "stream", "id"), "string"),
            "sender": "int32",
        }
        """The last one stands for the sensor, which is known for certain only after the last event."""
        self._senders: dict[Sender, int] = {}
        self._cells: dict[Sensor, tuple[str, str, str | None, str, int]] = {}

    def rows_of(self, event: Event) -> list[Row]:
        """Return the rows of the selected samples, in the order of `columns`."""
        found, period_ms, wanted = read_values(event), self._period_ms, self._wanted
        values = [value for value in found.values if value.time_ms in period_ms]
        if not values and event.event_time_ms not in period_ms:
            return []
        sensors = self._sensors.by_device(event, found)
        rows: list[Row] = []
        if self._unseen or found.problems:
            self._note(event, found, sensors)
        if self._prefixes:
            values = [one for one in values if self._choices(one, sensors[one.device])]
        elif wanted:
            values = [one for one in values if one.name in wanted]
        event_id = event.id
        for mapped, some in groupby(values, _device_of) if found.is_mapped else zip(sensors, (values,), strict=False):
            sensor = sensors[mapped]
            edge, device, source, topic, number = self._cells.get(sensor) or self._add(sensor)
            rows += [
                (
                    time_ms, edge, device, name, value, None if raw is None or raw == value else str(raw),
                    unit, quality, source, topic, event.stream, event_id, number,
                )
                for name, value, time_ms, quality, raw, unit, _ in some
            ]  # fmt: skip
        return rows

    def _add(self, sensor: Sensor) -> tuple[str, str, str | None, str, int]:
        (device, source), number = sensor.stated, self._senders.setdefault(sensor.sender, len(self._senders))
        cells = self._cells[sensor] = sensor.edge, device, source or None, sensor.sender.topic, number
        return cells

    def labels_and_prefixes(self) -> tuple[list[str], list[str]]:
        """Return for each number in the column `sender` the sensor's label, and what its fields begin with."""
        sensors = list(map(self._sensors.sensor_of, self._senders))
        return [one.label for one in sensors], field_prefixes(self._senders, sensors)


class EventRows(_Rows):
    """Makes one row for each event, with a column for each selected field.

    Raises:
        ConfigError: a field has the name of another column.
    """

    def __init__(self, selection: Selection) -> None:
        super().__init__(selection)
        self.columns = {
            **dict.fromkeys(("id", "edge", "device", "topic", "stream"), "string"),
            "partition": "int32",
            **dict.fromkeys(("offset", "sequence"), "int64"),
            **dict.fromkeys(("event_time", "receive_time"), "time"),
            "payload": "large_binary",
        }
        for name in selection.fields:
            if name in self.columns:
                raise ConfigError(f"fields: the table already has a column {name!r}", hint='read it with rows="values"')
            self.columns[name] = "float64"
        self._fields = selection.fields
        self._unclear: dict[str, str] = {}
        """The fields that fit several sensors, each with a hint."""
        self._mixed: dict[str, str] = {}
        """The fields whose rows come from several sources of one device, each with the field of one source."""
        self._sources: dict[tuple[str, str, str], str] = {}
        """The first source in those rows, by edge, topic and device."""
        self._left_out: Counter[str] = Counter()
        self._without_number: Counter[str] = Counter()

    def rows_of(self, event: Event) -> list[Row]:
        """Return the event's row, in the order of `columns`, if it is in the period."""
        if event.event_time_ms not in self._period_ms:
            return []
        device, numbers = self._device_and_numbers(event)
        position = event.stream, event.partition, event.offset, _within(event.sequence, _SEQUENCES)
        times = _within(event.event_time_ms, _TIMES_MS), _within(event.receive_time_ms, _TIMES_MS)
        cells = map(numbers.get, self._fields)
        return [(event.id, event.edge, device, event.topic, *position, *times, event.payload, *cells)]

    def warn(self) -> None:
        """Also log what the columns of fields do not show."""
        super().warn()
        for name, count in self._left_out.items():
            _log.warning(
                'the column %r has only the newest sample of each event, and leaves out %d; pass rows="values" for all',
                name,
                count,
            )
        for name, count in self._without_number.items():
            _log.warning('the column %r is null for %d texts or bad values; pass rows="values" for them', name, count)
        for name, hint in self._unclear.items():
            _log.warning("the column %r is null where it fits several sensors; %s", name, hint)
        for name, example in self._mixed.items():
            _log.warning("the column %r has several sensors of one device; ask for a field such as %r", name, example)

    def _device_and_numbers(self, event: Event) -> tuple[str, dict[str, float | None]]:
        if not self._fields and (event.mappings is None or event.mappings.find(event.topic) is None):
            return event.device, {}
        found = read_values(event)
        sensors = self._sensors.by_device(event, found)
        if self._fields:
            self._note(event, found, sensors)
            for value in found.values:
                if value.number is None and value.raw is not None:
                    self._without_number.update(self._choices(value, sensors[value.device]))
        numbers = {value.name: value.number for value in found.values}
        if not (found.is_mapped or found.source or self._prefixes) and len(numbers) == len(found.values):
            return event.device, numbers
        devices = {sensor.stated[0] for sensor in sensors.values()}
        device = devices.pop() if len(devices) == 1 else event.device
        return device, self._kept_apart(found, sensors, device)

    def _kept_apart(
        self, found: PayloadValues, sensors: Mapping[str | None, Sensor], row_device: str
    ) -> dict[str, float | None]:
        by_name: dict[str, list[Value]] = {}
        for value in found.values:
            sensor = sensors[value.device]
            device, source = sensor.stated
            for choice in self._choices(value, sensor):
                if device != row_device and (choice == value.name or not choice.startswith(f"{device}/")):
                    self._unclear.setdefault(choice, f"ask for a field such as {f'{device}/{choice}'!r}")
                    continue
                by_name.setdefault(choice, []).append(value)
                if source and choice == value.name and self._sources.setdefault(sensor.sender[:3], source) != source:
                    self._mixed.setdefault(choice, f"{source}/{choice}")
        return {name: self._newest(name, values) for name, values in by_name.items()}

    def _newest(self, name: str, values: Sequence[Value]) -> float | None:
        newest_ms = max(value.time_ms for value in values)
        numbers = {value.number for value in values if value.time_ms == newest_ms}
        if len(numbers) > 1 or len({value.unit for value in values if value.number is not None}) > 1:
            self._unclear.setdefault(name, 'pass rows="values" to get them all')
            return None
        if len(values) > 1:
            self._left_out[name] += len(values) - 1
        return numbers.pop()


def _listed(names: Sequence[str]) -> list[str]:
    return [names] if isinstance(names, str) else list(names)


def _levels(topic_filter: str) -> list[str]:
    hint = "write a filter such as 'freezers/+' or 'plant/#'"
    try:
        check_topic_filter(topic_filter)
    except MalformedPacketError as error:
        raise ConfigError(f"topics: {error}", hint=hint) from error
    if topic_filter.startswith("$share/"):
        raise ConfigError(f"topics: {topic_filter!r} is a shared subscription, which matches no event", hint=hint)
    return topic_filter.split("/")


def _ms(argument: str, time: object) -> int:
    """Return the first whole millisecond that is not before a time."""
    if not isinstance(time, datetime) or time.tzinfo is None:
        raise ConfigError(
            f"{argument}: {time!r} is not a datetime with a time zone", hint="give one such as datetime.now(UTC)"
        )
    return -((datetime.fromtimestamp(0, UTC) - time) // timedelta(milliseconds=1))


def _within(number: int | None, allowed: range) -> int | None:
    return number if number is not None and number in allowed else None
