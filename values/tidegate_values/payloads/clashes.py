"""Settles what only the samples of a payload together can tell: the repeated autumn hour, and clashes."""

from collections import defaultdict
from collections.abc import Callable, Sequence
from itertools import pairwise
from math import inf
from operator import ge, gt
from typing import Final

from tidegate_values.payloads.collector import RECORD_SKEW_MS_MAX, Collector, appended, quoted
from tidegate_values.payloads.meanings import with_device
from tidegate_values.payloads.model import Value, Withheld
from tidegate_wire.uplink.device_time import SKEW_MS_MAX

_HOUR_MS: Final = 3_600_000


def withhold_clashes(found: Collector) -> None:
    """Leave out the samples that give one field different numbers for the same time."""
    seen: dict[tuple[tuple[str, object, object], int], set[float]] = defaultdict(set)
    for value in found.values:
        if value.number is not None:
            seen[_field(value), value.time_ms].add(value.number)
    if clashing := {key for key, numbers in seen.items() if len(numbers) > 1 and not found.is_one_sensor(key[0][0])}:
        times_ms = [None if (_field(one), one.time_ms) in clashing else one.time_ms for one in found.values]
        _retime(found, times_ms, "Several records give {} different numbers for the same time.")


def settle_repeated_hour(found: Collector) -> None:
    """Give each value with a local time that occurs twice the right one of them, or else leave it out."""
    fields: dict[object, list[tuple[int, int]]] = defaultdict(list)
    for value in found.values:
        fields[_field(value)].append(found.repeated_times.get(value.time_ms, (value.time_ms, value.time_ms)))
    settled = {field: iter(_settled(times, found.arrival_ms)) for field, times in fields.items()}
    times_ms = [next(settled[_field(value)]) for value in found.values]
    _retime(found, times_ms, "A local time of {} occurs twice, because daylight saving time ends.")


def _settled(times: Sequence[tuple[int, int]], arrival_ms: int) -> list[int | None]:
    """Choose between the first and the second occurrence of each time of a field. None means that nothing tells.

    The times must ascend or descend, if possible without repeating one. Of the readings that do, those are preferred
    that are not in the future, then those that skip no hour, and then those that end as the event arrives.
    """
    latest_ms = arrival_ms + RECORD_SKEW_MS_MAX
    if not (readings := _in_order(times, gt) or _in_order(times, ge)):
        return [first if first == second or second > latest_ms else None for first, second in times]
    steps = [at for at, (one, other) in enumerate(pairwise(times)) if one[0] != one[1] or other[0] != other[1]]
    readings = [one for one in readings if max(one) <= latest_ms] or readings
    readings = [one for one in readings if all(abs(one[at + 1] - one[at]) <= _HOUR_MS for at in steps)] or readings
    if -SKEW_MS_MAX <= arrival_ms - (newest_ms := max(map(max, readings))) <= RECORD_SKEW_MS_MAX:
        readings = [one for one in readings if newest_ms in one]
    return [choices[0] if len(set(choices)) == 1 else None for choices in zip(*readings, strict=True)]


def _in_order(times: Sequence[tuple[int, int]], follows: Callable[[float, float], bool]) -> list[list[int]]:
    """Return the earliest and the latest reading in which the times ascend, and those in which they descend."""
    readings = []
    for direction in (1, -1):
        for sign in (1, -1):  # the latest reading is the earliest one of the negated times, from the other end
            reading: list[int] = []
            for choices in times[:: direction * sign]:
                last = sign * reading[-1] if reading else -inf
                reading += [one for one in choices[::sign] if follows(sign * one, last)][:1]
            if len(reading) == len(times):
                readings.append(reading[:: direction * sign])
    return readings


def _field(value: Value) -> tuple[str, object, object]:
    return value.name, value.unit, value.device


def _retime(found: Collector, times_ms: list[int | None], reason: str) -> None:
    values, found.values = found.values, []
    for value, time_ms in zip(values, times_ms, strict=True):
        if time_ms is not None:
            found.values.append(with_device(value._replace(time_ms=time_ms), value.device))
        else:
            found.leave_out(value.raw, detail := reason.format(quoted(value.name)))
            found.report("ambiguous", detail)
            found.withheld = appended(found.withheld, Withheld(value.name, value.time_ms, value.device))
