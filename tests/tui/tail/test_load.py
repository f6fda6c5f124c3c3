"""5,000 events a second: what is kept and what is drawn stays bounded, and the keyboard stays responsive.

The tests check counts and not times. `python -m bench monitor` measures the speed.
"""

import asyncio
import time
from dataclasses import replace
from itertools import pairwise

import pytest
from textual.strip import Strip

from tests.tui.tail.scripted import readings
from tests.tui.tail.stage import stage
from tidegate_tui.events.difference import REMEMBERED_BYTES_MAX
from tidegate_tui.events.filter import EventFilter
from tidegate_tui.events.sensors import SensorKey
from tidegate_tui.events.series import SLOTS_MAX, SensorSeries
from tidegate_tui.events.tail_state import BYTES_MAX, EVENTS_MAX, ROW_BYTES
from tidegate_tui.screens.reading import EVENTS_A_TURN
from tidegate_tui.screens.tail import DRAWS_PER_S
from tidegate_tui.widgets.tail import EventList

RATE_HZ = 5_000
SECONDS = 3
BATCH = 100
KEYS = ("d", "up", "down", "space", "d", "pageup", "space", "d")


@pytest.fixture
def lines_drawn(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """The lines of the list that were drawn, by their place on the screen."""
    drawn: list[int] = []
    draw = EventList.render_line

    def counted(self: EventList, y: int) -> Strip:
        drawn.append(y)
        return draw(self, y)

    monkeypatch.setattr(EventList, "render_line", counted)
    return drawn


@pytest.mark.slow
@pytest.mark.parametrize("wanted", ["", "temperature > 75 and /ok|alarm/"])
async def test_at_full_rate_buffers_and_drawing_are_bounded(lines_drawn: list[int], wanted: str) -> None:
    async with stage(size=(120, 40)) as on:
        tail = on.tail
        tail.state.set_filter(EventFilter(wanted))
        *_, boiler = readings(4)
        tail.state.plot(SensorSeries(SensorKey(boiler.edge, boiler.device, boiler.topic, "temperature")))
        lines_drawn.clear()
        started_s = time.monotonic()
        batches = RATE_HZ * SECONDS // BATCH
        for number in range(batches):
            on.feed.give(readings(BATCH, first=BATCH * number))
            if number % (batches // len(KEYS)) == 0:
                await on.pilot.press(KEYS[number * len(KEYS) // batches])
            await asyncio.sleep(max(0.0, started_s + number * BATCH / RATE_HZ - time.monotonic()))
        await on.until(lambda: tail.state.seen == RATE_HZ * SECONDS)
        elapsed_s = time.monotonic() - started_s

        assert len(tail.state.followed) <= EVENTS_MAX
        assert tail.state.held_bytes <= BYTES_MAX + REMEMBERED_BYTES_MAX
        assert tail.state.series is not None
        assert 0 < len(tail.state.series) <= 2 * SLOTS_MAX
        draws = elapsed_s * DRAWS_PER_S + 4 * len(KEYS) + 5
        assert len(lines_drawn) <= draws * on.app.size.height


@pytest.mark.slow
async def test_a_line_costs_the_same_however_much_is_kept(lines_drawn: list[int]) -> None:
    async with stage() as on:
        await on.give(*readings(50))
        lines_drawn.clear()
        await on.give(*readings(1, first=50))
        few = len(lines_drawn)
        await on.give(*readings(EVENTS_MAX, first=51))
        lines_drawn.clear()
        await on.give(*readings(1, first=60_000))
        assert len(lines_drawn) <= few + 2 * on.tail.query_one(EventList).size.height


@pytest.mark.slow
async def test_a_flood_in_one_piece_leaves_turns_to_the_keyboard() -> None:
    async with stage() as on:
        seen_between: list[int] = []

        async def watch() -> None:
            while on.tail.state.seen < 20_000:
                seen_between.append(on.tail.state.seen)
                await asyncio.sleep(0)

        watching = asyncio.ensure_future(watch())
        on.feed.give(readings(20_000))
        await on.until(lambda: on.tail.state.seen == 20_000)
        await watching
        steps = [later - earlier for earlier, later in pairwise(seen_between)]
        assert max(steps) <= EVENTS_A_TURN


async def test_large_payloads_are_held_by_their_bytes() -> None:
    async with stage() as on:
        one = readings(1)[0]
        large = [replace(one, payload=bytes(1_000_000), device=f"d{number}") for number in range(100)]
        await on.give(*large)
        assert on.tail.state.held_bytes <= BYTES_MAX
        assert 10 < len(on.tail.state.followed) < 40
        assert len(on.tail.state.followed) * (1_000_000 + ROW_BYTES) <= BYTES_MAX


@pytest.mark.slow
async def test_holding_a_full_list_and_letting_it_go_lays_nothing_out_anew() -> None:
    async with stage() as on:
        await on.give(*readings(EVENTS_MAX + 1))
        await on.press("space", "space")
        laid_out: list[object] = []
        on.tail.screen_layout_refresh_signal.subscribe(on.tail, laid_out.append)
        await on.press("space")
        await on.until("FROZEN")
        await on.press("space")
        await on.until(" live")
        assert laid_out == []
