"""No screen presents data that it has not read as zero, none or healthy."""

import asyncio
import re
from dataclasses import replace

import pytest

from tests.support.waiting import until
from tests.tui import pictures
from tests.tui.driving import ROOMY, SMALL, feed_of, monitor, screen_text
from tidegate import Event
from tidegate_admin.observe.state.model import Freshness, Snapshot, Source
from tidegate_tui.loading import QUIET_TICKS_MAX, StreamProgress

STREAM = pictures.stream("events", 1, rate=1.0)
END = STREAM.partitions[0].high_watermark


def test_a_pause_ends_the_loading_only_after_the_stream_has_answered():
    progress = StreamProgress(STREAM)
    for _ in range(2 * QUIET_TICKS_MAX):
        progress.tick()
    progress.add([Event.of(offset=END - 2)])
    for _ in range(QUIET_TICKS_MAX):
        assert progress.is_loading
        progress.tick()
    assert not progress.is_loading


async def test_sensors_are_loading_until_the_stored_events_are_read():
    batches = asyncio.Queue()

    async def history(stream, since_ms):
        while since_ms is None:  # a plot gets nothing
            yield await batches.get()
            batches.task_done()

    async def title_after(device, offset):
        batches.put_nowait([Event.of({"c": 1}, device=device, topic=device, offset=offset, time=pictures.NOW_MS)])
        await asyncio.wait_for(batches.join(), 30)
        app.monitor_screen.redraw()
        return str(app.monitor_screen.query_one(".pane-title").content)

    app = monitor(replace(pictures.healthy_picture(), streams=(STREAM,)), first="sensors")
    feed_of(app).history = history
    async with app.run_test(size=SMALL) as pilot:
        await until(lambda: "Loading sensors" in screen_text(app))
        assert "No readings" not in screen_text(app)
        assert (await title_after("a", END - 2)).startswith("1 sensor, loading")
        assert (await title_after("b", END - 1)).startswith("2 sensors  by")
        await pilot.press("p")
        await until(lambda: "c  loading ..." in screen_text(app))


@pytest.mark.slow
async def test_every_list_tells_loading_from_unknown_and_from_empty():
    well = pictures.healthy_picture()
    unread = Snapshot(now_ms=well.now_ms, link=well.link)
    app = monitor(unread)
    async with app.run_test(size=ROOMY) as pilot:
        for key in "123578904":
            await pilot.press(key)
            await until(lambda: "Loading " in screen_text(app))
            assert not re.search(r"\b0 [a-z]|\bNo |Nothing|none|all reachable", screen_text(app)), screen_text(app)
        feed_of(app).show(replace(unread, freshness={Source.GROUPS: Freshness(error="no ACL allows it")}))
        await until(lambda: "Groups unknown" in screen_text(app) and "Not read: no ACL allows it." in screen_text(app))
        feed_of(app).show(replace(unread, freshness=well.freshness))
        await until(lambda: "0 groups" in screen_text(app) and "No group has joined" in screen_text(app))
