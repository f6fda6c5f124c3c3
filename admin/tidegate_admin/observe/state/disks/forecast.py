"""Computes when one disk is full at given rates, and which retention fits. It does no I/O. Times are in days."""

import math
from bisect import bisect_left
from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass, replace
from typing import Final, NamedTuple

STREAMS: Final = "streams"
BACKUPS: Final = "backups"
DAY_S: Final = 86_400

_PLANNED_DAYS: Final = 365
"""A proposal leaves a store without a retention only if it has room for this long."""
_UNMANAGED_DAYS: Final = 28
"""It leaves room for this long to what no setting limits."""
_PLANNED_SHARE: Final = 0.75
"""It uses this share of the room, so that a slightly higher rate does not bring the notice back."""
_SIGNIFICANT_SHARE: Final = 0.02
"""It does not shorten what takes less than this share of the room."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Store:
    """Data that grows at one rate, and has one retention."""

    kind: str
    """Its name in a notice, such as `streams` or `PostgreSQL`."""
    name: str = ""
    command: str = ""
    """The command that changes the retention, without its options."""
    size_bytes: float = 0
    bytes_per_day: float
    pending_bytes: float = 0
    """What a lagging sink has yet to write."""
    retention_days: float = math.inf
    is_retention_failing: bool = False
    """Whether it has a retention that does not work, and that `retention_days` therefore leaves out."""
    late_days: float = 0
    """How long data may outlive its retention."""
    late_share: float = 0
    """The same, as a share of the retention, if that is more."""
    age_days: float | None = None
    """The age of the oldest data, if it is known."""
    size_bytes_max: float = math.inf
    segment_bytes: float = 0
    """What may outlive a shorter retention, because it shares a file with newer data."""
    choices_days: tuple[float, ...] = ()
    """The retentions that may be proposed."""
    needed_days: float = math.inf
    """The longest retention that ends a sink's pause. It follows from the stored rows, and not from the rate."""
    worth: float = 1
    """A proposal divides the room in proportion to this."""
    can_compact: bool = False
    """Whether `command` can turn on compact history for it."""

    def _kept_bytes(self, days: float) -> float:
        return self.bytes_per_day * (days + max(days * self.late_share, min(days, self.late_days)))

    def growth_bytes(self, days: float) -> float:
        """Return the most by which it grows within this time."""
        limit = self.size_bytes_max - self.size_bytes
        if self.retention_days < math.inf:
            until_deletion_days = 0 if self.age_days is None else self.retention_days - self.age_days
            to_steady_size = self._kept_bytes(self.retention_days) - self.size_bytes
            limit = min(limit, max(to_steady_size, self.bytes_per_day * until_deletion_days))
        return max(0, min(self.pending_bytes + self.bytes_per_day * days, limit))

    @property
    def planned_bytes(self) -> float:
        """The size that a proposal allows for."""
        return self.size_bytes + self.growth_bytes(_PLANNED_DAYS if self.choices_days else _UNMANAGED_DAYS)

    def shortened(self) -> Store | None:
        """Return the store in the steady state of the next retention that saves room, if there is one."""
        for days in sorted(self.choices_days, reverse=True) if self.bytes_per_day else ():
            size_bytes = self._kept_bytes(days) + self.segment_bytes
            if days < self.retention_days and size_bytes < self.planned_bytes:
                return replace(self, retention_days=days, size_bytes=size_bytes, age_days=None)
        return None


@dataclass(frozen=True, slots=True, kw_only=True)
class Backups:
    """Daily copies of a node's logs. The oldest is deleted only after a new one is complete."""

    command: str
    keep: int
    sizes_bytes: tuple[int, ...]
    next_in_days: float
    fixed_bytes: float
    """What each copy holds besides the stores of the kind `STREAMS`."""


class _Budget(NamedTuple):
    fixed_bytes: float
    used_bytes: float
    budget_bytes: float
    significant_bytes: float


