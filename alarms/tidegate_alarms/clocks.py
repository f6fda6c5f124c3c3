"""Converts the times of sites and devices to the bridge's time, in which rules count. It does no I/O.

A late sample comes from a buffer or from a slow clock, and only the next message tells which. A buffer is emptied
faster than it was filled. A slow clock keeps pace with the edge's, until it is corrected in one step.

The same holds for a sample that is older than the one before. If it is from a buffer, holes.py gets it. If the clock
has been set back, the sample is the current value. A buffer may be sent at the pace at which it was filled, so the pace
alone proves nothing: the new times must also have stayed away for a while. The samples of that wait count afterwards.
"""

from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from enum import IntEnum
from operator import itemgetter
from typing import Final, NamedTuple

from tidegate import Event
from tidegate_alarms.plan import Sample
from tidegate_wire.uplink.device_time import AGE_MS_MAX, SKEW_MS_MAX
from tidegate_wire.uplink.event import CLOCK_OFFSET_MS_MAX, HEADER_CLOCK, HEADER_RECEIVED

TOLERANCE_MS: Final = CLOCK_OFFSET_MS_MAX
"""Clocks that differ by no more than this agree."""
BACKFILL_MS: Final = 300_000
"""A device uploads old samples within this time after a live one."""
ZONE_MS_MAX: Final = 86_400_000
"""A change of the time zone sets a clock back by less than this."""
_SET_CLOCK_MS_MIN: Final = 1_577_836_800_000
"""The start of 2020."""
_PACED_MAX: Final = 300

Position = tuple[int, int]
"""The receive time and the sequence of an event."""


def by_bridge_clock(event: Event) -> Event:
    """Correct an event whose edge knew the error of its clock. That also lets the payload's times pass."""
    if not (offset_ms := event.clock_offset_ms) or (received_ms := event.receive_time_ms) is None:
        return event
    true_ms = max(0, received_ms - offset_ms)
    headers = [
        (name, b"%d" % true_ms if name == HEADER_RECEIVED else value)
        for name, value in event.headers
        if name != HEADER_CLOCK
    ]
    return replace(
        event, headers=headers, event_time_ms=true_ms if event.event_time_ms == received_ms else event.event_time_ms
    )


@dataclass(slots=True)
class Arrival:
    """When an edge has received the event at hand. A site has one, which each event overwrites."""

    position: Position = (0, 0)
    is_will: bool = False
    complete_ms: int = 0
    now_ms: int = 0
    """The true time lies between the site's progress and the present."""
    alive_ms: int = 0
    """The site's last sign of life before the event."""

    def after(self, position: Position, arrived_ms: int) -> int | None:
        """Return the true time, given the sensor's last event. Return None for a replay or an overtaken event."""
        time_ms = self.position[0]
        passed_ms, latest_ms = time_ms - position[0], self.now_ms + SKEW_MS_MAX
        is_new_edge = arrived_ms < time_ms <= latest_ms < position[0]  # the old one's clock was far ahead
        if passed_ms <= 0 and self.position[1] <= position[1] and not is_new_edge:
            return None
        earliest_ms = max(arrived_ms, self.complete_ms)
        if max(earliest_ms - TOLERANCE_MS, _SET_CLOCK_MS_MIN) <= time_ms <= latest_ms:
            return max(earliest_ms, time_ms)
        # The edge's clock is wrong, but still measures how much time has passed.
        if arrived_ms and arrived_ms + passed_ms <= self.now_ms:
            return max(earliest_ms, arrived_ms + passed_ms)
        return earliest_ms or (self.alive_ms if self.alive_ms > _SET_CLOCK_MS_MIN else self.now_ms)


class Expected(IntEnum):
    """Why a sample that is older than the one before may be from a buffer. Each reason is stronger than the last."""

    NO = 0
    HOLE = 1
    """The series has no sample from around that time."""
    UPLOAD = 2
    """Also, other old samples have just come."""
    HISTORY = 3
    """The device has marked it as historical."""


