"""Sorts the values of events into series and messages. It does no I/O.

A fleet has each sensor once in a batch, so looking up every series for every batch would cost more than storing the
values. A writer therefore keeps its series from one transaction to the next. A series is **settled** if the tables have
all that its last value could tell them. An encoder lists only the others, and the writer attends to those alone.
"""

import math
import struct
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from itertools import compress, repeat
from operator import itemgetter, not_
from typing import Final, NamedTuple

from tidegate import Event
from tidegate_sinks.postgres.erasing.erasure import Erasures
from tidegate_sinks.postgres.messages import Form, Message
from tidegate_sinks.postgres.parsed_events import ParsedEvents
from tidegate_sinks.postgres.rows import COLUMNS, NULL, text_field, time_field
from tidegate_sinks.postgres.senders import (
    ANY_UNIT,
    ID_MASK,
    NEVER_MS,
    Known,
    SenderKey,
    Senders,
    Sent,
    Series,
    clamped,
    field_key,
    key_at,
)
from tidegate_values.mapping_fields import ALWAYS_MS
from tidegate_values.payloads import PayloadValues, Problem, Value
from tidegate_values.payloads.clocks import Clocks
from tidegate_values.payloads.flat import FlatValues
from tidegate_values.payloads.model import Elements
from tidegate_values.payloads.scalars import is_word
from tidegate_values.quality import (
    AT_FULL_SCALE,
    FULL_SCALE,
    SWITCH,
    Past,
    are_plain,
    changes_nothing,
    has_numbers,
    is_plain,
    judge,
)
from tidegate_values.sensors.advisor import Advisor, Report
from tidegate_values.sensors.sender import runs_of

TEXT_CHARS_MAX: Final = 1_000
NAMES_CHARS_MAX: Final = 2_600
"""No series has a longer name."""
_ROUTINES_MAX: Final = 16
"""So many are remembered for a sender."""
_RECEIVE_TIME: Final = list(COLUMNS).index("receive_time")
_ONE_RUN: Final = ((None, ALWAYS_MS, ()),)
_number_field = struct.Struct("!id").pack

_Stamp = tuple[int, int, bytes]
"""The id of an event's first value of each name, and its receive time in ms and as a field."""


class _Routine(NamedTuple):
    """Those fields of one kind of message whose series are settled, and have had a plain number."""

    chosen: list[bool]
    names: list[str]
    members: list[Series]
    since_ms: int
    """A value that was received before this time may be the first number of its series."""


class Sending:
    """What a writer keeps for a sender."""

    __slots__ = ("fields", "forms", "is_known", "pasts", "routines", "sent", "statement")

    def __init__(self, sent: Sent) -> None:
        self.sent = sent
        self.fields: dict[str, Series] = {}
        self.forms: dict[tuple[Series, ...], Form] = {}
        self.routines: dict[object, _Routine] = {}
        """By the key of a payload's columns. They end when one of the sender's series is listed or settles."""
        self.statement: object = None
        """The last one that has had the sender. The next two belong to it."""
        self.pasts: dict[str, Past] = {}
        """Those that the statement's values have shown. All senders of a sensor share them."""
        self.is_known = False
        """Whether the advisor can take its events at once."""


class Kept:
    """The senders of a writer, by `Sent.key`. They are right only while the tables have all that it has stored."""

    def __init__(self, stamp: str = "") -> None:
        self.stamp = stamp
        """That of the table of series."""
        self.sendings: dict[int, Sending] = {}
        self.size = 0
        """How many senders and series it has had."""


