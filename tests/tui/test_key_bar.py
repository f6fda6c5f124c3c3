"""Tests the key bar: its text, clicks on it, and that it leaks nothing."""

import gc
from collections import Counter

import pytest
from textual.app import App
from textual.pilot import Pilot
from textual.widget import Widget

from tests.tui import pictures
from tests.tui.driving import ROOMY, monitor, screen_text
from tidegate_tui.navigation import SCREENS
from tidegate_tui.widgets.bars import KeyBar


def _bar(app: App[None]) -> KeyBar:
    return app.screen.query_one(KeyBar)


@pytest.mark.slow
async def test_it_names_the_keys_of_the_screen_that_is_looked_at() -> None:
    app = monitor(pictures.healthy_picture())
    async with app.run_test(size=ROOMY) as pilot:
        await pilot.press("2")
        await pilot.pause()
        assert " Space Freeze " in _bar(app).text
        assert _bar(app).text.rstrip() in screen_text(app)
        edges = _bar(app).text
        await pilot.press("5")
        await pilot.pause()
        assert _bar(app).text != edges


async def test_a_click_on_a_key_presses_it() -> None:
    app = monitor(pictures.healthy_picture())
    async with app.run_test(size=ROOMY) as pilot:
        await pilot.press("2")
        await pilot.pause()
        at = _bar(app).text.index("Freeze")
        await pilot.click(KeyBar, offset=(at, 0))
        await pilot.pause()
        assert "FROZEN" in screen_text(app)
        await pilot.click(KeyBar, offset=(len(_bar(app).text) + 1, 0))
        await pilot.pause()
        assert "FROZEN" in screen_text(app), "there is no key"


@pytest.mark.slow
async def test_the_pointer_on_a_key_says_more_of_it() -> None:
    app = monitor(pictures.healthy_picture())
    async with app.run_test(size=ROOMY) as pilot:
        await pilot.press("2")
        await pilot.pause()
        at = _bar(app).text.index("Quit")
        await pilot.hover(KeyBar, offset=(at, 0))
        assert _bar(app).tooltip == "Quit the monitor"
        await pilot.hover(KeyBar, offset=(len(_bar(app).text) + 1, 0))
        assert _bar(app).tooltip is None


@pytest.mark.slow
async def test_a_walk_through_the_screens_leaves_no_widget_behind() -> None:
    app = monitor(pictures.healthy_picture())
    async with app.run_test(size=ROOMY) as pilot:
        await _walk(pilot)
        before = _widgets()
        for _ in range(3):
            await _walk(pilot)
        assert _widgets() - before == Counter()


async def _walk(pilot: Pilot[None]) -> None:
    for place in SCREENS:
        await pilot.press(place.key)
        await pilot.pause()


def _widgets() -> Counter[str]:
    gc.collect()
    return Counter(type(one).__name__ for one in gc.get_objects() if isinstance(one, Widget))