class Placed(NamedTuple):
    """The new samples of a message in the bridge's time."""

    samples: list[Sample]
    shift_ms: int = 0
    after_ms: int = 0
    """What seemed to happen after this time has turned out to be `shift_ms` later."""
    old: Sequence[Sample] = ()
    """The samples that are older than one that came before, oldest first."""


@dataclass(slots=True)
class DeviceClock:
    """What is known of a clock whose samples are not on time."""

    time_ms: int
    heard_ms: int
    """The device's time in its last new sample, and when that arrived."""
    sure_ms: int
    """The time of the last sample that was on time."""
    keeps_pace: bool
    offset_ms: int = 0
    """What to add to the device's times."""
    spacing_ms: int = 0
    """The device's time between its last two samples."""
    skipped: tuple[Sample, int] | None = None
    """The last message's sample if it seemed to be an old one, and when it arrived."""
    is_backfilling: bool = False
    """Whether the skipped sample has been taken for an old one, without waiting for the next message."""
    paced: list[tuple[Sample, int]] = field(default_factory=list)
    """The old samples that have led up to it as those of a running clock do."""

    @classmethod
    def after(cls, time_ms: int, lag_ms: int) -> DeviceClock:
        """Begin with the last sample of a series, whose time is negative if there is none."""
        is_on_time = time_ms >= 0 and abs(lag_ms) <= TOLERANCE_MS
        return cls(time_ms, time_ms + lag_ms, time_ms if is_on_time else -1, is_on_time)

    @property
    def is_right(self) -> bool:
        """Whether there is nothing left to remember."""
        return self.keeps_pace and not (self.offset_ms or self.skipped) and abs(self._lag_ms) <= TOLERANCE_MS

    @property
    def _lag_ms(self) -> int:
        return self.heard_ms - self.time_ms - self.offset_ms

    def place(self, samples: Sequence[Sample], heard_ms: int, expected: Expected, patience_ms: float) -> Placed:
        """Take the samples of one message, oldest first. Old times stay old for `patience_ms` after a new one."""
        last = samples[-1]
        if last.time_ms > self.time_ms and (self.is_backfilling or not self._has_stepped_back(last, heard_ms)):
            old = self.old([one for one in samples if one.time_ms <= self.time_ms])
            return self._go_on(samples, heard_ms)._replace(old=old)
        if last.time_ms == self.time_ms:  # a duplicate, or a clock that stands still
            if len(samples) > 1 or heard_ms - self.heard_ms <= TOLERANCE_MS or expected is Expected.HISTORY:
                return Placed([last._replace(time_ms=heard_ms - self._lag_ms)], old=self.corrected(samples[:-1]))
            return self.restart([(last, heard_ms)])
        if self.skipped and self._is_set_back(last, heard_ms, expected, patience_ms):
            return self.restart([*self.paced, (last, heard_ms)])
        if not expected and heard_ms - TOLERANCE_MS <= last.time_ms < self.time_ms - TOLERANCE_MS:  # it was ahead
            return self.restart([(last, heard_ms)])
        is_typical = len(samples) > 1 or heard_ms - self.heard_ms <= TOLERANCE_MS
        is_sure = self.skipped is not None or expected > Expected.HOLE or (bool(expected) and is_typical)
        old = self.old(samples if is_sure or len(samples) > 1 else ())
        self.skipped, self.is_backfilling = (last, heard_ms), is_sure
        return Placed([], old=old)

    def corrected(self, samples: Sequence[Sample]) -> list[Sample]:
        """Return samples in the bridge's time."""
        return [one._replace(time_ms=one.time_ms + self.offset_ms) for one in samples]

    def old(self, samples: Sequence[Sample]) -> list[Sample]:
        """Return old samples, with the skipped one if it has only now turned out to be old too."""
        lone = [self.skipped[0]] if self.skipped and not self.is_backfilling else []
        return self.corrected(sorted([*lone, *samples], key=itemgetter(0)))

    def _is_set_back(self, last: Sample, heard_ms: int, expected: Expected, patience_ms: float) -> bool:
        """Whether old times come in place of new ones. An upload or a stale cache may look like that once."""
        assert self.skipped is not None
        has_stepped, was_paced = self._has_stepped_back(last, heard_ms), bool(self.paced)
        is_paced = has_stepped or self._stands(last, heard_ms, self.skipped[0])
        self.paced = [*self.paced[-_PACED_MAX:], self.skipped] if is_paced else []
        if not is_paced or heard_ms - self.heard_ms < patience_ms or expected is Expected.HISTORY:
            return False
        before, before_ms = self.skipped
        # Two copies from a stale cache may keep pace by chance. They follow a silence, and have nothing new.
        is_stale = last.raw == before.raw and before_ms - self.heard_ms > 2 * (heard_ms - before_ms)
        may_be_cached = (is_stale or not has_stepped) and self.time_ms - last.time_ms <= AGE_MS_MAX
        return was_paced or not (may_be_cached or (expected and self.is_backfilling))

    def restart(self, live: Sequence[tuple[Sample, int]]) -> Placed:
        """Take samples that were measured as they arrived, each with that time."""
        placed = Placed([one._replace(time_ms=heard_ms) for one, heard_ms in live], self._lag_ms, self.sure_ms)
        self.time_ms, self.heard_ms = live[-1][0].time_ms, live[-1][1]
        self.sure_ms, self.keeps_pace, self.skipped = self.heard_ms, True, None
        self.is_backfilling, self.paced = False, []
        self._set_right()
        return placed

    def _has_stepped_back(self, last: Sample, heard_ms: int) -> bool:
        if self.skipped is None:
            return False
        before, before_ms = self.skipped
        return is_same_pace(last.time_ms - before.time_ms, heard_ms - before_ms)

    def _stands(self, last: Sample, heard_ms: int, before: Sample) -> bool:
        """Whether old times keep coming and hardly move, as those of a clock that restarts for each message."""
        return heard_ms - self.heard_ms >= BACKFILL_MS and abs(last.time_ms - before.time_ms) <= TOLERANCE_MS

    def _go_on(self, samples: Sequence[Sample], heard_ms: int) -> Placed:
        new = [one for one in samples if one.time_ms > self.time_ms]
        listed_ms = new[-1].time_ms - samples[-2].time_ms if len(samples) > 1 else 0
        spacing_ms, before_ms = new[0].time_ms - self.time_ms, self._lag_ms
        may_be_step = 2 * spacing_ms > 3 * (listed_ms or self.spacing_ms) or (self.keeps_pace and not listed_ms)
        is_first = self.time_ms < 0
        self.keeps_pace = not is_first and is_same_pace(new[-1].time_ms - self.time_ms, heard_ms - self.heard_ms)
        self.time_ms, self.heard_ms, self.skipped = new[-1].time_ms, heard_ms, None
        self.spacing_ms, self.is_backfilling, self.paced = 0 if is_first else spacing_ms, False, []
        lag_ms, shift_ms, sure_ms = self._lag_ms, 0, self.sure_ms
        if may_be_step and lag_ms < min(before_ms - TOLERANCE_MS, listed_ms + TOLERANCE_MS):  # it was set forward
            shift_ms = before_ms - max(0, lag_ms)
            if lag_ms < 0:
                self._set_right()
        elif self.keeps_pace and (lag_ms < -TOLERANCE_MS or (lag_ms > SKEW_MS_MAX and not listed_ms)):
            shift_ms = lag_ms
            self._set_right()
        if abs(self._lag_ms) <= TOLERANCE_MS:
            self.sure_ms = self.time_ms + self.offset_ms
        return Placed(self.corrected(new), shift_ms, sure_ms)

    def _set_right(self) -> None:
        offset_ms = self.heard_ms - self.time_ms
        self.offset_ms = offset_ms if abs(offset_ms) > TOLERANCE_MS else 0


def is_same_pace(device_ms: int, edge_ms: int) -> bool:
    """Whether as much time has passed on a device's clock as on the edge's."""
    return abs(device_ms - edge_ms) <= min(edge_ms / 2, TOLERANCE_MS)
