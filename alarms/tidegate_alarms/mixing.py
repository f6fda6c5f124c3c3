"""Defines what a series knows while its readings may come from several sensors. It does no I/O.

Once a doubt is certain, a reading can raise an alarm, and neither clears nor delays one. Before that, an id may have
changed only because it counts messages. A normal reading then still counts, but what it does can be taken back.
"""

from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass, field
from typing import Final

from tidegate_alarms.episodes import Episode
from tidegate_values.sensors.doubts import Mix, Turn
from tidegate_values.sensors.turns import put

_WAIT_MS_MIN: Final = 5_000
_WAIT_MS_MAX: Final = 1_800_000
_IDS_MAX: Final = 100


@dataclass(slots=True)
class Mixing:
    """A series has one under a doubt, and for a few messages after an id beside its readings has changed."""

    hint: str = ""
    until_ms: int = -1
    """The doubt, if it is certain. It concerns what began by this time, which is a limit only for a replaced id."""
    is_likely: bool = False
    is_firm: bool = False
    """Whether several sensors are likely, and whether one of the ids is also known not to count messages."""
    content: str = ""
    raised_by: str = ""
    """The id of the last reading, and that of the last alarming one."""
    heard: dict[str, int] = field(default_factory=dict)
    """When each of the other ids last sent the field."""
    interrupted: dict[str, Episode] = field(default_factory=dict)
    """By rule: the first episode that a normal reading has ended before it was raised."""

    def take(self, turns: Iterable[Turn], earlier_ms: int) -> None:
        """Take the ids of a message. The message before it arrived at `earlier_ms`."""
        was_firm, self.is_likely, self.is_firm = self.is_firm, False, False
        for turn in turns:
            if turn.earlier and (turn.is_known or turn.earlier in self.heard):
                put(self.heard, turn.earlier, earlier_ms, _IDS_MAX)
            self.heard.pop(turn.content, None)
            self.content, self.raised_by = turn.content, self.raised_by or turn.earlier
            self.is_likely |= turn.is_likely
            self.is_firm |= turn.is_likely and (turn.is_known or was_firm)

    def use(self, mixes: Sequence[Mix], episodes: dict[str, Episode]) -> None:
        """Take the doubts that are certain and unsettled, and resume the episodes that they concern."""
        last = max(mixes, key=lambda one: one.until_ms, default=None)
        self.hint, self.until_ms = (last.doubt.detail, last.until_ms) if last else ("", -1)
        for name in [name for name, one in self.interrupted.items() if one.began_ms <= self.until_ms]:
            earlier = self.interrupted.pop(name)
            if name not in episodes or episodes[name].raised_ms is None:
                episodes[name] = earlier

    def wait_ms(self, pause_ms: int) -> int:
        """Return how long a clear waits for the next message, which may make the doubt certain."""
        return min(max(2 * pause_ms, _WAIT_MS_MIN), _WAIT_MS_MAX) if self.is_likely else 0

    def is_other(self, parts: Collection[str], episodes: Iterable[Episode]) -> bool:
        """Whether the episodes are known to be those of another sensor than the one whose source has these parts."""
        silent = min(self.heard, key=self.heard.__getitem__, default="")
        ids = {silent if one.is_silence else self.raised_by for one in episodes} - {""}
        return bool(parts and ids) and ids.isdisjoint(parts)