@dataclass(eq=False)
class Question:
    """The first values of a field in a statement, which can't be judged without its stored past."""

    series: Series
    value: Value
    place: tuple[int, int]
    """The first of them, with its receive time in ms and its id."""
    waiting: list[tuple[Sending, Event, Value, _Stamp, bool, Callable[[int], bool] | None]] = field(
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
    kept: Kept
    clocks: Clocks
    advisor: Advisor
    erasures: Erasures


class ValueEncoder:
    """Encodes the values of one statement."""

    def __init__(self, memory: Memory) -> None:
        self.events: list[Event] = []
        self.series: list[Series] = []
        """Those that are not settled."""
        self.messages: dict[tuple[Sending, int, int], Message] = {}
        self.sparkplug_keys: list[bytes] = []
        """A row with the time and id of each Sparkplug B event."""
        self.remarkable: list[tuple[Event, tuple[Problem, ...], bool]] = []
        """The events with problems or a mapping, each with its problems and whether it is mapped."""
        self.advice: list[tuple[Event, Report]] = []
        self._unadvised: list[tuple[Sent, Event, PayloadValues, tuple[int, int]]] = []
        """The advisor gets these events only after it has seen the series of their topics."""
        self._known, self._without_numbers, self._senders, self._kept, self._clocks, self._advisor, self._erasures = (
            memory
        )
        self._statement = self._reading = object()
        self._by_event: dict[SenderKey, Sending] = {}
        self._pasts: defaultdict[object, dict[str, Past]] = defaultdict(dict)
        self.questions: dict[object, Question] = {}

    def add(
        self, events: Iterable[Event], parsed: ParsedEvents, step_values: int, values_max: float = math.inf
    ) -> Iterator[None]:
        """Encode events, and yield after every `step_values`. It takes no more events once it has `values_max`."""
        count, step_end, erased_of = 0, step_values, self._erasures.of_values if self._erasures else None
        for event in events:
            self.events.append(event)
            self._reading = object()
            read, (origin, position), row = parsed.take(event)
            receive_ms, sequence = position or (event.receive_time_ms, event.sequence)
            receive_field = row[_RECEIVE_TIME] if row else time_field(receive_ms)
            receive_ms = clamped(event.event_time_ms if receive_ms is None else receive_ms)
            for device, since_ms, run in runs_of(event, read.values) if read.is_mapped else _ONE_RUN:
                key = origin, read.source_fields[0], device, since_ms, id(event.mappings)
                sending = self._by_event.get(key) or self._add_sender(key, event, read)
                sent = sending.sent
                if not sending.is_known:
                    self._unadvised.append((sent, event, read, (receive_ms, sequence or 0)))
                elif doubts := self._advisor.note(sent.sensor, event, read, (receive_ms, sequence or 0)):
                    self.advice += [(event, one) for one in doubts]
                stamp = key_at(event, sent.origin[0], receive_ms, sequence), receive_ms, receive_field
                is_erased = erased_of and erased_of(event, sent.sender, sent.origin[3])
                count += len(read.numbers if isinstance(read, FlatValues) else run or read.values)
                values = run or (read.elements() if is_erased else self._add_routine(sending, event, read, stamp))
                if values:
                    self._add_values(sending, event, values, stamp, read.is_mapped, is_erased)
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
        """Encode the values of the questions, once those have their answers. Then complete the list of series.

        A new series, a doubt or a new client id may concern the other series of its site, so those are listed too.
        """
        for question in self.questions.values():
            pasts = {question.value.name: question.past}
            for sending, event, value, stamp, is_mapped, is_erased in question.waiting:
                sending.pasts, self._reading = pasts, object()  # the value has its id already
                self._add_values(sending, event, [value], stamp, is_mapped, is_erased)
        edges = {one.origin[0] for one in self.series if not one.known} | {one[0].edge for one in self.advice}
        edges |= {one[0].origin[0] for one in self._unadvised} | {one[0] for one in self._advisor.turns.unsaved}
        for (sending, _, _), message in self.messages.items() if self.series or edges else ():
            is_concerned = sending.sent.origin[0] in edges
            for one, number in message.numbers.items():
                if is_concerned:
                    self._attend(one, message.event)
                if one.event is not None and number is not NULL:
                    one.points.append((message.time_ms, message.id, message.receive_ms))

    def take_ids(self) -> None:
        """Give the listed series the ids and the names of their rows, once they are admitted."""
        for one in self.series:
            if (found := one.known.id if one.known else 0) != one.id:
                one.id, sender = found, one.sent.sender
                self._kept.sendings[one.sent.key].forms.clear()
                if (sender.device, sender.source) != (one.origin[2], one.source):
                    one.sender_fields = (
                        text_field(sender.device[:NAMES_CHARS_MAX]),
                        text_field(sender.source[:NAMES_CHARS_MAX]),
                    )

    def settle(self) -> None:
        """Note that the tables have all that the listed series have told them. Each value of a counter is queued."""
        for one in self.series:
            one.end_statement(is_settled=one.known is not None and not (one.known.doubts or one.is_counter))
            self._kept.sendings[one.sent.key].routines.clear()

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

    def _add_routine(self, sending: Sending, event: Event, read: PayloadValues, stamp: _Stamp) -> Iterable[Elements]:
        """Encode all at once the plain numbers of settled series, as `_add_values` would. Return the other values."""
        if (columns := read.columns()) is None:
            return read.elements()
        key, raws, numbers, time_ms = columns
        chosen, names, members, since_ms = sending.routines.get(key) or self._learn(sending, key, read)
        if stamp[1] < since_ms:
            return read.elements()
        if has_others := len(names) < len(chosen):
            raws, numbers = list(compress(raws, chosen)), list(compress(numbers, chosen))
        if not are_plain(raws, numbers):
            return read.elements()
        sending.pasts.update(zip(names, numbers))  # noqa: B905 # faster
        message = self.messages.setdefault((sending, time_ms, stamp[0]), Message(sending.forms, event, time_ms, stamp))
        message.numbers.update(zip(members, map(_number_field, repeat(8), numbers)))  # noqa: B905
        return compress(read.elements(), map(not_, chosen)) if has_others else ()

    def _learn(self, sending: Sending, key: object, read: PayloadValues) -> _Routine:
        values = list(read.elements())
        usual = {
            name: one
            for name, number, _, _, raw, unit, _ in values
            if (one := sending.fields.get(name))
            and one.is_settled
            and one.unit == (unit or None)
            and is_plain(raw, number)
        }
        is_usable = usual and len({one[0] for one in values}) == len(values)
        since_ms = max(one.numbers_since_ms for one in usual.values()) if is_usable else NEVER_MS
        if len(sending.routines) >= _ROUTINES_MAX:
            sending.routines.clear()
        sending.routines[key] = _Routine([one[0] in usual for one in values], [*usual], [*usual.values()], since_ms)
        return sending.routines[key]

    def _add_values(  # noqa: C901, PLR0912, PLR0915, PLR0917 # hot loop
        self,
        sending: Sending,
        event: Event,
        values: Iterable[Elements],
        stamp: _Stamp,
        is_mapped: bool,
        is_erased: Callable[[int], bool] | None,
    ) -> None:
        sent, fields, pasts, reading = sending.sent, sending.fields, sending.pasts, self._reading
        event_id, receive_ms, _ = stamp
        last_ms = last_id = None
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
            if series.reading is reading:
                series.repeats += 1
                if series.other_units or unit != series.unit:  # they may measure side by side
                    for one in (series, *(series.other_units or {}).values()):
                        if one.hour >= 0:
                            self._attend(one, event)
                value_id = (event_id + series.repeats) & ID_MASK
            else:
                series.reading, series.repeats, value_id = reading, 0, event_id
            if waiting:
                question = self._question(sent, event, waiting, (receive_ms, value_id))
                question.waiting.append((sending, event, waiting, (value_id, *stamp[1:]), is_mapped, is_erased))
                continue
            if is_erased and is_erased(time_ms):  # only now, so that the event's other values keep their ids
                continue
            if unit != series.unit:
                series = self._with_unit(series, unit)
            if time_ms != last_ms or value_id != last_id:
                last_ms, last_id, hour = time_ms, value_id, time_ms // 3_600_000
                new = Message(sending.forms, event, time_ms, stamp if value_id == event_id else (value_id, *stamp[1:]))
                message = self.messages.setdefault((sending, time_ms, value_id), new)
            message.numbers[series] = NULL if number is None else _number_field(8, number)
            if word is not None or (number is None and quality != "good"):
                is_good = number is not None or quality == "good"
                message.remarks[series] = (
                    text_field(None if is_good else quality),
                    text_field(word if is_good else word or None),
                )
            if is_numeric:
                if receive_ms < series.numbers_since_ms:
                    series.numbers_since_ms, series.is_settled = receive_ms, False
            elif receive_ms < series.switch_since_ms and past == SWITCH:
                series.switch_since_ms, series.is_settled = receive_ms, False
            # The kind and the hold are in force up to a value's own time, so they are stored again for each hour.
            if hour != series.hour or meaning is not series.meaning or not series.is_settled:
                series.hour, series.meaning = hour, meaning
                sends_only_changes = number is not None and (metric is not None or is_word(raw))
                if is_mapped or sends_only_changes or not series.is_settled:
                    self._attend(series, event)
                    series.sends_only_changes |= sends_only_changes
                if is_mapped:
                    if series.meanings.get(meaning, -1) < time_ms:
                        series.meanings = {**series.meanings, meaning: time_ms}
                    series.earliest_ms = min(series.earliest_ms, time_ms)

    def _attend(self, series: Series, event: Event) -> None:
        if series.event is None:
            self.series.append(series)
            self._kept.sendings[series.sent.key].routines.clear()
        series.event, series.is_settled = event, False

    def _question(self, sent: Sent, event: Event, value: Value, place: tuple[int, int]) -> Question:
        if (key := (sent.pasts_key, value.name)) not in self.questions:
            series = Series(sent, value.name, ANY_UNIT)
            series.event, series.is_question, series.known = event, True, self._known.get(series.key)
            self.questions[key] = Question(series, value, place)
        return self.questions[key]

    def _add_sender(self, key: SenderKey, event: Event, read: PayloadValues) -> Sending:
        """Several keys may lead to one sender, such as two probes that a mapping gives one name."""
        sent = self._senders.of(key, event, read)
        sending = self._kept.sendings.get(sent.key)
        if sending is None or sending.statement is not self._statement:
            if sending is None or sending.sent is not sent:
                sending = self._kept.sendings[sent.key] = Sending(sent)
                self._kept.size += 1
            sending.statement, sending.pasts = self._statement, self._pasts[sent.pasts_key]
            sending.is_known = not sent.is_stored and self._advisor.knows(sent.origin[0], sent.origin[3])
        self._by_event[key] = sending
        return sending

    def _with_unit(self, first: Series, unit: str | None) -> Series:
        others = first.other_units = first.other_units or {}
        if unit not in others:
            others[unit] = self._add_series(Series(first.sent, first.name, unit))
        return others[unit]

    def _add_series(self, series: Series) -> Series:
        series.known = self._known.get(series.key)
        self._kept.size += 1
        return series
