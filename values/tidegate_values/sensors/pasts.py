"""Keeps what `tidegate_values.quality` needs to know about each field, for a reader without a database."""

from collections.abc import Iterable, Sequence
from typing import Final

from tidegate_values.payloads import Value
from tidegate_values.payloads.flat import FlatValues
from tidegate_values.quality import Past, changes_nothing, is_plain, judge
from tidegate_values.sensors.sender import Sensor, node_topic

_FIELDS_MAX: Final = 1_000_000

SensorPasts = tuple[tuple[str, str, str], dict[str, Past]]
"""An item of `Pasts.by_sensor`, which a reader may save."""


def key_of(sensor: Sensor) -> tuple[str, str, str]:
    """Return whose past counts for a sensor's values. A Sparkplug B metric has one for its births and its data."""
    return sensor.edge, node_topic(sensor.topic), sensor.label


class Pasts:
    """Keeps the pasts of a reader's fields in memory. When it is full, it starts anew."""

    def __init__(self, saved: Iterable[SensorPasts] = ()) -> None:
        self.by_sensor = dict(saved)
        self._count = sum(map(len, self.by_sensor.values()))

    def judged(self, sensor: Sensor, values: Sequence[Value]) -> list[Value]:
        """Judge one sensor's values, in their order."""
        pasts, judged = self._of(sensor), []
        count = len(pasts)
        for value in values:
            if is_plain(value.raw, number := value.number):
                verdict, pasts[value.name] = value, number
            else:
                verdict, pasts[value.name] = judge(value, pasts.get(value.name))
            judged.append(verdict)
        self._count += len(pasts) - count
        return judged

    def stand(self, sensor: Sensor, found: FlatValues) -> bool:
        """Take columns whose values all stand, without the cost of their objects. After False, call `judged`."""
        pasts, members, all_stand = self._of(sensor), found.members, True
        count = len(pasts)
        for name, number in zip(members, found.numbers):  # noqa: B905 # a keyword doubles the cost of the call
            if is_plain(members[name], number):
                pasts[name] = number
            elif not changes_nothing(members[name], number, pasts.setdefault(name, None)):
                all_stand = False
        self._count += len(pasts) - count
        return all_stand

    def _of(self, sensor: Sensor) -> dict[str, Past]:
        if self._count > _FIELDS_MAX:
            self.by_sensor, self._count = {}, 0
        return self.by_sensor.setdefault(key_of(sensor), {})
