"""Encodes the values of events as rows of the binary COPY format. It does no I/O."""

import hashlib
import math
import struct
import time
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from itertools import repeat
from operator import itemgetter
from typing import Final, NamedTuple

from tidegate import Event
from tidegate_sinks.postgres.erasing.erasure import Erasures
from tidegate_sinks.postgres.parsed_events import ParsedEvents
from tidegate_sinks.postgres.rows import NULL, POSTGRES_EPOCH_US, encoded, text_field, time_field
from tidegate_sinks.postgres.stored_event import StoredEvent
from tidegate_sinks.values import SEQUENCE_MAX, TIME_MS_MAX, TIME_MS_MIN
from tidegate_values.mapping_fields import ALWAYS_MS, Meaning
from tidegate_values.mappings import TopicMappings, mapping_for
from tidegate_values.payloads import PayloadValues, Problem, Value
from tidegate_values.payloads.clocks import Clocks
from tidegate_values.payloads.model import Elements, Source
from tidegate_values.payloads.scalars import is_word
from tidegate_values.quality import (
    AT_FULL_SCALE,
    FULL_SCALE,
    SWITCH,
    Past,
    changes_nothing,
    has_numbers,
    is_plain,
    judge,
)
from tidegate_values.sensors import Doubt
from tidegate_values.sensors.advisor import Advisor, Report
from tidegate_values.sensors.pasts import key_of
from tidegate_values.sensors.sender import Sender, Sensor, runs_of
from tidegate_wire.fleet_size import SITES_MAX

VALUE_COLUMNS: Final = {
    "series": "bigint",
    "event_time": "timestamptz",
    "id": "bigint",
    "value": "float8",
    "receive_time": "timestamptz",
    "bad_quality": "text",
    "text": "text",
}
SENT_COLUMNS: Final = VALUE_COLUMNS | {"sent_by": "text", "sent_as": "text"}
"""With the client id and the source under which a value was published, where its series has others."""
TEXT_CHARS_MAX: Final = 1_000
NAMES_CHARS_MAX: Final = 2_600
"""No series has a longer name."""
ANY_UNIT: Final = "\0"
"""Stands for the unit of values that have neither a number nor a unit. Any series of their field may hold them."""
REPEATS_END: Final = 2**16
"""A value's id is its event's key, plus the number of earlier values that have its name. That is less than this."""
NEVER_MS: Final = 2**63 - 1

_SENDERS_MAX: Final = SITES_MAX
_SENDER_CHARS_MAX: Final = 500
_SENDERS_KEPT_S: Final = 3_600.0
_NO_MEANINGS: Final[Mapping[Meaning | None, int]] = {}
_NO_QUALITY_OR_TEXT: Final = NULL + NULL
_ID_MASK: Final = 2**63 - 1
GOLDEN_RATIO: Final = 0x9E37_79B9_7F4A_7C15
"""An odd multiplier that spreads neighbouring numbers over 64 bits."""

_start_with_number = struct.Struct("!hiqiqiqid").pack
_start_without_number = struct.Struct("!hiqiqiq").pack
_start_of_row = struct.Struct("!hiq").pack

Origin = tuple[str, str, str, str]
"""Edge, stream, device and topic."""
SenderKey = tuple[tuple[object, ...], str, str | None, int, int]
"""An event's origin, its source, the device and the time of a run of its values, and the `id` of its mappings."""


@dataclass(slots=True)
class Known:
    """What a catalog remembers of a series' row."""

    id: int
    checksum: int
    device: str
    source: str
    doubts: tuple[Doubt, ...] = ()
    """The advice if the row is the series' only because version 0.5.0 has joined its sender."""
    is_declared: bool = False
    numbers_since_ms: int = NEVER_MS
    switch_since_ms: int = NEVER_MS


class Sent:
    """One sender's values in one stream."""

    __slots__ = (
        "declared_source",
        "identity",
        "is_declared",
        "is_stored",
        "key",
        "origin",
        "pasts_key",
        "sender",
        "sensor",
        "source",
    )

    def __init__(self, event: Event, sensor: Sensor, sender: Sender, source: Source) -> None:
        self.sensor = sensor
        self.sender = sender
        """After the mappings were applied to it."""
        self.source = source
        self.is_declared = sensor.is_named or bool(sensor.sender.is_own)
        """Whether the device is more than a client id, so that no other client id continues its series."""
        self.origin: Origin = sender.edge, event.stream, sender.device, sensor.sender.topic
        self.is_stored = isinstance(event, StoredEvent)
        """Only its series can then tell whether a stream has declared the device."""
        mapping = mapping_for(self.origin[3], event.mappings)
        self.declared_source = mapping.source if mapping else ()
        settings = sender.is_own, self.declared_source, sender.device if self.is_stored else ""
        self.identity = hash((sender.edge, event.stream, self.origin[3], sender.parts, settings))
        """The same for all senders whose values go into the same series. A declaration ends what 0.5.0 has joined."""
        self.key = hash((self.identity, sender))
        """It stands for the sender within this process."""
        self.pasts_key = key_of(sensor)

    def declare(self) -> None:
        """Take from its series that the device is more than a client id."""
        self.is_declared, self.sensor = True, self.sensor._replace(sender=self.sensor.sender._replace(is_own=True))


