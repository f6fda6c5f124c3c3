"""Decides which rows of a frame an event becomes, and reports the samples that are in none of them."""

import logging
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from functools import lru_cache, partial
from itertools import compress, pairwise
from typing import Final

from tidegate.errors import ConfigError
from tidegate_values.counters import counter_of, steps_of
from tidegate_values.event import Event, event_id, origin_and_position
from tidegate_values.mapping_fields import ALWAYS_MS, Meaning
from tidegate_values.payloads import PayloadValues, Value, read_values
from tidegate_values.payloads.flat import FlatValues
from tidegate_values.sensors import Sensor, Sensors
from tidegate_values.sensors.sender import Prefixes, Sender, node_topic
from tidegate_values.sensors.tracker import position_of
from tidegate_wire.mqtt.errors import MalformedPacketError
from tidegate_wire.mqtt.topics import check_topic_filter, filter_matches

Row = tuple[object, ...]
_Runs = Sequence[tuple[Sensor, Sequence[Value]]]

RUN_CELLS: Final = {
    "start": "int32",
    "sensor": "int32",
    "stream": "string",
    "id": "string",
    "time": "int64",
    **dict.fromkeys(("unit", "quality", "kind"), "string"),
}
"""What the rows of a run share, with the types. `start` is its first row, and `sensor` is from `ValueRows.sensors`."""

_TIMES_MS: Final = range(-62_135_596_800_000, 253_402_300_800_000)
"""The range of times in the years 1 to 9999."""
_HOUR_MS: Final = 3_600_000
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
        self._prefixes = Prefixes(self._wanted)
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


@dataclass(slots=True)
class ValueChunk:
    """Some rows of values, as columns. A run is consecutive rows that differ only in name, number and raw value."""

    names: list[str] = field(default_factory=list)
    numbers: list[float | None] = field(default_factory=list)
    raws: list[object] = field(default_factory=list)
    runs: list[object] = field(default_factory=list)
    """The `RUN_CELLS` of each run, one after the other. A tuple for each would keep the garbage collector busy."""

    def texts(self) -> list[str | None]:
        """Return for each row what the device sent, unless the number shows that."""
        pairs = zip(self.raws, self.numbers, strict=True)
        return [None if raw == number or raw is None else str(raw) for raw, number in pairs]


