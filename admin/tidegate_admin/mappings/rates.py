"""Finds the counters that lack `max_rate`, and proposes one from their readings. It does no I/O."""

import math
from collections import defaultdict
from collections.abc import Iterable, Sequence
from itertools import pairwise
from typing import Final

from tidegate_admin.mappings.entries import label_of
from tidegate_admin.mappings.preview import Preview, counter_rows
from tidegate_values.mapping_fields import FieldMeaning, Place, start_ms
from tidegate_values.mappings import TopicMapping, TopicMappings
from tidegate_wire.errors import RefusedError
from tidegate_wire.mqtt.topics import covers

_RISES_MIN: Final = 2
_HEADROOM: Final = 5
"""Recent readings rarely show a counter's peak."""
_OUTLIER_FACTOR: Final = 100
_LENGTH_MS_MIN: Final = 1_000


class NoRateError(RefusedError):
    """Some entries of a mapping declare counters without a rate."""

    def __init__(self, mapping: TopicMapping, entries: Sequence[FieldMeaning], previews: Sequence[Preview]) -> None:
        counters = defaultdict(list)
        for rows in counter_rows(previews):
            for entry in {entry for row in rows if row.value.meaning for entry in row.value.meaning.entries}:
                counters[entry].append([(row.value.time_ms, row.value.number or 0) for row in rows])
        rates = {one: proposed_rate(counters[one]) for one in entries}
        self.rates: dict[object, str] = {one.scope: rate or "N/h" for one, rate in rates.items()}
        """The proposed rates by the scope of their entries. N stands for a rate that the readings don't suggest."""
        rate = rates[entries[0]]
        super().__init__(
            f"{mapping.topic}: the counter {label_of(entries[0])} needs max_rate to get increases",
            hint="max_rate is the most that it can rise, such as 3.7/h for the kWh of a 16 A plug. "
            + (f"Its recent readings suggest {rate}" if rate else "It has too few recent rises to suggest one"),
        )


def rateless(mapping: TopicMapping, mappings: TopicMappings, saved: TopicMapping | None = None) -> list[FieldMeaning]:
    """Return a mapping's entries for counters that have no rate and inherit none, except for the saved ones."""

    earlier = set(saved.fields if saved else ())
    if not (
        entries := [one for one in mapping.fields if one.kind == "counter" and not one.max_rate and one not in earlier]
    ):
        return []
    # As a topic, the filter `m/#` would also find the mapping for `m/+`, which has only some of its topics.
    combined = TopicMappings(one for one in mappings if covers(one.topic, mapping.topic)).find(mapping.topic) or mapping

    def inherits_rate(one: FieldMeaning) -> bool:
        source, _, name = one.name.rpartition("/")
        meaning = combined.meanings.find(name, Place((source,), one.site or "", one.sensor, start_ms(one.since)))
        return bool(meaning and meaning.max_rate_per_s)

    return [one for one in entries if not inherits_rate(one)]


def proposed_rate(counters: Iterable[Sequence[tuple[int, float]]]) -> str | None:
    """Return a round rate well above the fastest usual rise of these counters' readings, or None if they are too few.

    The return after a fall, the rise before one, and a rise far faster than most others may be faults, and are ignored.
    """
    fastest = 0.0
    for readings in counters:
        steps = [(b[0] - a[0], b[1] - a[1]) for a, b in pairwise(sorted(readings))]
        changes = [(0, 0.0), *(step for step in steps if step[1]), (0, 0.0)]
        paces = sorted(
            rise / max(length_ms, _LENGTH_MS_MIN) * 3_600_000
            for (_, before), (length_ms, rise), (_, after) in zip(changes, changes[1:], changes[2:], strict=False)
            if min(before, rise, after) >= 0
        )
        if len(paces) >= _RISES_MIN:
            fastest = max(fastest, *(pace for pace in paces if pace <= _OUTLIER_FACTOR * paces[len(paces) // 2]))
    if not 0 < (wanted := _HEADROOM * fastest) < 1e30:
        return None
    power = 10.0 ** math.floor(math.log10(wanted))
    return f"{next(digit * power for digit in (1, 2, 5, 10, 20) if digit * power >= wanted):.15g}/h"
