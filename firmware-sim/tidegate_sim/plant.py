"""Describes the equipment of a simulated plant, whose names and values read like those of a real site."""

import math
from collections.abc import Iterator
from random import Random
from typing import Final, NamedTuple


class Equipment(NamedTuple):
    """Describes one kind of device, and the range of what it measures."""

    name: str
    quantity: str
    unit: str
    low: float
    high: float
    decimals: int

    def signal(self, rng: Random) -> Iterator[float]:
        """Yield values that swing slowly around a level of this device's own, with a little noise."""
        span = self.high - self.low
        level, swing = self.low + span * rng.uniform(0.3, 0.7), span * rng.uniform(0.1, 0.25)
        phase, step = rng.uniform(0.0, math.tau), math.tau / rng.uniform(120.0, 600.0)
        while True:
            value = round(level + swing * (math.sin(phase) + rng.uniform(-0.04, 0.04)), self.decimals)
            yield value if self.decimals else int(value)
            phase = (phase + step) % math.tau


EQUIPMENT: Final = (
    Equipment("boiler", "temperature", "Cel", 60.0, 90.0, 1),
    Equipment("pump", "pressure", "bar", 2.0, 6.0, 2),
    Equipment("freezer", "temperature", "Cel", -26.0, -16.0, 1),
    Equipment("meter", "power", "kW", 10.0, 80.0, 1),
    Equipment("tank", "level", "%", 20.0, 95.0, 1),
    Equipment("fan", "speed", "rpm", 900.0, 1500.0, 0),
    Equipment("hall", "humidity", "%RH", 30.0, 65.0, 1),
)


def equipment_at(position: int) -> tuple[str, Equipment]:
    """Return the name and the kind of a site's device, counted from 0: boiler-1, pump-1, ..., boiler-2, ..."""
    turn, kind = divmod(position, len(EQUIPMENT))
    return f"{EQUIPMENT[kind].name}-{turn + 1}", EQUIPMENT[kind]
