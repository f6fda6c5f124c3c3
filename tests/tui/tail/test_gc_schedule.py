"""Tests that full garbage collections run while the keyboard is idle."""

import gc

from rich.segment import Segment

from tidegate_tui.gc_schedule import QUIET_MS, SEARCH_MS_MAX, SEARCH_MS_MIN, IdleGarbageCollector


class Clock:
    now_ms = 1_000

    def __call__(self) -> int:
        return self.now_ms


def test_while_keys_are_pressed_it_is_searched_after_an_answer_and_when_it_has_been_too_long() -> None:
    clock = Clock()
    collector = IdleGarbageCollector(clock)
    begin_ms = clock.now_ms
    searched_at_ms: list[int] = []
    while not searched_at_ms:
        clock.now_ms += QUIET_MS // 2
        collector.key_pressed()
        assert not collector.tick()
        if collector.key_answered():
            searched_at_ms.append(clock.now_ms - begin_ms)
    assert SEARCH_MS_MAX <= searched_at_ms[0] < SEARCH_MS_MAX + QUIET_MS


def test_a_quiet_keyboard_lets_it_search_now_and_then() -> None:
    clock = Clock()
    collector = IdleGarbageCollector(clock)
    searches = 0
    for _ in range(60):
        clock.now_ms += 1_000
        searches += collector.tick()
    assert searches == 60_000 // SEARCH_MS_MIN


def test_texts_that_were_cut_are_not_kept_for_ever() -> None:
    clock = Clock()
    collector = IdleGarbageCollector(clock)
    Segment("a line of a tail … that nobody sees again").split_cells(7)
    assert Segment._split_cells.cache_info().currsize > 0
    clock.now_ms += SEARCH_MS_MIN
    assert collector.tick()
    assert Segment._split_cells.cache_info().currsize == 0


def test_python_is_left_as_it_was_found() -> None:
    thresholds, frozen = gc.get_threshold(), gc.get_freeze_count()
    collector = IdleGarbageCollector(Clock())
    collector.start()
    assert gc.get_freeze_count() > frozen
    assert gc.get_threshold() != thresholds
    collector.stop()
    assert gc.get_threshold() == thresholds
    assert gc.get_freeze_count() == 0
