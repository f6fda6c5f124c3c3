"""Decides which senders of a group are one sensor, and says where that is in doubt."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from tidegate.event import Event
from tidegate.sensors.doubts import (
    SEPARATED,
    Doubt,
    about_clients,
    about_field,
    about_topics,
    about_words,
    doubted_keys,
)
from tidegate.sensors.sender import Sender, path_of
from tidegate.sensors.turns import Changes, Evidence, Position, Split, Turns, shortened
from tidegate.values.model import WHOLE_PAYLOAD, PayloadValues, Source

DOUBT_MS: Final = 86_400_000
"""A doubt needs attention for this long after its last cause."""

FOR_CLIENTS: Final = Evidence(among_equals=2, for_newcomer=10)
"""A technician's tests seldom interrupt a sensor ten times."""
_FOR_WORDS: Final = Evidence(among_equals=1, for_newcomer=2)
_DOUBTED_SENSORS_MAX: Final = 16
"""One mapping settles a whole topic, so a few of its sensors are enough to notice the need."""


@dataclass(slots=True)
class History:
    """What the events of a group have shown. Readers store it as JSON, so a field may be added, but not changed."""

    clients: Turns
    words: Turns | None = None
    doubted: dict[str, Changes] | None = None
    """By the label of a sensor and the keys of the fields, because an optional field is no change."""

    @classmethod
    def begin(cls, sender: Sender) -> History:
        """Return the history of a group whose first sender this is."""
        return cls(Turns(sender.device), Turns(sender.source) if sender.has_words else None)

    @property
    def verdict(self) -> tuple[Split | None, Split | None, str | None]:
        """While this stays the same, so does the sensor of each sender."""
        words = self.words
        return (self.clients.split, words.split, words.first) if words else (self.clients.split, None, None)

    def is_settled(self, sender: Sender) -> bool:
        """Whether no event of this sender can change the verdict."""
        has_open_words = sender.has_words and not (self.words and self.words.is_settled)
        return (sender.is_own is not None or self.clients.is_settled) and not has_open_words

    def turns_of(self, sender: Sender) -> tuple[tuple[Turns, str], ...]:
        """Return the turns in which a sender takes part, each with the sender's name there."""
        clients = [(self.clients, shortened(sender.device))] if sender.is_own is None else []
        words = (
            [(self.words, shortened(sender.source))]
            if self.words and sender.has_words and not sender.is_address
            else []
        )
        return (*clients, *words)

    def may_be_other_sensor(self, sender: Sender) -> bool:
        """Whether the newest event, which is this sender's, may well not continue the one before it."""
        return any(one.has_just_interrupted(2 if one is self.clients else 1) for one, _ in self.turns_of(sender))

    def names_of(self, sender: Sender) -> tuple[str, str, str]:
        """Return the label, the device and the source of a sender's sensor."""
        clients, words = self.clients, self.words
        if sender.is_own is None:
            device = clients.owner(sender.device)
            telling = "" if clients.split is None else _present_name(clients, device)
        else:
            device, telling = (sender.device, sender.device) if sender.is_own else (clients.first, "")
        source = words.owner(sender.source) if words else sender.source
        return (
            path_of(telling, _present_name(words, source) if words and words.split else sender.source_id),
            device,
            source,
        )

    def note(self, sender: Sender, at: Position, source: Source, doubt: str) -> list[Doubt]:
        """Take an event with what its payload states, and return what there is to report."""
        doubts, before = [], self.verdict
        if sender.is_own is None and self.clients.note(sender.device, at, FOR_CLIENTS):
            if self.clients.has_unrelated_names:
                self.clients.settle()
            doubts.append(about_clients(self.clients, sender))
        if sender.source != sender.source_id:
            self.words = self.words or Turns(sender.source_id or sender.source)
            if not sender.is_address and self.words.note(sender.source, at, _FOR_WORDS):
                doubts.append(about_words(self.words, sender, source))
        if self.doubted and self.verdict != before:
            doubts += [SEPARATED] if any(one.is_returning for one in self.doubted.values()) else []
            self.doubted = None
        if doubt and self._is_returning(sender, at, doubt):
            doubts.append(about_topics(sender, doubt) if sender.is_named else about_field(sender, source, doubt))
        return doubts

    def separate(self, sender: Sender, *, clients: bool, words: bool) -> None:
        """Take from elsewhere that the client ids or the words are several sensors."""
        if clients and self.clients.split is None:
            self.clients.settle()
        if words and not sender.is_address:
            self.words = self.words or Turns(sender.source)
            if self.words.split is None:
                self.words.settle()

    def _is_returning(self, sender: Sender, at: Position, doubt: str) -> bool:
        self.doubted, label = self.doubted or {}, shortened(path_of(self.names_of(sender)[0], *doubted_keys(doubt)))
        if (changes := self.doubted.get(label)) is None:
            if len(self.doubted) >= _DOUBTED_SENSORS_MAX:
                return False
            changes = self.doubted[label] = Changes()
        changes.note(doubt, at)
        if not changes.is_returning or at[0] - changes.last[0] > DOUBT_MS:
            return False
        # Clients that have just begun to take turns are about to be separated, and each may have its own content.
        names = [run.name for run in self.clients.runs[-len(changes.checksums) :]]
        return sender.is_own is not None or len(names) < len(changes.checksums) or len(names) < 2 * len(set(names))


def doubted_text(sender: Sender, event: Event, found: PayloadValues) -> str:
    """Return the text that shows several sensors if it keeps returning. Only their topics name bare numbers."""
    if not sender.is_named:
        return found.doubt
    return event.topic if any(value.name == WHOLE_PAYLOAD for value in found.values) else ""


def position_of(event: Event) -> Position:
    """Return an event's place among those of its edge."""
    return event.receive_time_ms or event.event_time_ms, event.sequence or 0


def _present_name(turns: Turns, owner: str) -> str:
    """A reader that has started later knows a sensor only by its latest name."""
    return turns.split.heirs[-1] if turns.split and turns.split.heirs and owner == turns.first else owner
