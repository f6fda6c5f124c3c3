"""Keeps the histories of one reader in memory."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Final, NamedTuple, TypeVar

from tidegate.event import Event, origin_and_position
from tidegate.mappings import TopicMappings
from tidegate.sensors.doubts import Doubt
from tidegate.sensors.history import DOUBT_MS, History, doubted_text, position_of
from tidegate.sensors.sender import ANY_TOPIC, Group, Sender, Sensor, node_topic, path_of
from tidegate.sensors.turns import Turns
from tidegate.values import PayloadValues
from tidegate.values.clocks import Clocks

GROUPS_MAX: Final = 100_000
"""Beyond this, the history that was begun first is forgotten."""
_DOUBTS_MAX: Final = 1_000
_SPARE_SENDERS: Final = 256
"""The verdicts of only a few senders for each group are cached, because random client ids have no end."""
_NAMES_CHARS_MAX: Final = 2_048
"""A sender with longer names gets no history, and is a sensor of its own."""

K = TypeVar("K")
V = TypeVar("V")


class _Known(NamedTuple):
    sensor: Sensor
    turns: tuple[tuple[Turns, str], ...]
    """Those in which the sender takes part, each with its name there."""
    declared: Sender
    history: History


@dataclass(slots=True)
class Memory:
    """What a reader saves, so that it continues with the same sensors and doubts after a restart."""

    histories: list[tuple[Group, History]] = field(default_factory=list)
    only_sources: list[tuple[tuple[str, str], Sender | None]] = field(default_factory=list)
    doubts: list[tuple[tuple[str, str, str], tuple[Doubt, int]]] = field(default_factory=list)


class Sensors:
    """Says which sensor each value belongs to. Give it the events in the order in which they are read.

    ```python
    found = read_values(event)
    for value in found.values:
        newest[sensors.identify(event, found, value.device).key, value.name] = value.number
    ```
    """

    def __init__(self) -> None:
        self.revision = 0
        """It grows whenever an earlier sender may have become another sensor. `sensor_of` then has the new verdict."""
        self._mappings: TopicMappings | None = None
        self._histories: dict[Group, History] = {}
        self._only_sources: dict[tuple[str, str], Sender | None] = {}
        """By edge and topic: the last sender with an id in its payload, or None once there have been two such ids."""
        self._doubts: dict[tuple[str, str, str], tuple[Doubt, int]] = {}
        """By edge, topic and kind, each with the receive time of its last cause."""
        self._known: dict[Sender, _Known] = {}
        self._by_origin: dict[object, _Known] = {}
        self._clocks = Clocks()

    def identify(self, event: Event, found: PayloadValues, device: str | None = None) -> Sensor:
        """Return the sensor of an event's values, and learn from the event. `device` is a value's `device`."""
        known = self.recognise(event, found, device, *origin_and_position(event))
        return known or self.note(Sender.of(event, found, device), event, found, device)

    def by_device(self, event: Event, found: PayloadValues) -> dict[str | None, Sensor]:
        """Return the sensors of all values of an event, by the values' `device`."""
        if not found.is_mapped:
            return {None: self.identify(event, found)} if found.values else {}
        return {one: self.identify(event, found, one) for one in dict.fromkeys(value.device for value in found.values)}

    def recognise(
        self, event: Event, found: PayloadValues, device: str | None, origin: object, at: tuple[int, int] | None
    ) -> Sensor | None:
        """The quick half of `identify`: take an event that only continues what is known, or else return None."""
        known = self._by_origin.get((origin, found.source_fields[0], device))
        if known is None or at is None or found.doubt or found.lag_ms or event.mappings is not self._mappings:
            return None
        for turns, name in known[1]:
            if not turns.extend(name, at):
                return None
        return known[0]

    def note(self, sender: Sender, event: Event, found: PayloadValues, device: str | None) -> Sensor:
        """The other half of `identify`. A reader may have applied settings of its own to the sender."""
        if event.mappings is not self._mappings:
            self.use(event.mappings)
        if (known := self._known.get(sender) or self._meet(sender)) is None:
            return self.sensor_of(sender)
        sensor, _, declared, history = known
        at, verdict, doubted = position_of(event), history.verdict, doubted_text(declared, event, found)
        if not doubted:
            _put(
                self._by_origin,
                (origin_and_position(event)[0], found.source, device),
                known,
                2 * len(self._known) + _SPARE_SENDERS,
            )
        for doubt in history.note(declared, at, found.source_fields, doubted):
            self._report(sender, doubt, at[0])
        if found.lag_ms and (problem := self._clocks.note(event, found)):
            self._report(sender, Doubt("clock", problem.detail), at[0])
        if history.verdict == verdict:
            return sensor
        self._revise()
        return self.sensor_of(sender)

    def sensor_of(self, sender: Sender) -> Sensor:
        """Return the sensor of an earlier value, by all that is known now. It learns nothing."""
        if known := self._known.get(sender):
            return known.sensor
        declared = (sender := self._completed(sender)).under(self._mappings)
        if declared.is_named and self._mappings is not None:
            aliases = self._mappings.named_sources.get((declared.edge, declared.device), ())
            return Sensor(declared.edge, declared.topic, declared.device, declared.device, "", sender, aliases)
        if history := self._histories.get(declared.group):
            return Sensor(declared.edge, declared.topic, *history.names_of(declared), sender)
        label = path_of("" if declared.is_own is False else declared.device, declared.source)
        return Sensor(declared.edge, declared.topic, label, declared.device, declared.source, sender)

    def may_be_other_sensor(self, sender: Sender) -> bool:
        """Whether the event that was just identified may well be from another sensor than the one before it."""
        declared = sender.under(self._mappings)
        history = self._histories.get(declared.group)
        return history is not None and history.may_be_other_sensor(declared)

    def has_neighbours(self, sender: Sender) -> bool:
        """Whether the payloads of a sender's topic have had several ids."""
        return self._only_sources.get(sender[:2], sender) is None

    def doubts(self, now_ms: int | None = None) -> list[tuple[str, str, Doubt]]:
        """Return the edge and topic of each doubt that needs attention. With a time, only those of the day before."""
        return [
            (edge, topic, doubt)
            for (edge, topic, _), (doubt, time_ms) in sorted(self._doubts.copy().items())
            if now_ms is None or now_ms - time_ms < DOUBT_MS
        ]

    def use(self, mappings: TopicMappings | None) -> None:
        """Take the gateway's mappings without an event. A doubt ends when the mapping of its topic changes."""
        before, self._mappings = self._mappings, mappings
        if before != mappings:
            self._doubts = {
                key: one
                for key, one in self._doubts.items()
                if (before.find(key[1]) if before else None) == (mappings.find(key[1]) if mappings else None)
            }
            self._revise()

    def history_of(self, sender: Sender) -> History:
        """Return the history of a sender's group, which begins now if there is none."""
        declared = sender.under(self._mappings)
        if (history := self._histories.get(group := declared.group)) is None:
            if len(self._histories) >= GROUPS_MAX:
                self._forget_senders()
            _put(self._histories, group, history := History.begin(declared), GROUPS_MAX)
        return history

    def separate(self, sender: Sender, *, clients: bool, words: bool) -> None:
        """Take from elsewhere that the client ids or the words of a sender's group are several sensors."""
        self.history_of(sender).separate(sender, clients=clients, words=words)
        self._revise()

    def keep_only(self, senders: Iterable[Sender | None]) -> None:
        """Forget the histories that none of these senders needs, once there are many."""
        needed = {(one.edge, node_topic(one.topic), one.source_id) for one in senders if one}
        unused = [one for one in self._histories if one[1] != ANY_TOPIC and (one[0], one[1], one[3]) not in needed]
        if len(unused) > _SPARE_SENDERS:
            for group in unused:
                del self._histories[group]
            topics = {one[:2] for one in needed}
            self._only_sources = {key: one for key, one in self._only_sources.items() if key in topics}
            self._forget_senders()

    def memory(self) -> Memory:
        """Return what `recall` takes. The histories are not copies."""
        return Memory([*self._histories.items()], [*self._only_sources.items()], [*self._doubts.items()])

    def recall(self, memory: Memory) -> None:
        """Add what is not known yet."""
        self._histories = dict(memory.histories) | self._histories
        self._only_sources = dict(memory.only_sources) | self._only_sources
        self._doubts = dict(memory.doubts) | self._doubts
        self._revise()

    def _meet(self, sender: Sender) -> _Known | None:
        if len(sender.topic) + len(sender.device) + len(sender.source) > _NAMES_CHARS_MAX:
            return None
        if sender.source_id and (only := self._only_sources.get(sender[:2], sender)) is not None:
            is_only = only.source_id == sender.source_id
            _put(self._only_sources, sender[:2], sender if is_only else None, GROUPS_MAX)
            bare = sender._replace(source="", source_id="", is_address=False)
            if self._known.pop(bare, None) or (only is sender and bare.under(self._mappings).group in self._histories):
                self._revise()
        complete = self._completed(sender)
        history = self.history_of(complete)
        declared = complete.under(self._mappings)
        known = _Known(self.sensor_of(sender), history.turns_of(declared), declared, history)
        if len(self._known) > 2 * len(self._histories) + (GROUPS_MAX if history.clients.split else _SPARE_SENDERS):
            self._forget_senders()
        self._known[sender] = known
        return known

    def _completed(self, sender: Sender) -> Sender:
        """An id may be optional. A payload without one is from the only sensor that its device has named there."""
        if sender.source or (only := self._only_sources.get(sender[:2])) is None or only.device != sender.device:
            return sender
        return sender._replace(source=only.source_id, source_id=only.source_id)

    def _report(self, sender: Sender, doubt: Doubt, time_ms: int) -> None:
        key = sender.edge, sender.topic, doubt.kind
        if doubt.needs_attention:
            _put(self._doubts, key, (doubt, time_ms), _DOUBTS_MAX)
        else:
            self._doubts.pop(key, None)

    def _forget_senders(self) -> None:
        self._known.clear()
        self._by_origin.clear()

    def _revise(self) -> None:
        self.revision += 1
        self._forget_senders()


def _put(table: dict[K, V], key: K, value: V, size_max: int) -> None:
    """A full table forgets its oldest tenth."""
    if len(table) >= size_max and key not in table:
        for old in list(table)[: size_max // 10 + 1]:
            del table[old]
    table[key] = value
