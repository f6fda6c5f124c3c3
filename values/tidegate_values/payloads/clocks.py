"""Tells a device whose clock is steadily off from one that uploads buffered readings. It does no I/O.

A wrong clock advances as fast as the arrival time, so its lag stays the same. While a buffer drains, its lag shrinks.
"""

import shlex
from collections import OrderedDict
from dataclasses import dataclass
from datetime import UTC
from typing import Final

from tidegate_values.event import Event
from tidegate_values.mappings import EVENT_TIME
from tidegate_values.payloads.model import LAG_MS_MIN, PayloadValues, Problem
from tidegate_values.payloads.scalars import time_ms_of
from tidegate_wire.fleet_size import SITES_MAX
from tidegate_wire.uplink.device_time import SKEW_MS_MAX, hours_off

_STEADY_TIMES_MIN: Final = 5
_STEADY_MS_MIN: Final = 10_000
_JITTER_MS: Final = 2_000
_DRIFT: Final = 0.05
"""A steady lag may change by the jitter and this share of the time that has passed, up to `SKEW_MS_MAX`."""


@dataclass(slots=True)
class _Run:
    """Consecutive events with about the same lag."""

    lag_ms: int
    first_arrival_ms: int
    last_stated_ms: int
    times: int = 1


class Clocks:
    """Remembers the lags of the devices that were last seen with a time that is far off."""

    def __init__(self, runs_max: int = 2 * SITES_MAX) -> None:
        self._runs: OrderedDict[int, _Run] = OrderedDict()
        self._runs_max = runs_max

    def note(self, event: Event, found: PayloadValues) -> Problem | None:
        """Return a problem for each event whose lag has been steady. Only events with a `lag_ms` need to be noted."""
        arrival_ms, lag_ms = event.event_time_ms, found.lag_ms
        if not lag_ms or event.receive_time_ms not in {None, arrival_ms}:  # the edge judges a stream's `time_field`
            return None
        if event.time_quality == "unset" or abs(event.clock_offset_ms or 0) >= LAG_MS_MIN:  # the edge's clock is wrong
            return None
        # A client may take a new id for each message, and the clients on one topic may have different lags.
        sensor = (event.edge, event.topic, found.source_fields.id, found.values[0].device if found.values else None)
        are_steady = [self._is_steady(hash(key), arrival_ms, lag_ms) for key in (sensor, (*sensor, event.device))]
        return _problem(event, found) if any(are_steady) else None

    def _is_steady(self, key: int, arrival_ms: int, lag_ms: int) -> bool:
        run, stated_ms = self._runs.pop(key, None), arrival_ms - lag_ms
        passed_ms = arrival_ms - run.first_arrival_ms if run else 0
        if run is None or abs(lag_ms - run.lag_ms) > min(_JITTER_MS + _DRIFT * passed_ms, SKEW_MS_MAX):
            run = _Run(lag_ms, arrival_ms, stated_ms)
        elif stated_ms >= run.last_stated_ms + 1000:
            run.last_stated_ms, run.times = stated_ms, run.times + 1
        self._runs[key] = run
        if len(self._runs) > self._runs_max:
            self._runs.popitem(last=False)
        return run.times >= _STEADY_TIMES_MIN and passed_ms >= _STEADY_MS_MIN


def dial_ms(event: Event, found: PayloadValues) -> int | None:
    """Return what a device's clock shows, if that can't date its values. Only the difference of two results counts."""
    pattern = event.mapping.time_format if event.mapping else None
    for raw in found.unused_times[1] if found.unused_times else ():
        if (time_ms := time_ms_of(raw, UTC, pattern)) is not None:
            return time_ms
    return None


def _problem(event: Event, found: PayloadValues) -> Problem:
    lag_s = round(-3600 * hours_off(-found.lag_ms) or found.lag_ms / 1000)
    size = f"{abs(lag_s) / 3600:.3g} h" if abs(lag_s) < 2 * 86_400 else f"{abs(lag_s) / 86_400:,.0f} days"
    fields = {(one.device, one.name, one.unit) for one in found.values}
    if len(fields) < len(found.values) or not fields:  # the samples of a batch can't share the arrival time
        remedy = "shift its times in a mapping that has `records` and `time`"
        settings = f"--time-offset \"'{lag_s}'\" --time-unit s"
    else:
        remedy, settings = "use the arrival time", f"--time '{EVENT_TIME}'"
    return Problem(
        "clock",
        f"The device's time is steadily {size} {'behind' if lag_s > 0 else 'ahead'}. Correct its clock or time zone, "
        f"or {remedy}: `tidegate mapping set {shlex.quote(event.topic)} {settings}`.",
    )
