"""Many edges and partitions: a key press is redrawn within 100 ms, and what nobody sees is not made for it."""

from __future__ import annotations

import asyncio
import statistics
import time
from typing import Any, Final

import pytest
from textual import events
from textual.css.stylesheet import Stylesheet
from textual.dom import DOMNode

from tests.tui import pictures
from tests.tui.driving import ROOMY, feed_of, monitor
from tidegate_tui import units

REDRAW_MS_MAX: Final = 100.0
"""What a person takes for immediate; in time on the CPU, which others on the machine do not stretch."""
PRESSES: Final = 12
TRIES: Final = 8
"""The machine may be busy with something else: one undisturbed try is enough to prove it."""


@pytest.mark.parametrize("keys", ["1", "2", "3 enter", "8"])
async def test_a_key_press_is_redrawn_in_100_ms_with_500_edges_and_200_partitions(keys: str) -> None:
    moments = [pictures.large_picture(moment=number) for number in range(4)]
    app = monitor(moments[0])
    best_ms = float("inf")
    async with app.run_test(size=ROOMY) as pilot:
        await pilot.press(*keys.split())
        await pilot.pause()
        for _ in range(TRIES):
            took_ms: list[float] = []
            for number in range(PRESSES):
                begin = time.thread_time()
                feed_of(app).show(moments[number % len(moments)])  # the worst case: a picture comes with the key
                drawn = asyncio.Event()
                app.post_message(events.Key("down", None))
                app.screen.call_after_refresh(drawn.set)
                await drawn.wait()
                took_ms.append((time.thread_time() - begin) * 1000)
            best_ms = min(best_ms, statistics.median(took_ms))
            if best_ms <= REDRAW_MS_MAX:
                break
    assert best_ms <= REDRAW_MS_MAX


async def test_of_500_edges_only_those_that_are_seen_are_written_out(monkeypatch: pytest.MonkeyPatch) -> None:
    app = monitor(pictures.large_picture())
    sizes: list[int | None] = []
    write = units.size

    def counted(size_bytes: int | None) -> str:
        sizes.append(size_bytes)
        return write(size_bytes)

    monkeypatch.setattr(units, "size", counted)
    async with app.run_test(size=ROOMY) as pilot:
        await pilot.press("2")
        await pilot.pause()
        feed_of(app).show(pictures.large_picture(moment=1))
        await pilot.pause()
    assert 0 < len(sizes) <= 2 * 2 * app.size.height, "two pictures with two sizes in a line"


async def test_a_screen_that_was_left_is_shown_again_without_styling_it_anew(monkeypatch: pytest.MonkeyPatch) -> None:
    app = monitor(pictures.large_picture())
    async with app.run_test(size=ROOMY) as pilot:
        await pilot.press("2", "5")
        await pilot.pause()
        styled: list[DOMNode] = []
        apply = Stylesheet.apply

        def counted(self: Stylesheet, node: DOMNode, **options: Any) -> None:
            styled.append(node)
            apply(self, node, **options)

        monkeypatch.setattr(Stylesheet, "apply", counted)
        await pilot.press("2")
        await pilot.pause()
        assert styled == []


async def test_a_key_that_is_still_on_its_way_when_the_monitor_ends_is_dropped() -> None:
    app = monitor(pictures.large_picture())
    async with app.run_test(size=ROOMY) as pilot:
        await pilot.pause()
    key = events.Key("2", "2")
    await app.on_event(key)
    assert not key.is_forwarded