@dataclass(frozen=True, slots=True, kw_only=True)
class Forecast:
    """One disk, and everything that grows on it."""

    room_bytes: float
    """What can be written before something pauses. It may be negative."""
    stores: tuple[Store, ...]
    backups: Backups | None = None
    holds_streams: bool = True
    """Otherwise the streams are on another disk, and only their backups count."""

    def _is_here(self, store: Store) -> bool:
        return self.holds_streams or store.kind != STREAMS

    def growth_bytes(self, days: float) -> dict[str, float]:
        """Return by how much each kind of data grows within this time."""
        growth: defaultdict[str, float] = defaultdict(float)
        for store in filter(self._is_here, self.stores):
            growth[store.kind] += store.growth_bytes(days)
        if backups := self.backups:
            streams = [one for one in self.stores if one.kind == STREAMS]
            sizes: list[float] = list(backups.sizes_bytes)
            for night in range(math.floor(days - backups.next_in_days) + 1):
                then = backups.next_in_days + night
                sizes.append(backups.fixed_bytes + sum(one.size_bytes + one.growth_bytes(then) for one in streams))
                growth[BACKUPS] = max(growth[BACKUPS], sum(sizes) - sum(backups.sizes_bytes))
                del sizes[: -backups.keep]
        return growth

    def full_in_days(self, horizon_days: float) -> float | None:
        """Return when the growth has used up the room, or None if that is after the horizon."""

        def is_full(seconds: int) -> bool:
            return sum(self.growth_bytes(seconds / DAY_S).values()) > max(0, self.room_bytes)

        horizon_s = round(horizon_days * DAY_S)
        return bisect_left(range(horizon_s), True, key=is_full) / DAY_S if is_full(horizon_s) else None

    def _budget(self) -> _Budget:
        here = list(filter(self._is_here, self.stores))
        fixed_bytes = sum(one.size_bytes for one in here if not (one.choices_days and one.bytes_per_day))
        used_bytes = sum(one.size_bytes for one in here) + sum(self.backups.sizes_bytes if self.backups else ())
        budget_bytes = _PLANNED_SHARE * (self.room_bytes + used_bytes - fixed_bytes)
        significant_bytes = _SIGNIFICANT_SHARE * budget_bytes / max(1, len(here) / 10)
        return _Budget(fixed_bytes, used_bytes, budget_bytes, significant_bytes)

    def worth_compacting(self) -> list[Store]:
        """Return the stores that can be compact, and are large enough that a proposal may shorten their retention."""
        significant_bytes = max(0, self._budget().significant_bytes)
        return [one for one in self.stores if one.can_compact and one.planned_bytes > significant_bytes]

    def proposal(self) -> tuple[Forecast, bool]:
        """Shorten what takes the most room until all fits. Return the result, and whether it does fit."""
        fixed_bytes, used_bytes, budget_bytes, significant_bytes = self._budget()
        plan = self
        while plan._planned_bytes() - fixed_bytes > budget_bytes:
            steps = list(plan._steps(significant_bytes))
            if not steps:
                return plan, plan._planned_bytes() <= self.room_bytes + used_bytes
            _, index, shorter = max(steps, key=lambda step: step[0])
            if isinstance(shorter, Backups):
                plan = replace(plan, backups=shorter)
            else:
                plan = replace(plan, stores=(*plan.stores[:index], shorter, *plan.stores[index + 1 :]))
        return plan, True

    def _copy_bytes(self, backups: Backups) -> float:
        return backups.fixed_bytes + sum(one.planned_bytes for one in self.stores if one.kind == STREAMS)

    def _planned_bytes(self) -> float:
        of_backups = (self.backups.keep + 1) * self._copy_bytes(self.backups) if self.backups else 0
        return of_backups + sum(one.planned_bytes for one in filter(self._is_here, self.stores))

    def _steps(self, significant_bytes: float) -> Iterator[tuple[float, int, Store | Backups]]:
        """Yield each possible shortening, after its urgency and its index among the stores."""
        for index, store in enumerate(self.stores):
            if (size_bytes := store.planned_bytes) > significant_bytes and (shorter := store.shortened()):
                yield (size_bytes - store.bytes_per_day * store.late_days) / store.worth, index, shorter
        if (backups := self.backups) and backups.keep > 2:
            size_bytes = backups.keep * self._copy_bytes(backups)
            if size_bytes > significant_bytes:
                yield size_bytes, 0, replace(backups, keep=max(2, backups.keep * 9 // 10))