class ValueRows(_Rows):
    """Makes one row for each sample, and collects the rows as columns."""

    def __init__(self, selection: Selection) -> None:
        super().__init__(selection)
        self.sensors: dict[Sensor, int] = {}
        """The sensors that have rows, each with its position."""
        self._positions: dict[int, int] = {}
        """The same by the `id` of those very objects, because a sensor is slow to hash."""
        self._chunk = ValueChunk()
        self._count = 0
        """The rows before the current chunk."""
        self._counters: dict[tuple[object, ...], tuple[Sensor, str, list[tuple[int, int, int, float, Meaning]]]] = {}
        """The samples of each counter: their time, their event's receive time, their row, number and meaning."""
        self._blanks: dict[int, tuple[object, ...]] = {}
        """By row: the counter and the hour of each sample that adds nothing."""

    def add(self, event: Event) -> int:
        """Add the rows of the selected samples, and return how many rows there are in the chunk."""
        found, period_ms = read_values(event), self._period_ms
        is_added = (
            found.__class__ is FlatValues
            and found.numbers
            and period_ms.start <= found.time_ms < period_ms.stop
            and not (found.is_mapped or self._unseen or self._prefixes)
            and self._add_flat(event, found)
        )
        if not is_added and (event.event_time_ms in period_ms or any(one.time_ms in period_ms for one in found.values)):
            self._add_values(event, found)
        return len(self._chunk.names)

    def take(self) -> ValueChunk:
        """Return the chunk, and begin another."""
        chunk, self._chunk = self._chunk, ValueChunk()
        self._count += len(chunk.names)
        return chunk

    def _add_flat(self, event: Event, found: FlatValues) -> bool:
        """Do what `_add_values` does, for values that are columns already. They are one run.

        Return False, and add nothing, if one of them needs a closer look.
        """
        chunk, members, numbers, wanted = self._chunk, found.members, found.numbers, self._wanted
        if wanted and not wanted.issuperset(members):
            numbers = list(compress(numbers, map(wanted.__contains__, members)))
            members = {name: raw for name, raw in members.items() if name in wanted}
        origin, at = origin_and_position(event)
        sensors, key = self._sensors, (origin, found.source_fields[0], None, ALWAYS_MS)
        sensor = sensors.cached(event, key) or sensors.add(key, Sender.of(event, found), ALWAYS_MS)
        if not sensors.pasts.stand(sensor, found):
            return False
        sensors.note(sensor, event, found, at or position_of(event))
        if numbers:
            if (position := self._positions.get(id(sensor))) is None:
                position = self._position_of(sensor)
            own_id = event_id(sensor.edge, event.stream, at[1], at[0]) if at and sensor.edge else event.id
            chunk.runs += len(chunk.names), position, event.stream, own_id, found.time_ms, None, "good", "measurement"
            chunk.names += members
            chunk.numbers += numbers
            chunk.raws += members.values()
        return True

    def _add_values(self, event: Event, found: PayloadValues) -> None:
        chunk, period_ms, wanted, own_id = self._chunk, self._period_ms, self._wanted, event.id
        runs = self._sensors.by_sensor(event, found)
        if self._unseen or found.problems:
            self._note(event, found, runs)
        for sensor, values in runs:
            run = None
            for value in values:
                name, number, time_ms, quality, raw, unit, _ = value
                if time_ms not in period_ms or (wanted and name not in wanted and not self._choices(value, sensor)):
                    continue
                kind = value.kind if found.is_mapped else "measurement"
                if kind == "state":
                    raw = value.word or raw
                elif kind == "counter":
                    self._note_counter(event, sensor, value)
                if run != (time_ms, unit, quality, kind):
                    run, position = (time_ms, unit, quality, kind), self._position_of(sensor)
                    chunk.runs += len(chunk.names), position, event.stream, own_id, *run
                chunk.names.append(name)
                chunk.numbers.append(number)
                chunk.raws.append(raw)

    def _position_of(self, sensor: Sensor) -> int:
        count = len(self.sensors)
        if (position := self.sensors.setdefault(sensor, count)) == count:
            self._positions[id(sensor)] = position
        return position

    def _note_counter(self, event: Event, sensor: Sensor, value: Value) -> None:
        """Keep the sample that becomes the next row."""
        key = sensor.edge, event.stream, node_topic(sensor.sender.topic), sensor.label, value.name, value.unit
        row = self._count + len(self._chunk.names)
        if value.number is None or value.meaning is None:
            self._blanks[row] = key[:-1], value.time_ms // _HOUR_MS
        else:
            sample = value.time_ms, event.receive_time_ms or 0, row, value.number, value.meaning
            self._counters.setdefault(key, (sensor, value.name, []))[2].append(sample)

    def increases(self) -> dict[int, float | None]:
        """Return by row how much a counter has grown since its last trusted total.

        A sample that is missing or left out adds 0 if the views have a number for its hour in spite of it.
        """
        found: dict[int, float | None] = {}
        blanks, counted = dict(self._blanks), set[tuple[object, ...]]()
        for key, (sensor, name, samples) in self._counters.items():
            samples.sort()
            steps = steps_of((time_ms, number, counter_of(meaning)) for time_ms, _, _, number, meaning in samples)
            found |= {sample[2]: step.increase for sample, step in zip(samples, steps, strict=True)}
            for mix in self._sensors.mixes_of(sensor, name):
                found |= {last[2]: None for first, last in pairwise(samples) if mix.is_in(first[0], last[0])}
            for (time_ms, _, row, *_), step in zip(samples, steps, strict=True):
                hour = time_ms // _HOUR_MS
                if found[row] is not None:
                    counted.add((key[:-1], hour))
                elif step.outcome == "left out" and all(ms // _HOUR_MS == hour for ms in step.span_ms or ()):
                    blanks[row] = key[:-1], hour
        return found | {row: 0.0 for row, hour in blanks.items() if hour in counted}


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
        self._chunk: list[Row] = []
        self._unclear: dict[str, str] = {}
        """The fields that fit several sensors, each with a hint."""
        self._mixed: dict[str, str] = {}
        """The fields whose rows come from several sources of one device, each with the field of one source."""
        self._sources: dict[tuple[str, str, str], str] = {}
        """The first source in those rows, by edge, topic and device."""
        self._left_out: Counter[str] = Counter()
        self._without_number: Counter[str] = Counter()

    def add(self, event: Event) -> int:
        """Add the event's row if it is in the period, and return how many rows there are in the chunk."""
        if event.event_time_ms not in self._period_ms:
            return len(self._chunk)
        device, numbers = self._device_and_numbers(event)
        position = event.stream, event.partition, event.offset, _within(event.sequence, _SEQUENCES)
        times = _within(event.event_time_ms, _TIMES_MS), _within(event.receive_time_ms, _TIMES_MS)
        cells = map(numbers.get, self._fields)
        self._chunk.append((event.id, event.edge, device, event.topic, *position, *times, event.payload, *cells))
        return len(self._chunk)

    def take(self) -> list[Row]:
        """Return the chunk, whose rows are in the order of `columns`, and begin another."""
        chunk, self._chunk = self._chunk, []
        return chunk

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
        if not self._fields and ((mapping := event.mapping) is None or mapping.is_shipped):
            return event.device, {}
        found = read_values(event)
        runs = self._sensors.by_sensor(event, found)
        if self._fields:
            self._note(event, found, runs)
            for sensor, value in _flat(runs):
                if value.number is None and value.raw is not None:
                    self._without_number.update(self._choices(value, sensor))
        numbers = {value.name: value.number for _, value in _flat(runs)}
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