class Senders:
    """Remembers senders across transactions. Each follows from its event and the mappings alone.

    When it is full, it keeps those that it has for a while. A fleet publishes in turns, so the oldest is due next.
    """

    def __init__(self) -> None:
        self._by_key: dict[SenderKey, Sent] = {}
        self._mappings: TopicMappings | None = None
        self._cleared_s = time.monotonic()

    def of(self, key: SenderKey, event: Event, read: PayloadValues) -> Sent:
        """Return the sender of an event's values."""
        if event.mappings is not self._mappings:
            self._by_key, self._mappings = {}, event.mappings
        sent = self._by_key.get(key)
        if sent is not None and sent.source == read.source_fields and event.__class__ is Event:
            return sent
        _, _, device, since_ms, _ = key
        sensor = Sensor.of(Sender.of(event, read, device), event.mappings, since_ms)
        sender = sensor.sender.under(event.mappings, since_ms)
        sent = Sent(event, sensor, sender, read.source_fields)
        if len(self._by_key) >= _SENDERS_MAX and time.monotonic() - self._cleared_s > _SENDERS_KEPT_S:
            self._by_key, self._cleared_s = {}, time.monotonic()
        size = sum(map(len, (*sensor.sender[:3], event.client_id, event.device, read.source)))
        if len(self._by_key) < _SENDERS_MAX and size <= _SENDER_CHARS_MAX and not sent.is_stored:
            self._by_key[key] = sent
        return sent


class Series:
    """The values that were encoded for one field of one sender, in one unit."""

    __slots__ = (
        "earliest_ms",
        "event",
        "hour",
        "id",
        "is_question",
        "key",
        "known",
        "meanings",
        "name",
        "numbers_since_ms",
        "origin",
        "other_units",
        "points",
        "repeats",
        "rows",
        "sends_only_changes",
        "sent",
        "source",
        "switch_since_ms",
        "unit",
    )

    def __init__(self, sent: Sent, name: str, unit: str | None) -> None:
        self.sent = sent
        self.origin = sent.origin
        self.source = sent.sender.source
        """These two are the names of its row. `SeriesCatalog` changes them if another id of the sensor came first."""
        self.name = name
        self.unit = unit
        self.key = hash((sent.identity, name, unit))
        """It stands for the series within this process."""
        self.known: Known | None = None
        """Its row. This is only a hint until `SeriesCatalog` has admitted the series."""
        self.id = 0
        """The id in the rows. `SeriesCatalog` finds the right one."""
        self.rows: list[bytes] = []
        self.hour = -1
        """That of its last value, counted from 1970."""
        self.points: list[tuple[int, int, int]] = []
        """If it has a unit or may be new: the time in ms, the id and the receive time in ms of each number."""
        self.meanings: Mapping[Meaning | None, int] = _NO_MEANINGS
        """Those of its values that a mapping has read, each with the latest of their times in ms."""
        self.earliest_ms = TIME_MS_MAX
        """The earliest time of such a value."""
        self.sends_only_changes = False
        self.numbers_since_ms = self.switch_since_ms = NEVER_MS
        """The first receive times among its values at which its field had sent a number, and was a switch."""
        self.is_question = False
        """Whether it only looks for a row. It then gets none of its own in the table of series."""
        self.event: Event | None = None
        self.repeats = 0
        """How many earlier values `event` has with this name. Only the first series of a name counts them."""
        self.other_units: dict[str | None, Series] | None = None

    def rename(self, device: str, source: str) -> None:
        """Take the names of the sensor's row."""
        self.origin, self.source = (*self.origin[:2], device, self.origin[3]), source

    @property
    def plain_id(self) -> int:
        """The id of this field's first series without a source, whatever its unit. Tables 2 had no other."""
        return digest(*self.origin, self.name)

    @property
    def own_id(self) -> int:
        """The id of this series if it has a source, or if another one has `plain_id`."""
        return digest(*self.origin, self.name, self.source, "" if self.unit is None else f"[{self.unit}]")

    def move_to(self, series_id: int) -> None:
        """Change the id, also in the rows."""
        self.id, start = series_id, _start_of_row(len(VALUE_COLUMNS), 8, series_id)
        self.rows = [start + row[len(start) :] for row in self.rows]

    def rows_with_sender(self) -> list[bytes]:
        """Return the rows with `SENT_COLUMNS`."""
        sender, start = self.sent.sender, len(SENT_COLUMNS).to_bytes(2)
        is_own = (sender.device, sender.source) == (self.origin[2], self.source)
        end = (
            NULL + NULL
            if is_own
            else text_field(sender.device[:NAMES_CHARS_MAX]) + text_field(sender.source[:NAMES_CHARS_MAX])
        )
        return [start + row[len(start) :] + end for row in self.rows]


