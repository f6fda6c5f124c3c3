"""Decides which rows of a frame an event becomes, and reports the samples that are in none of them."""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Iterator, Sequence
from datetime import UTC, datetime, timedelta
from functools import lru_cache, partial
from typing import Final

from tidegate.counters import increases
from tidegate.errors import ConfigError
from tidegate.event import Event
from tidegate.mapping_fields import Meaning
from tidegate.mappings import TopicMappings
from tidegate.sensors import Sensor, Sensors
from tidegate.sensors.sender import field_prefixes, node_topic, prefixes_in
from tidegate.values import PayloadValues, Value, read_values
from tidegate_wire.mqtt.errors import MalformedPacketError
from tidegate_wire.mqtt.topics import check_topic_filter, filter_matches

Row = tuple[object, ...]
_Runs = Sequence[tuple[Sensor, Sequence[Value]]]

_TIMES_MS: Final = range(-62_135_596_800_000, 253_402_300_800_000)
"""The range of times in the years 1 to 9999."""
_EXAMPLES_MAX: Final = 10
_SEQUENCES: Final = range(2**63)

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

    def _note(self, event: Event, found: PayloadValues, runs: _Runs) -> None:
        for sensor, value in _flat(runs) if self._unseen else ():
            self._unseen.difference_update(self._choices(value, sensor))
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
            **dict.fromkeys(("plain_field", "sensor", "kind"), "string"),
            "increase": "int32",
        }
        """Until the last event is read, `increase` holds the number of the row's sender."""
        self._cells: dict[Sensor, tuple[str, str, str | None, str, str, int]] = {}
        self._mappings: TopicMappings | None = None
        self._count = 0
        self._counters: dict[tuple[object, ...], list[tuple[int, int, int, float, Meaning]]] = {}
        """The samples of each counter: their time, their event's receive time, their row, number and meaning."""

    def rows_of(self, event: Event) -> list[Row]:
        """Return the rows of the selected samples, in the order of `columns`."""
        found, period_ms, wanted = read_values(event), self._period_ms, self._wanted
        if event.event_time_ms not in period_ms and not any(value.time_ms in period_ms for value in found.values):
            return []
        runs, self._mappings = self._sensors.by_sensor(event, found), event.mappings
        rows: list[Row] = []
        if self._unseen or found.problems:
            self._note(event, found, runs)
        event_id = event.id
        for sensor, run in runs:
            values = [value for value in run if value.time_ms in period_ms]
            if self._prefixes:
                values = [one for one in values if self._choices(one, sensor)]
            elif wanted:
                values = [one for one in values if one.name in wanted]
            if not values:
                continue
            edge, device, source, topic, label, number = self._cells.get(sensor) or self._add(sensor)
            rows += [
                (
                    time_ms, edge, device, name, value, None if raw is None or raw == value else str(raw),
                    unit, quality, source, topic, event.stream, event_id, name, label, "measurement", number,
                )
                for name, value, time_ms, quality, raw, unit, _ in values
            ]  # fmt: skip
            if found.is_mapped:
                self._apply_kinds(event, sensor, values, rows)
        self._count += len(rows)
        return rows

    def _add(self, sensor: Sensor) -> tuple[str, str, str | None, str, str, int]:
        cells = sensor.edge, sensor.device, sensor.source or None, sensor.sender.topic, sensor.label, len(self._cells)
        return self._cells.setdefault(sensor, cells)

    def _apply_kinds(self, event: Event, sensor: Sensor, values: Sequence[Value], rows: list[Row]) -> None:
        """Complete the last rows, which are those of `values`."""
        for index, value in enumerate(values, len(rows) - len(values)):
            if (meaning := value.meaning) is None or meaning.kind == "measurement":
                continue
            row = rows[index]
            text = value.word if meaning.kind == "state" and value.word is not None else row[5]
            rows[index] = (*row[:5], text, *row[6:-2], meaning.kind, row[-1])
            if meaning.kind == "counter" and value.number is not None:
                key = sensor.edge, event.stream, node_topic(sensor.sender.topic), sensor.label, value.name, value.unit
                sample = value.time_ms, event.receive_time_ms or 0, self._count + index, value.number, meaning
                self._counters.setdefault(key, []).append(sample)

    def prefixes(self) -> list[str]:
        """Return for the number of each sender what its fields begin with."""
        return field_prefixes(self._cells, self._mappings)

    def increases(self) -> dict[int, float | None]:
        """Return by row how much a counter has grown since its previous sample."""
        found: dict[int, float | None] = {}
        for samples in self._counters.values():
            samples.sort()
            steps = increases([(time_ms, number, meaning) for time_ms, _, _, number, meaning in samples])
            found |= zip((sample[2] for sample in samples), steps, strict=True)
        return found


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
        runs = self._sensors.by_sensor(event, found)
        if self._fields:
            self._note(event, found, runs)
            for sensor, value in _flat(runs):
                if value.number is None and value.raw is not None:
                    self._without_number.update(self._choices(value, sensor))
        numbers = {value.name: value.number for value in found.values}
        if not (found.is_mapped or found.source or self._prefixes) and len(numbers) == len(found.values):
            return event.device, numbers
        devices = {sensor.device for sensor, _ in runs}
        device = devices.pop() if len(devices) == 1 else event.device
        return device, self._kept_apart(runs, device)

    def _kept_apart(self, runs: _Runs, row_device: str) -> dict[str, float | None]:
        by_name: dict[str, list[Value]] = {}
        for sensor, value in _flat(runs):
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


def _flat(runs: _Runs) -> Iterator[tuple[Sensor, Value]]:
    return ((sensor, value) for sensor, values in runs for value in values)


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
