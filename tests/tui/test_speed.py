"""Tests that the monitor does no work for what is not visible. `bench/monitor.py` measures the timings."""

from typing import Any

import pytest
from textual import events
from textual.css.stylesheet import Stylesheet
from textual.dom import DOMNode

from tests.tui import pictures
from tests.tui.driving import ROOMY, feed_of, monitor
from tidegate_admin import units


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