_Stamp = tuple[int, int, bytes]
"""The id of an event's first value of each name, and its receive time in ms and as a field."""


class _Sending(NamedTuple):
    """What an encoder keeps for a sender."""

    sent: Sent
    fields: dict[str, Series]
    pasts: dict[str, Past]
    """Those that the statement's values have shown. All senders of a sensor share them."""
    is_known: bool
    """Whether the advisor can take its events at once."""


@dataclass(eq=False)
class Question:
    """The first values of a field in a statement, which can't be judged without its stored past."""

    series: Series
    value: Value
    place: tuple[int, int]
    """The first of them, with its receive time in ms and its id."""
    waiting: list[tuple[_Sending, Event, Value, _Stamp, bool, Callable[[int], bool] | None]] = field(
        default_factory=list
    )
    past: Past = None
    """The answer."""


class Memory(NamedTuple):
    """What a writer remembers from earlier statements."""

    known: Mapping[int, Known]
    """By the key of a series."""
    without_numbers: Mapping[int, Past]
    """The pasts of the fields that have sent no number, by their `field_key`."""
    senders: Senders
    clocks: Clocks
    advisor: Advisor
    erasures: Erasures


class ValueEncoder:
    """Encodes the values of one statement.

    With `streams`, the rows of known series are collected in `ready`. Any other series keeps its rows.
    """

    def __init__(self, memory: Memory, *, streams: bool) -> None:
        self.events: list[Event] = []
        self.series: list[Series] = []
        self.ready: list[bytes] = []
        self.sparkplug_keys: list[bytes] = []
        """A row with the time and id of each Sparkplug B event."""
        self.remarkable: list[tuple[Event, tuple[Problem, ...], bool]] = []
        """The events with problems or a mapping, each with its problems and whether it is mapped."""
        self.advice: list[tuple[Event, Report]] = []
        self._unadvised: list[tuple[Sent, Event, PayloadValues, tuple[int, int]]] = []
        """The advisor gets these events only after it has seen the series of their topics."""
        self._by_hour: defaultdict[int, list[Series]] = defaultdict(list)
        self._known, self._without_numbers, self._senders, self._clocks, self._advisor, self._erasures = memory
        self._streams = streams
        self._by_event: dict[SenderKey, _Sending] = {}
        self._by_sender: dict[int, _Sending] = {}
        self._pasts: defaultdict[object, dict[str, Past]] = defaultdict(dict)
        self.questions: dict[object, Question] = {}

    def add(
        self, events: Iterable[Event], parsed: ParsedEvents, step_values: int, values_max: float = math.inf
    ) -> Iterator[None]:
        """Encode events, and yield after every `step_values`. It takes no more events once it has `values_max`."""
        count, step_end, erased_of = 0, step_values, self._erasures.of_values if self._erasures else None
        for event in events:
            self.events.append(event)
            read, (origin, position), _ = parsed.take(event)
            receive_ms, sequence = position or (event.receive_time_ms, event.sequence)
            receive_field = time_field(receive_ms)
            receive_ms = _clamped(event.event_time_ms if receive_ms is None else receive_ms)
            runs = runs_of(event, read.values) if read.is_mapped else ((None, ALWAYS_MS, read.elements()),)
            for device, since_ms, values in runs:
                key = origin, read.source_fields[0], device, since_ms, id(event.mappings)
                sent, _, _, is_known = sending = self._by_event.get(key) or self._add_sender(key, event, read)
                if not is_known:
                    self._unadvised.append((sent, event, read, (receive_ms, sequence or 0)))
                elif doubts := self._advisor.note(sent.sensor, event, read, (receive_ms, sequence or 0)):
                    self.advice += [(event, one) for one in doubts]
                stamp = _key(event, sent.origin[0], receive_ms, sequence), receive_ms, receive_field
                is_erased = erased_of and erased_of(event, sent.sender, sent.origin[3])
                count += self._add_values(sending, event, values, stamp, read.is_mapped, is_erased)
            if sent.origin[3].startswith("spBv1.0/"):
                self.sparkplug_keys.append(b"\0\2" + time_field(event.event_time_ms) + text_field(event.id))
            clock = self._clocks.note(event, read) if read.lag_ms else None
            if read.is_mapped or read.problems or clock:
                self.remarkable.append((event, (*read.problems, clock) if clock else read.problems, read.is_mapped))
            if count >= values_max:
                return
            if count >= step_end:
                step_end = count + step_values
                yield

    def add_answered(self) -> None:
        """Encode the values of the questions, once those have their answers. Then drop the series without values."""
        for question in self.questions.values():
            name = question.value.name
            pasts = {name: question.past}
            for sending, event, value, stamp, is_mapped, is_erased in question.waiting:
                sending.fields[name].event = None  # the value has its id already
                self._add_values(sending._replace(pasts=pasts), event, [value], stamp, is_mapped, is_erased)
        self.series = [one for one in self.series if one.hour >= 0]

    def hours(self) -> list[tuple[int, int]]:
        """Return each pair of a series' id and an hour that has values, once the series are admitted."""
        ids = {hour: {one.known.id for one in some if one.known} for hour, some in self._by_hour.items()}
        return [pair for hour in sorted(ids) for pair in zip(sorted(ids[hour]), repeat(hour))]

    def new_topics(self) -> set[tuple[str, str]]:
        """Return the edges and topics of live events that are new to the advisor."""
        return {sent.sensor.sender[:2] for sent, *_ in self._unadvised if not sent.is_stored}

    def all_advice(self) -> list[tuple[Event, Report]]:
        """Return the doubts, once the series are admitted. Of a topic's doubts of one kind, the last counts."""
        for sent, event, read, at in sorted(self._unadvised, key=itemgetter(3)):
            self.advice += [(event, one) for one in self._advisor.note(sent.sensor, event, read, at)]
        self._unadvised.clear()
        doubts = {one.sent: one.known.doubts for one in self.series if one.known and one.known.doubts}
        joined = {one.sent: one.event for one in self.series if one.sent in doubts} if doubts else {}
        return self.advice + [(event, one) for sent, event in joined.items() if event for one in doubts[sent]]

    def _add_values(  # noqa: C901, PLR0912, PLR0915, PLR0917 # hot loop
        self,
        sending: _Sending,
        event: Event,
        values: Iterable[Elements],
        stamp: _Stamp,
        is_mapped: bool,
        is_erased: Callable[[int], bool] | None,
    ) -> int:
        sent, fields, pasts, _ = sending
        event_id, receive_ms, receive_field = stamp
        good_end, count, last_ms = receive_field + _NO_QUALITY_OR_TEXT, 0, None
        for value in values:
            name, number, time_ms, quality, raw, unit, metric = value
            meaning, word, waiting, is_numeric = None, None, None, True
            if is_mapped and isinstance(value, Value):
                meaning, word = value.meaning, value.word if value.kind == "state" else None
            if metric is not None and metric.is_transient:
                continue
            if is_plain(raw, number):
                pasts[name] = number
            else:
                if name not in pasts and (key := field_key(sent, name)) in self._without_numbers:
                    pasts[name] = self._without_numbers[key]
                past, is_stored, is_numeric = pasts.get(name), name not in pasts, False
                if is_stored or meaning or metric or quality != "good" or not changes_nothing(raw, number, past):
                    given = value if isinstance(value, Value) else Value(*value)
                    judged, past = judge(given, past)
                    if is_stored and (not isinstance(past, float) or past in FULL_SCALE):  # else no past matters
                        waiting = given
                    else:
                        pasts[name], is_numeric = past, has_numbers(past)
                        unit = unit if judged is given or number is not None else None
                        number, quality = judged.number, judged.quality
                        word = str(raw) if past == AT_FULL_SCALE else word if quality == "good" else None
                if number is None and quality == "good" and word is None and waiting is None:
                    if metric is None or not isinstance(raw, str):
                        continue
                    word = raw[:TEXT_CHARS_MAX]
            unit = unit or (ANY_UNIT if number is None else None)
            if (series := fields.get(name)) is None:
                series = fields[name] = self._add_series(Series(sent, name, unit))
            if series.event is event:
                series.repeats += 1
                value_id = (event_id + series.repeats) & _ID_MASK
            else:
                series.event, series.repeats, value_id = event, 0, event_id
            if waiting:
                question = self._question(sent, event, waiting, (receive_ms, value_id))
                question.waiting.append((sending, event, waiting, (value_id, *stamp[1:]), is_mapped, is_erased))
                count += 1
                continue
            if is_erased and is_erased(time_ms):  # only now, so that the event's other values keep their ids
                continue
            if unit != series.unit:
                series = self._with_unit(series, unit, event)
            if is_mapped:
                if series.meanings.get(meaning, -1) < time_ms:
                    series.meanings = {**series.meanings, meaning: time_ms}
                if time_ms < series.earliest_ms:  # noqa: PLR1730 # faster than min()
                    series.earliest_ms = time_ms
            if time_ms != last_ms:
                last_ms, time_us, hour = time_ms, time_ms * 1000 - POSTGRES_EPOCH_US, time_ms // 3_600_000
            end = good_end if word is None else receive_field + NULL + text_field(word)
            if number is None:
                if quality != "good":
                    end = receive_field + text_field(quality) + (text_field(word) if word else NULL)
                series.rows.append(_start_without_number(7, 8, series.id, 8, time_us, 8, value_id) + NULL + end)
            else:
                series.rows.append(_start_with_number(7, 8, series.id, 8, time_us, 8, value_id, 8, number) + end)
                if unit or not series.id:
                    series.points.append((time_ms, value_id, receive_ms))
            if hour != series.hour:
                series.hour = hour
                series.sends_only_changes |= number is not None and (metric is not None or is_word(raw))
                self._by_hour[hour].append(series)
            if is_numeric:
                if receive_ms < series.numbers_since_ms:  # noqa: PLR1730
                    series.numbers_since_ms = receive_ms
            elif receive_ms < series.switch_since_ms and past == SWITCH:
                series.switch_since_ms = receive_ms
            count += 1
        return count

    def _question(self, sent: Sent, event: Event, value: Value, place: tuple[int, int]) -> Question:
        if (key := (sent.pasts_key, value.name)) not in self.questions:
            series = Series(sent, value.name, ANY_UNIT)
            series.event, series.is_question, series.known = event, True, self._known.get(series.key)
            self.questions[key] = Question(series, value, place)
        return self.questions[key]

    def _add_sender(self, key: SenderKey, event: Event, read: PayloadValues) -> _Sending:
        """Several keys may lead to one sender, such as two probes that a mapping gives one name."""
        sent = self._senders.of(key, event, read)
        is_known = not sent.is_stored and self._advisor.knows(sent.origin[0], sent.origin[3])
        sending = _Sending(sent, {}, self._pasts[sent.pasts_key], is_known)
        sending = self._by_event[key] = self._by_sender.setdefault(sent.key, sending)
        return sending

    def _with_unit(self, first: Series, unit: str | None, event: Event) -> Series:
        others = first.other_units = first.other_units or {}
        if unit not in others:
            others[unit] = self._add_series(Series(first.sent, first.name, unit))
        others[unit].event = event
        return others[unit]

    def _add_series(self, series: Series) -> Series:
        known = series.known = self._known.get(series.key)
        if known and self._streams and known.device == series.origin[2] and known.source == series.source:
            series.id, series.rows = known.id, self.ready  # its rows need no `sent_by`
        self.series.append(series)
        return series


