"""Plays seeded histories of backups and restores, and checks that each restore passes every offset that was used."""

from random import Random
from typing import NamedTuple

import pytest

from tidegate_core.log.leaps import CLOCK_OFFSET_MIN, Mark, offset_after_loss, plan_restore, planned_offset

DAY_MS = 86_400_000
START_MS = 1_800_000_000_000


class Backup(NamedTuple):
    mark: Mark
    is_of_0_4: bool
    last_jump: tuple[Mark, ...]


class History:
    """One server. With right clocks it writes at up to the highest rate, and forgets its small jumps at random."""

    def __init__(self, seed: int, *, has_wrong_clocks: bool) -> None:
        self.chance, self.has_wrong_clocks = Random(seed), has_wrong_clocks
        self.now_ms, self.end, self.used = START_MS, 0, 0
        self.is_0_4 = self.chance.random() < 0.3 and not has_wrong_clocks
        self.backups: list[Backup] = []
        self.last_jump: tuple[Mark, ...] = ()
        self.is_jump_needed = False
        self.small_jumps = 0

    def clock_ms(self) -> int:
        is_wrong = self.has_wrong_clocks and self.chance.random() < 0.3
        return self.now_ms + is_wrong * self.chance.randint(-9 * DAY_MS, 9 * DAY_MS)

    def write(self) -> None:
        elapsed_ms = self.chance.choice((DAY_MS // 3 if self.has_wrong_clocks else 2000, DAY_MS, 5 * DAY_MS))
        self.now_ms += elapsed_ms
        self.end += elapsed_ms // 1000 if self.has_wrong_clocks else elapsed_ms * self.chance.choice((0, 1, 999))
        self.used = max(self.used, self.end)

    def back_up(self) -> None:
        kept = [one for one in self.backups if self.chance.random() < 0.8]  # only a new backup deletes others
        self.backups = [*kept, Backup(Mark(self.end, self.clock_ms()), self.is_0_4, self.last_jump)]
        self.is_jump_needed = False

    def upgrade(self) -> None:
        self.is_0_4 = False

    def roll_back(self) -> None:
        """A receipt reveals a snapshot. The core does not believe one that is more than 30 days ahead."""
        if self.end > 1000 * (self.now_ms + 30 * DAY_MS):
            return
        self.jump(offset_after_loss(self.end // 2, self.now_ms, None, claimed=self.end), self.now_ms)
        self.is_jump_needed = True

    def restore(self) -> None:
        chosen, clock_ms = self.chance.choice(self.backups).mark, self.clock_ms()
        if self.is_0_4:
            self.jump(offset_after_loss(chosen.offset, clock_ms, chosen.time_ms), clock_ms)
            return
        remembers = self.has_wrong_clocks or self.is_jump_needed or self.chance.random() < 0.5
        marks = [one.mark for one in self.backups if not one.is_of_0_4]
        jumps = [
            *self.last_jump * remembers,
            *(mark for one in self.backups if one.is_of_0_4 for mark in one.last_jump),
        ]
        plan = plan_restore(clock_ms, chosen.time_ms, marks, jumps, is_complete=len(marks) == len(self.backups))
        if plan is None:  # the restore warns about its clock
            assert clock_ms < chosen.time_ms
            return
        self.small_jumps += plan.offset < CLOCK_OFFSET_MIN
        delay_ms = self.chance.choice((0, 60_000, DAY_MS))
        self.now_ms += delay_ms
        self.jump(planned_offset(plan, clock_ms + delay_ms), clock_ms + delay_ms)

    def jump(self, offset: int, time_ms: int) -> None:
        assert self.used < offset < 2**53
        self.end, self.last_jump = offset, (Mark(offset, time_ms),)


@pytest.mark.parametrize("has_wrong_clocks", [False, True])
def test_every_jump_ends_above_all_offsets_of_all_histories(has_wrong_clocks):
    small_jumps = 0
    for seed in range(1500):
        history = History(seed, has_wrong_clocks=has_wrong_clocks)
        steps = (history.back_up, history.restore, history.upgrade, history.roll_back)
        try:
            for step in (history.back_up, *history.chance.choices(steps, (6, 8, 2, 1), k=15)):
                history.write()
                step()
        except AssertionError as error:
            error.add_note(f"seed {seed}")
            raise
        small_jumps += history.small_jumps
    assert small_jumps > 3000


def test_the_jump_grows_with_the_age_of_the_backup_and_not_with_the_date():
    plan = plan_restore(START_MS + 60_000, START_MS, [Mark(100, START_MS)], [], is_complete=True)
    assert planned_offset(plan, START_MS + 90_000) == 100 + 60 * 10**6 + 10**9
    assert planned_offset(plan, plan.time_ms + DAY_MS) == plan.offset + 86_400 * 10**6
