"""Finds the retention that ends the pause of a PostgreSQL sink, from the ages of its stored rows. It does no I/O."""

import math
from itertools import product
from typing import Final, NamedTuple

from tidegate_runtime.disks.rates import DAY_MS
from tidegate_runtime.disks.usage import RETENTION_DAYS, SinkUsage, StoreUsage

WORTH: Final = {"events": 1, "values": 4, "hourly": 16}
"""What a byte of each kind of rows is worth. Raw events go first, and hourly summaries last."""

_KEPT_PERCENT_MAX: Final = 65
_COMPACTED_PERCENT: Final = 90
"""The sink compacts a table whose pages are less than 70 % full, until they are this full."""


class Relief(NamedTuple):
    """Shorter retentions, by the kind of rows. There are none if those in force give enough back."""

    days: dict[str, int]
    freed_bytes: int


class _Choice(NamedTuple):
    name: str
    days: int | None
    """None leaves the retention as it is."""
    freed_bytes: int


def missing_bytes(usage: SinkUsage) -> int:
    """Return how much more must be free before a paused sink resumes."""
    return max(0, max(usage.resume_bytes, usage.free_bytes_min) - usage.disk.free_bytes)


def _choices(store: StoreUsage) -> list[_Choice]:
    """Return the retention in force, and then each shorter one that gives more space back."""
    in_force_days = store.retention_ms / DAY_MS if store.retention_ms >= 0 else math.inf
    choices = [_Choice(store.name, None, 0)]
    for days, kept in zip(RETENTION_DAYS, store.kept_percents, strict=False):
        shrinks = store.can_shrink and kept <= _KEPT_PERCENT_MAX
        freed_bytes = round(store.table_bytes * (1 - kept / _COMPACTED_PERCENT)) if shrinks else 0
        if days >= in_force_days:
            choices[0] = _Choice(store.name, None, freed_bytes)
        elif freed_bytes > choices[-1].freed_bytes:
            choices.append(_Choice(store.name, days, freed_bytes))
    return choices


def _freed_bytes(plan: tuple[_Choice, ...]) -> int:
    return sum(one.freed_bytes for one in plan)


def relief(usage: SinkUsage, unread_events: int) -> Relief | None:
    """Return the retentions that delete the least and end the pause, or None if none can.

    If possible, they also make room for the events that wait in the core, and for the write-ahead log of the deletion.
    Hourly summaries are deleted only if nothing else ends the pause.
    """
    tables = [one for one in usage.stores if one.name in WORTH]
    plans = list(product(*map(_choices, tables)))
    least_bytes = max(1, missing_bytes(usage))
    if _freed_bytes(plans[0]) >= least_bytes:
        return Relief({}, _freed_bytes(plans[0]))
    safe_bytes = least_bytes + usage.free_bytes_min / 2
    backlog_bytes = unread_events * sum(one.bytes_per_event for one in tables)
    keeping_summaries = [plan for plan in plans if not any(one.name == "hourly" and one.days for one in plan)]
    for allowed, wanted_bytes in product(
        (keeping_summaries, plans),
        (safe_bytes + backlog_bytes, safe_bytes, (safe_bytes + least_bytes) / 2, least_bytes),
    ):
        if enough := [plan for plan in allowed if _freed_bytes(plan) >= wanted_bytes]:
            best = min(enough, key=lambda plan: sum(WORTH[one.name] * one.freed_bytes for one in plan))
            return Relief({one.name: one.days for one in best if one.days}, _freed_bytes(best))
    return None
