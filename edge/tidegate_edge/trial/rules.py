"""Decides whether an edge works as well after a change as before it. No I/O: callers pass in the time in seconds.

A version and a desired configuration have this same trial. They differ in what is `Expected`, and in who rolls back.
"""

import math
from collections.abc import Collection, Container, Mapping, Sequence
from dataclasses import dataclass, field
from enum import Enum, auto
from typing import Final, NamedTuple

from tidegate_edge.trial.flow import Baseline, Flow, Readings

_REFUSALS: Final = {
    "logins": "it refused logins of devices, although none was refused before",
    "connections": "it refused or closed connections of devices, which it did not before",
    "readings": "it refused readings of devices, although none was refused before",
    "size": "it refused readings that are above the size limit, although none was before",
    "room": "it had no room for readings, although it had before",
}
"""The keys are stored."""
_RETRIED: Final = ("logins", "connections")
"""A device retries these, so a refusal that does not recur was a mistyped password or a stray client."""


@dataclass(frozen=True, slots=True, kw_only=True)
class EdgeHealth:
    """What the running edge knows about itself."""

    link_trouble: str = ""
    """Why events do not reach the core, or empty while they do."""
    connection: int = 0
    has_devices: bool = False
    has_admitted: bool = False
    """Whether a device has connected since the edge started, even if it has disconnected again."""
    clients: int = 0
    """How many are connected."""
    topics: Container[str] = ()
    """The topics on which devices have published since the edge started."""
    faults: tuple[str, ...] = ()
    """The stored files that the edge can't use, and the bugs that it has noticed."""
    readings: Readings = field(default_factory=Readings)
    refused: Mapping[str, int] = field(default_factory=dict)
    """How often the edge has made each kind of refusal since it started."""
    undelivered: Sequence[str] = ()
    """The streams with events to send, of which the core has acknowledged none since the edge started."""
    room_bytes: int | None = None
    """What may be written to the installer's disk before the edge stops accepting events, if they share a disk."""
    is_busy: bool = False
    """Whether a desired configuration is on trial."""

    @property
    def serves_devices(self) -> bool:
        """Whether devices are known to be able to connect."""
        return self.has_devices or self.has_admitted

    def never_refused(self, *kinds: str) -> list[str]:
        """Return those of the kinds of refusal that have not occurred."""
        return [kind for kind in kinds if not self.refused.get(kind)]


@dataclass(frozen=True, slots=True, kw_only=True)
class Expected:
    """What the edge did before the change, and must do again. It is stored as JSON. The defaults expect only a link."""

    had_devices: bool = False
    faults: Collection[str] = ()
    """These are not held against the change."""
    flow: Baseline = field(default_factory=dict)
    never_refused: Collection[str] = ()
    clients: int = 0
    topics: Sequence[str] = ()
    delivers_all: bool = False
    """Whether every stream that has events must deliver some."""


class Lack(Enum):
    """The kind of an obstacle."""

    FAULT = auto()
    DEVICES = auto()
    LINK = auto()
    TIME = auto()
    """Nothing is wrong, but the edge has not worked for long enough."""
    FLOW = auto()


class Obstacle(NamedTuple):
    """What keeps a change from passing its trial."""

    lack: Lack
    text: str
    is_final: bool = False
    """Whether waiting can't help."""


class Terms(NamedTuple):
    """What one trial demands."""

    expected: Expected
    hold_s: float
    """How long the edge must work without a break."""
    trial_s: float


class Trial:
    """Follows the health of one running edge."""

    def __init__(self) -> None:
        self.flow = Flow()
        self._health, self._now_s = EdgeHealth(), 0.0
        self._last_refusal: dict[str, tuple[int, float]] = {}
        """Each count of `EdgeHealth.refused` that is above zero, and when it last changed."""
        self._link_since_s = self._works_since_s = math.inf

    @property
    def linked_s(self) -> float:
        """How long the uplink has worked without a break. It is negative while it does not work."""
        return self._now_s - self._link_since_s

    def note(self, now_s: float, health: EdgeHealth) -> bool:
        """Take the current health, and return whether the uplink has had a break since the last call."""
        self.flow.note(now_s, health.readings)
        for kind, count in health.refused.items():
            if count != self._last_refusal.get(kind, (0, 0))[0]:
                self._last_refusal[kind] = (count, now_s)
        if has_broken := bool(health.link_trouble) or health.connection != self._health.connection:
            self._link_since_s = self._works_since_s = math.inf
        if not health.link_trouble:
            self._link_since_s = min(self._link_since_s, now_s)
        self._health, self._now_s = health, now_s
        return has_broken

    def obstacle(self, terms: Terms) -> Obstacle | None:
        """Return what keeps the change from passing as of the last `note`, or None if it has passed."""
        if breakdown := self._breakdown(terms.expected):
            self._works_since_s = math.inf
            return breakdown
        self._works_since_s = min(self._works_since_s, self._now_s)
        if self._now_s - self._works_since_s < terms.hold_s:
            return Obstacle(Lack.TIME, f"it has not stayed connected for {terms.hold_s:g} s")
        shortfall = self.shortfall(terms)
        return Obstacle(Lack.FLOW, shortfall) if shortfall else None

    def shortfall(self, terms: Terms) -> str:
        """Describe how readings flow worse than before the change, or return an empty string."""
        expected, health = terms.expected, self._health
        if refusal := self._refusal(expected, retried_within_s=terms.hold_s):
            return refusal
        if missing := next((topic for topic in expected.topics if topic not in health.topics), ""):
            return f"no reading has come on {missing}, which had regular readings before"
        if health.clients < expected.clients:
            return f"only {health.clients:,} of {expected.clients:,} devices have connected again"
        if expected.delivers_all and health.undelivered:
            return f"the core has acknowledged no event of the stream {health.undelivered[0]}"
        return self.flow.shortfall(expected.flow, window_s=terms.hold_s / 3, period_s_max=terms.trial_s * 2 / 3)

    def _breakdown(self, expected: Expected) -> Obstacle | None:
        health = self._health
        if fault := next((one for one in health.faults if one not in expected.faults), ""):
            return Obstacle(Lack.FAULT, fault)
        if refusal := self._refusal(expected, retried_within_s=-math.inf):
            return Obstacle(Lack.FLOW, refusal, is_final=True)
        if expected.had_devices and not health.serves_devices:
            return Obstacle(Lack.DEVICES, "no device has connected, although devices were connected before")
        return Obstacle(Lack.LINK, f"it did not reach the core: {health.link_trouble}") if health.link_trouble else None

    def _refusal(self, expected: Expected, *, retried_within_s: float) -> str:
        for kind, (_, refused_s) in self._last_refusal.items():
            if kind in expected.never_refused and (kind not in _RETRIED or self._now_s - refused_s <= retried_within_s):
                return _REFUSALS[kind]
        return ""
