"""Finds the series in which several sensors take turns, or follow one another. It may guess, and it may forget.

A message counter moves on, and a state stays for a while. Only a sensor's id keeps returning. Where a key does not
settle it, the readings do: those of one sensor are nearer to each other than to those of the message before.

A false doubt costs a healthy series its summaries, so the evidence that a field needs depends on its `Rank`:

1. `Turns._plan` ranks the fields once for each set of names. Most payloads have no candidate, and cost one look-up.
2. `Turns._take` follows the content of each candidate. For the first messages after a change it reports a `Turn`, with
   which the alarm service delays a clear, because the proof may need a few more messages.
3. `Turns._compare` looks for that proof in each reading beside the id, and a proven id gives a `Mix`. A sure id only
   has to return to its earlier contents. A `HINT` must also predict the reading.
4. `Turns._settle` finds an id that never returns, because its sensor was replaced. That `Mix` covers only the periods
   that have values of both sensors.

`Turns.note_connection` is for devices that have no id at all. If each number is far nearer to the one N messages before
it than to the last one, N devices seem to publish in turn.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from itertools import islice
from math import nan
from operator import itemgetter
from typing import Any, Final

from tidegate_values.event import Event
from tidegate_values.mapping_paths import name_pattern
from tidegate_values.mappings import LATEST_MS, TopicMappings
from tidegate_values.payloads.flat import FlatValues
from tidegate_values.payloads.identity import place_of
from tidegate_values.payloads.model import WHOLE_PAYLOAD, PayloadValues
from tidegate_values.sensors import doubts
from tidegate_values.sensors.doubts import TOPIC, Mix, Turn
from tidegate_values.sensors.id_fields import EXTRA, IdField, Names, Rank, id_field, is_measured, rank_of
from tidegate_values.sensors.joined import shortened
from tidegate_values.sensors.sender import Sensor

Position = tuple[int, int]
"""An event's receive time in ms, and its sequence."""
Owner = tuple[str, str, str]
"""A site, a topic, and a text for one id field of one sensor."""

STEADY: Final = 5
"""A content is steady after this many messages in a row. A radio sends one message up to three times."""
VALUES_MAX: Final = 500
"""Only the first values of a payload are searched."""
_WATCHED_MAX: Final = 16
_CONTENTS_MAX: Final = 100
_REST_MESSAGES: Final = 2_000
"""A field that has had `_CONTENTS_MAX` new contents in a row counts messages, and is ignored for this many."""
_FOLDS_MAX: Final = 20_000
_WEIGHT_MIN: Final = 7
"""That of eight samples."""
_RAW: Final = itemgetter(1)
_DECAY: Final = 0.97
"""The weight of a sample halves within 23 messages."""
_DEVICES_MAX: Final = 8
"""So many devices without a client id can be recognised on one topic."""


@dataclass(slots=True)
class _Mean:
    """A mean in which the recent samples count most."""

    total: float = 0
    weight: float = 0

    def add(self, sample: float) -> None:
        self.total, self.weight = self.total * _DECAY + sample, self.weight * _DECAY + 1

    @property
    def value(self) -> float:
        """It is NaN while there are too few samples, so that every comparison fails."""
        return self.total / self.weight if self.weight >= _WEIGHT_MIN else nan


@dataclass(slots=True)
class _Readings:
    """The readings of one field, by the content of an id beside them."""

    numbers: dict[str, float | None]
    """The last one of each content, the newest last."""
    returns: int = 0
    changes: _Mean = field(default_factory=_Mean)
    votes: _Mean = field(default_factory=_Mean)
    """How often the id changes, and how often the number is then far nearer to the last one with its own id."""
    jumps: _Mean = field(default_factory=_Mean)
    steps: _Mean = field(default_factory=_Mean)
    """How far a number is from the one before it, and from the last one with its own id."""

    def take(self, content: str, number: float | None, *, is_turn: bool) -> bool:
        """Return whether the content is a known one."""
        last, last_number = next(reversed(self.numbers.items()), (content, None))
        is_known, own = content in self.numbers, self.numbers.pop(content, None)
        if content != last:
            self.returns = self.returns + is_known if is_turn else 0
        if number is not None and own is not None and last_number is not None:
            self.changes.add(content != last)
            self.jumps.add(jump := abs(number - last_number))
            self.steps.add(step := abs(number - own))
            if content != last and (jump or step):
                self.votes.add(jump > 4 * step)
        put(self.numbers, content, number, _CONTENTS_MAX)
        return is_known


