"""Tracks the open alarms from the records of their compacted stream. It does no I/O."""

from dataclasses import dataclass, replace
from operator import attrgetter
from typing import Final

from tidegate.alarms import STATUS_RULE, Alarm
from tidegate.errors import PayloadError
from tidegate_admin.units import number_of
from tidegate_wire.fleet_size import SITES_MAX

OPEN_MAX: Final = 2 * SITES_MAX
"""The most open alarms that are listed. The others are only counted."""
TEXT_LENGTH_MAX: Final = 600

_ALERT_SUBJECTS: Final = ("edge:", "bridge:", "node:", "stream:", "group:", "status:", "core ")


@dataclass(frozen=True, slots=True, kw_only=True)
class AlarmsView:
    """Holds the open alarms, the one that was raised last first."""

    open: tuple[Alarm, ...] = ()
    beyond_alerts: tuple[Alarm, ...] = ()
    """Those of users' rules, failed probes, and the service's own problems. The others repeat the snapshot's alerts."""
    unknown_because: str = "the alarms have not been read yet"
    """Why other alarms may be open, or these may have ended. It is empty if the list is current and whole."""


class AlarmTracker:
    """Keeps the last record of each key, until a tombstone deletes it."""

    def __init__(self) -> None:
        self.has_caught_up = False
        """Whether the end of the stream was reached. Before that, an alarm may have been cleared long ago."""
        self._open: dict[str, Alarm] = {}
        self._unlisted: set[int] = set()
        """The hashes of the keys whose record is unreadable, or beyond the limit."""
        self._view: AlarmsView | None = None

    def take(self, key: str, payload: bytes) -> None:
        """Add a record."""
        self._view = None
        self._open.pop(key, None)
        self._unlisted.discard(hash(key))
        if not payload:
            return
        if len(self._open) < OPEN_MAX and (alarm := _decode(payload)):
            self._open[key] = alarm
        else:
            self._unlisted.add(hash(key))

    def view(self, unknown_because: str) -> AlarmsView:
        """Return the view. Its tuples stay the same objects until a record arrives."""
        if not self.has_caught_up:
            return AlarmsView(unknown_because=unknown_because) if unknown_because else AlarmsView()
        if self._view is None:
            alarms = tuple(sorted(self._open.values(), key=attrgetter("raised_ms"), reverse=True))
            self._view = AlarmsView(open=alarms, beyond_alerts=tuple(filter(_is_beyond_alerts, alarms)))
        if self._unlisted and not unknown_because:
            unlisted = number_of(len(self._unlisted), "alarms")
            unknown_because = f"the list leaves out {unlisted}, unreadable or beyond its limit"
        return replace(self._view, unknown_because=unknown_because)


def _is_beyond_alerts(alarm: Alarm) -> bool:
    return alarm.rule != STATUS_RULE or bool(alarm.topic) or not alarm.field.startswith(_ALERT_SUBJECTS)


def _decode(payload: bytes) -> Alarm | None:
    try:
        alarm = Alarm.decode(payload)
    except PayloadError:
        return None
    if len(payload) <= TEXT_LENGTH_MAX:
        return alarm
    return alarm.model_copy(update={name: text[:TEXT_LENGTH_MAX] for name, text in alarm if isinstance(text, str)})
