"""Finds stream settings that do not fit the site's devices, for the log and for status reports.

A misspelt field or pattern is valid configuration, and so is a wrong time zone. Only the events can show them.
"""

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from typing import Final, NamedTuple

import structlog

from tidegate_edge.devices.withheld import Withheld
from tidegate_edge.event_log.event import Event
from tidegate_wire.uplink.device_time import hours_off

EVENTS_MIN: Final = 10
PATIENCE_S: Final = 600.0
"""A setting is reported when it has matched none of this many events, or none in this time."""
DEVICES_MAX: Final = 100
"""The most devices whose times are tracked as being off."""
_OFF_EVENTS_MIN: Final = 3
"""One event can be an hour old by chance. A status report names a device after this many in a row."""
_OFF_FORGOTTEN_S: Final = 86_400.0

_UNMATCHED_HINT: Final = "compare the setting with the events that `tidegate tail` shows; correct it if it is misspelt"
_ZONE_HINT: Final = "if the times are text without an offset, set the stream's time_zone; otherwise check the device"

log = structlog.get_logger()


class Use(NamedTuple):
    """A field or a pattern in a setting."""

    setting: str
    text: str
    is_optional: bool = False
    """Whether a healthy site may not match it for months, as with an alarm, a button, or a sensor that it lacks."""

    def __str__(self) -> str:
        return f"{self.setting} {self.text!r}"


class PolicyReport(NamedTuple):
    """Sentences about the stream settings that do not fit the events."""

    troubles: Sequence[str] = ()
    notes: Sequence[str] = ()
    """These are only information, because a healthy site can have them too."""


class _Off(NamedTuple):
    hours: float
    events: int
    last_s: float


class PolicyCheck:
    """Tracks the settings that have never matched, and the devices whose times are off by hours."""

    def __init__(self, uses: Mapping[str, Iterable[Use]], withheld: Withheld) -> None:
        self._withheld = withheld
        self.unmatched = {
            stream: [use for use in own if not withheld.has_matched(stream, str(use))] for stream, own in uses.items()
        }
        self._events: Counter[str] = Counter()
        self._first_s: dict[str, float] = {}
        self._logged: set[tuple[str, Use]] = set()
        self._off: dict[tuple[str, str], _Off] = {}
        self._warned: set[tuple[str, str]] = set()

    def note_matches(self, stream: str, matched: Iterable[Use], now_s: float) -> None:
        """Record which of the stream's `unmatched` settings an event has matched."""
        for use in list(matched):
            self.unmatched[stream].remove(use)
            self._withheld.note_matched(stream, str(use))
        self._events[stream] += 1
        self._first_s.setdefault(stream, now_s)
        if self._events[stream] == EVENTS_MIN:
            self.report(now_s)

    def note_time(self, event: Event, now_s: float) -> None:
        """Compare the time that a device gave with the edge's clock."""
        key, hours = (event.stream, event.device), hours_off(event.event_time_ms - event.receive_time_ms)
        before = self._off.pop(key, None)
        if not hours:
            return
        self._off[key] = _Off(hours, 1 + (before.events if before and before.hours == hours else 0), now_s)
        if len(self._off) > DEVICES_MAX:
            del self._off[next(iter(self._off))]
        if key not in self._warned and len(self._warned) < DEVICES_MAX:
            self._warned.add(key)
            log.warning("device_time_off", stream=event.stream, device=event.device, hours=hours, hint=_ZONE_HINT)

    def report(self, now_s: float, unused: Iterable[tuple[str, Use]] = ()) -> PolicyReport:
        """Describe each problem, and log the new ones. `unused` are further settings that have never matched."""
        unmatched = [
            (stream, use)
            for stream, first_s in self._first_s.items()
            if self._events[stream] >= EVENTS_MIN or now_s - first_s >= PATIENCE_S
            for use in self.unmatched[stream]
        ]
        unmatched += unused
        for stream, use in unmatched:
            if (stream, use) not in self._logged:
                self._logged.add((stream, use))
                write = log.info if use.is_optional else log.warning
                write("stream_setting_unmatched", stream=stream, setting=str(use), hint=_UNMATCHED_HINT)
        # One device for each stream, and always the same one, because a status report is sent when the text changes.
        off = {
            stream: f"the times of {device[:80]!r} in the stream {stream} are {abs(one.hours):g} h "
            f"{'ahead of' if one.hours > 0 else 'behind'} the edge's clock, so check its clock and time_zone"
            for (stream, device), one in sorted(self._off.items(), reverse=True)
            if one.events >= _OFF_EVENTS_MIN and now_s - one.last_s < _OFF_FORGOTTEN_S
        }
        troubles, notes = list(off.values()), []
        for stream, use in unmatched:
            if use.is_optional:
                notes.append(f"{use} of the stream {stream} has not matched an event yet")
            else:
                troubles.append(f"{use} of the stream {stream} has never matched")
        return PolicyReport(troubles, notes)