@dataclass(slots=True, eq=False)
class _Id:
    """The recent past of one field that may name a sensor."""

    owner: Owner
    rank: Rank
    allowed: frozenset[str] | None
    raw: object = None
    content: str = ""
    layout: int = 0
    """The content of the last message, and a hash of its names."""
    position: tuple[int, int, int] = (-1, -1, 0)
    time_ms: int = 0
    run: int = 0
    earlier_run: int = 0
    """How many messages in a row have had this content, and the one before it."""
    news: int = 0
    changes: int = 0
    """How many new contents have followed each other, and how many changes since a steady one."""
    counts: int = 0
    """How much more often a change was a step up by one than anything else."""
    rest: int = 0
    has_one: bool = False
    is_known: bool = False
    is_proven: bool = False
    is_wide: bool = False
    """Whether a reading outside its component has followed it."""
    left: tuple[int, int] | None = None
    """The time of the first value after its steady content, and that of the last value with it."""
    report: Mix | None = None
    reported: Position | None = None

    @property
    def trust(self) -> Rank:
        """A small number may be a reading, unless the numbers begin at 1."""
        return self.rank if self.has_one or not self.allowed else Rank(min(self.rank - 1, Rank.HINT))


class Turns:
    """Watches the ids in one reader's events, in bounded memory."""

    def __init__(self, size_max: Callable[[], int]) -> None:
        self._size_max = size_max
        self.steady: dict[Owner, tuple[str, int]] = {}
        """The last steady content of each id, with a time. A reader saves them, to notice a change across a restart."""
        self.unsaved: dict[Owner, tuple[str, int]] = {}
        """Those that have changed. The reader may empty it."""
        self._mappings: TopicMappings | None = None
        self._plans: dict[int, Sequence[tuple[int, _Id]]] = {}
        """For a sensor and the names of a payload's values: the position of each id."""
        self._ids: dict[Owner, _Id] = {}
        self._readings: dict[int, _Readings] = {}
        self._rhythms: dict[int, tuple[list[float], list[_Mean]]] = {}

    @property
    def _folds_max(self) -> int:
        return min(_WATCHED_MAX * self._size_max(), _FOLDS_MAX)

    def recall(self, saved: Iterable[tuple[Owner, tuple[str, int]]]) -> None:
        """Take the steady ids that a reader has saved."""
        for owner, steady in saved:
            put(self.steady, owner, self.steady.get(owner, steady), self._size_max())

    def note(
        self, sensor: Sensor, event: Event, found: PayloadValues, names: Names, at: Position
    ) -> Sequence[Mix | Turn]:
        """Take an event of a sensor. `names` are those of its first `VALUES_MAX` values.

        The result is an empty tuple, and not a list, if no such event of the sensor has an id to watch.
        """
        extra: dict[str, str] = doubts.fields_in(found.doubt) if found.doubt else {}
        if WHOLE_PAYLOAD in names and sensor.is_named:
            extra[TOPIC] = event.topic
        if event.mappings is not self._mappings:
            self._mappings, self._plans = event.mappings, {}
        if (plan := self._plans.get(key := hash((sensor[:3], sensor.sender[1::4], names, *extra)))) == ():
            return ()
        raws = [*map(_RAW, islice(found.raw_items(), VALUES_MAX)), *extra.values()]
        if extra:
            names += tuple(EXTRA + one for one in extra)
        if plan is None:
            put(self._plans, key, plan := self._plan(sensor, event, found, names, raws), self._size_max())
        reports: list[Mix | Turn] = []
        time_ms = found.time_ms if isinstance(found, FlatValues) else max(_times_ms(found))
        for index, one in plan:
            raw, position = raws[index], (*at, index)
            if one.rest:
                one.rest -= 1
            elif position <= one.position and at[1] <= one.position[1]:  # a reader may have rolled the first time back
                reports += [one.report] if one.report and at == one.reported else ()
            elif raw == one.raw and one.run >= STEADY and not one.is_proven:
                one.position, one.time_ms = position, time_ms
            elif raw is not None:
                one.position = position
                reports += self._take(one, raw, _Message(sensor, found, names, index, key, plan))
                one.time_ms = time_ms
        return reports

    def note_connection(self, sensor: Sensor, found: PayloadValues, names: Names) -> Iterator[Mix]:
        """Take the first event of a client id that does not count. Devices with one interval come in a fixed order."""
        measured = [(one.name, one.number) for one in found.values if one.number is not None and is_measured(one.name)]
        is_mixed = False
        for name, number in dict(measured[:_WATCHED_MAX]).items():
            if (rhythm := self._rhythms.get(key := hash((sensor.key, name)))) is None:
                rhythm = [], [_Mean() for _ in range(_DEVICES_MAX)]
                put(self._rhythms, key, rhythm, self._folds_max)
            numbers, means = rhythm
            for earlier, mean in zip(numbers, means, strict=False):
                mean.add(abs(number - earlier))
            numbers[:] = number, *numbers[: _DEVICES_MAX - 1]
            # A last digit that flickers repeats exactly too, and a switch that reports each change returns to 0.
            is_far = max(numbers) - min(numbers) > max(15, *map(abs, numbers)) / 3
            known = (one for count, one in enumerate(means, 1) if one.weight > 5 + 2 * count)  # some rounds
            is_mixed |= all(numbers) and any(means[0].value > 8 * one.value and (one.total or is_far) for one in known)
        if is_mixed:
            yield doubts.about_connections(sensor.sender, found.source_fields, names)

    def _plan(
        self, sensor: Sensor, event: Event, found: PayloadValues, names: Names, raws: Sequence[object]
    ) -> Sequence[tuple[int, _Id]]:
        sender, mapping, plan = sensor.sender, event.mapping, list[tuple[int, _Id]]()
        is_declared = event.topic.startswith("spBv1.0/") or bool(
            mapping and (mapping.declares_source or mapping.guess is False)
        )
        for index, name in enumerate(names):
            if name[1:] == TOPIC:
                owner = sensor.edge, sensor.topic, shortened(sensor.label)
            elif is_declared or (mapping and name_pattern(mapping.not_source).match(name.lstrip(EXTRA))):
                continue
            else:
                owner = sensor.edge, shortened(sender.topic), shortened(f"{sensor.label}/{sender.source_id}/{name}")
            if (one := self._ids.get(owner)) is None:
                rank, allowed = rank_of(names, index, raws[index], has_source=bool(found.source))
                if not rank or len(plan) >= (_WATCHED_MAX if rank == Rank.HINT else 4 * _WATCHED_MAX):
                    continue
                one = _Id(owner, min(rank, Rank.NAME) if sensor.is_named else rank, allowed)
                put(self._ids, owner, one, self._size_max())
            plan += [(index, one)] if one.rank else []
        return tuple(plan)

    def _take(self, one: _Id, raw: object, message: _Message) -> Iterator[Mix | Turn]:
        earlier, content, is_turn = one.content, shortened(place_of(raw)), True
        if one.allowed and content not in one.allowed:  # it is a reading
            one.rank, one.rest = Rank.NONE, LATEST_MS
            self._plans.pop(message.plan_key, None)
        if one.rest or not content:
            return
        seed = {earlier: None} if earlier and not one.earlier_run and one.layout == hash(message.names) else {}
        was_known = one.is_known or one.run >= STEADY
        one.has_one |= content == "1"
        if has_changed := content != earlier and bool(earlier):
            # A state stays for a while. One with a plain word may also leave only briefly, as for a defrost.
            is_turn = one.rank == Rank.ID or one.run < STEADY or (one.earlier_run < STEADY and not earlier.isalpha())
            one.counts += 1 if earlier.isdecimal() and content == str(int(earlier) + 1) else -1
            one.changes = 1 if one.run >= STEADY else one.changes + 1
            one.earlier_run, one.run = one.run, 0
        if content != earlier:
            steady = self.steady.get(one.owner, ("", 0))[0]
            since_ms = min(_times_ms(message.found)) if steady else 0
            one.left = None if steady in {"", content} else one.left or (since_ms, one.time_ms or since_ms - 1)
        one.raw, one.content, one.layout, one.run = raw, content, hash(message.names), one.run + 1
        if not one.trust:
            return
        mix = None
        if one.earlier_run:
            own = id_field(message.names, message.index)
            mixed = self._compare(one, own, message, seed, is_turn=is_turn, has_changed=has_changed)
            if one.run < STEADY:
                is_name = one.run == 1 and not content.isalpha() and (one.trust == Rank.NAME or own.is_address)
                # A third new content suggests a counter, and four sensors would be proven after eight changes.
                is_likely = (one.trust == Rank.ID or is_name) and one.news <= 2 and one.changes <= 8
                yield Turn(own.readings, content, earlier if has_changed else "", was_known and has_changed, is_likely)
            mix = message.mix(one, mixed) if mixed else None
        if one.run == STEADY and one.trust == Rank.ID:
            mix = self._settle(one, message) if mix is None else mix
        if mix:
            one.report, one.reported = mix, one.position[:2]
            yield mix

    def _compare(
        self, one: _Id, own: IdField, message: _Message, seed: dict[str, Any], *, is_turn: bool, has_changed: bool
    ) -> Names:
        """Return the fields in which the contents of an id are proven to take turns."""
        values, shared, is_known = message.found.values, [], False
        for name, index in own.readings.items():
            if (readings := self._readings.get(key := hash((one.owner, name)))) is None:
                put(self._readings, key, readings := _Readings(dict(seed)), self._folds_max)
            is_known |= readings.take(one.content, values[index].number, is_turn=is_turn)
            if (count := len(readings.numbers)) == 1:
                continue
            shared.append(name)
            follows = readings.jumps.value > 4 * readings.steps.value and is_measured(name)
            one.is_wide |= follows and not name.startswith(own.component)
            if one.trust == Rank.HINT:  # a state does not change with each message, and may fix a number exactly
                is_id = readings.votes.value > 0.9 and readings.changes.value > 2 / 3 and is_measured(name)
                is_id &= bool(readings.steps.total) or own.is_address
            else:  # a counter also returns, when it restarts or wraps to 0
                is_id = follows and readings.returns >= 20
                is_id &= bool(readings.steps.total) or "0" not in readings.numbers
                is_id |= count <= (4 if one.counts > 0 else _CONTENTS_MAX // 2)
            one.is_proven |= is_id and readings.returns >= count
        if has_changed:
            one.is_known, one.news = is_known, 0 if is_known else one.news + 1
            one.rest = 0 if is_known or one.is_proven or one.news % _CONTENTS_MAX else _REST_MESSAGES
        return tuple(shared) if one.is_proven else ()

    def _settle(self, one: _Id, message: _Message) -> Mix | None:
        """Take a content that has become steady. Return the doubt if it replaces another."""
        (earlier, earlier_ms), left, one.left = self.steady.get(one.owner, ("", 0)), one.left, None
        if earlier == one.content or one.position[0] < earlier_ms:  # the latter is a replay
            return None
        for table in (self.steady, self.unsaved):
            put(table, one.owner, (one.content, one.position[0]), self._size_max())
        readings = tuple(id_field(message.names, message.index).readings)
        return message.mix(one, readings, (earlier, *left)) if left and readings else None


@dataclass(slots=True)
class _Message:
    """One id in one event."""

    sensor: Sensor
    found: PayloadValues
    names: Names
    index: int
    plan_key: int
    plan: Sequence[tuple[int, _Id]]

    def mix(self, one: _Id, fields: Names, replaced: tuple[str, int, int] | None = None) -> Mix:
        """Word the doubt. Its command has all ids of the payload that change, so each of them gives the same one."""
        own, sender = id_field(self.names, self.index), self.sensor.sender
        if own.place == TOPIC:
            return doubts.about_topics(sender, self.sensor.device)
        changed = [
            id_field(self.names, index)
            for index, other in self.plan
            if other is one or other.is_proven or (replaced and (other.left or other.reported == one.position[:2]))
        ]
        # Outside components, one key at several depths is one id.
        ordered = sorted(changed, key=lambda other: -len(other.place))
        places = {(other.component, other.place.rpartition(".")[2]): other.place for other in ordered}
        scope = "" if one.is_wide else own.component
        named = tuple(other.component for other in changed if other.component) if scope else ""
        rest = (value.name for value in self.found.values if value.number is not None)
        unrelated = next((name for name in rest if not name.startswith(named)), "")
        text = f"{(name := self.names[self.index].lstrip(EXTRA))}={one.content}"
        mix = doubts.about_field(
            sender, self.found.source_fields, text, [*dict.fromkeys(places.values())], replaced, unrelated=unrelated
        )
        return mix._replace(fields=tuple(one for one in (*fields, *own.others) if one.startswith(scope)), place=name)


def _times_ms(found: PayloadValues) -> list[int]:
    return [value.time_ms for value in found.values] or [0]


def put[K, V](table: dict[K, V], key: K, value: V, size_max: int) -> None:
    """Add an entry. A full table forgets its oldest tenth."""
    if len(table) >= size_max and key not in table:
        for old in list(table)[: size_max // 10 + 1]:
            del table[old]
    table[key] = value