def received_ms(event: Event) -> int:
    """When the edge received an event. A record that no edge wrote has only its own time."""
    receive_ms = event.receive_time_ms
    return _clamped(event.event_time_ms if receive_ms is None else receive_ms)


def event_key(event: Event) -> int:
    """The number that stands for an event in the ids of its values. Another edge or stream may have the same one."""
    return _key(event, event.edge, received_ms(event), event.sequence)


def _key(event: Event, edge: str, receive_ms: int, sequence: int | None) -> int:
    if sequence is not None and sequence <= SEQUENCE_MAX and edge:  # faster than a digest of the same
        return (receive_ms * GOLDEN_RATIO + sequence) * GOLDEN_RATIO & _ID_MASK
    return digest(event.id)


def field_key(sent: Sent, name: str) -> int:
    """The number that stands for a sensor's field within this process, whatever its unit."""
    return hash((sent.identity, name))


def _clamped(time_ms: int) -> int:
    return time_ms if TIME_MS_MIN <= time_ms <= TIME_MS_MAX else min(max(time_ms, TIME_MS_MIN), TIME_MS_MAX)


def digest(*texts: str) -> int:
    """Ids are stored, so neither this function nor the computation of an event's key may ever change."""
    return int.from_bytes(hashlib.blake2b(b"\0".join(map(encoded, texts)), digest_size=8).digest()) & _ID_MASK
