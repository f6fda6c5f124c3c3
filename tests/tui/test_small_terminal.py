"""80x24, which every terminal has: no number is cut off, and what does not fit is said elsewhere on the screen."""

from dataclasses import replace

import pytest

from tests.tui import pictures
from tests.tui.driving import SMALL, monitor, screen_text
from tidegate_admin.observe.state.model import Alert, Health
from tidegate_admin.units import rough_span
from tidegate_tui.navigation import SCREENS
from tidegate_tui.widgets.bars import KeyBar

CLOSER = ("2 enter", "3 enter", "4 enter")


@pytest.mark.slow
@pytest.mark.parametrize("keys", [*(place.key for place in SCREENS), *CLOSER])
async def test_the_key_bar_fits_its_line(keys: str) -> None:
    app = monitor(pictures.outage_picture())
    async with app.run_test(size=SMALL) as pilot:
        await pilot.press(*keys.split())
        await pilot.pause()
        keys = app.screen.query_one(KeyBar).text
        assert keys
        assert len(keys) <= SMALL[0], screen_text(app)


async def test_where_events_wait_is_a_line_for_each_place_with_its_time() -> None:
    slow = pictures.group("a-group-with-a-long-name", lag=123_456, lag_s=286.0, members=1, rate=1.0)
    picture = replace(pictures.healthy_picture(), groups=(slow,))
    app = monitor(picture)
    async with app.run_test(size=SMALL) as pilot:
        await pilot.pause()
        (line,) = [line for line in screen_text(app).splitlines() if "123,456" in line]
        assert line.rstrip().endswith("123,456 4 min 46 s │"), line


async def test_an_alert_that_does_not_fit_its_line_is_shown_whole_below() -> None:
    text = "edge oslo-harbour-3 offline 12 min, about 12,410 events buffered, oldest 09:14:07, disk 97 % full"
    alert = Alert(health=Health.DOWN, text=text, subject="edge:oslo-harbour-3", since_ms=pictures.now_ms())
    app = monitor(replace(pictures.healthy_picture(), alerts=(alert,)))
    async with app.run_test(size=SMALL) as pilot:
        await pilot.pause()
        assert text in " ".join(screen_text(app).split())


@pytest.mark.slow
@pytest.mark.parametrize(
    ("keys", "titles"),
    [
        ("2", ("Site", "State", "Backlog", "Complete up to", "Drains in")),
        ("7", ("Site", "Stream", "Acked", "Read", "Gaps", "Dups", "Lost")),
        ("8", ("Node", "State", "Address", "Leads", "Lagging", "Disk free")),
    ],
)
async def test_the_columns_that_matter_are_there(keys: str, titles: tuple[str, ...]) -> None:
    app = monitor(pictures.outage_picture())
    async with app.run_test(size=SMALL) as pilot:
        await pilot.press(keys)
        await pilot.pause()
        assert any(all(title in line for title in titles) for line in screen_text(app).splitlines()), screen_text(app)


@pytest.mark.parametrize(
    ("seconds", "words"), [(0.4, "0 s"), (59.9, "59 s"), (286.0, "4 min"), (7_300.0, "2 h"), (260_000.0, "3 d")]
)
def test_a_rough_span_has_one_unit(seconds: float, words: str) -> None:
    assert rough_span(seconds) == words
