"""Tests every screen at 80x24 with a large gateway's long names and large numbers."""

import re
from dataclasses import fields, is_dataclass, replace

import pytest

from tests.support.waiting import until
from tests.tui import pictures
from tests.tui.driving import SMALL, monitor
from tests.tui.tail.scripted import ScriptedFeed, event, trace_of
from tidegate_admin.observe.state.commands import CommandTracker
from tidegate_admin.observe.state.model import LossView
from tidegate_tui.app import MonitorApp
from tidegate_tui.navigation import SCREENS
from tidegate_tui.widgets.table import LiveTable
from tidegate_wire.uplink.commands import COMMANDS_STREAM, Command

pytestmark = pytest.mark.slow

SITE, DEVICE, STREAM = "water-treatment-oslo-3", "circulation-pump-0417", "vibration.line-2.raw"
TOPIC = f"plant/hall-4/{DEVICE}/state"
NAMES = {site: f"water-treatment-{site}" for site in pictures.SITES} | {
    "events": STREAM,
    "alarms": "events",  # the stream of READING
    "dashboards": "maintenance-dashboards",
    "bridge-a": "bridge-frankfurt-zone-a",
    "10.4.0.11:9092": "core-1.plant.example.com:9093",
}
COUNTS = re.compile(r"(.*_)?events|stored|freed|acknowledged|committed|buffered|read|high_watermark|.*_sequence")
READING = event({"bearing_temperature": 1071.25}, edge=SITE, device=DEVICE, topic=TOPIC)


def enlarged(value, name=""):
    if is_dataclass(value):
        return replace(value, **{one.name: enlarged(getattr(value, one.name), one.name) for one in fields(value)})
    if type(value) is tuple:
        return tuple(enlarged(one, name) for one in value)
    if isinstance(value, dict):
        return {enlarged(key): one for key, one in value.items()}
    if isinstance(value, str):
        return NAMES.get(value, value)
    if isinstance(value, int) and COUNTS.fullmatch(name):
        return value * 10_007
    return value * 101 if value and name.endswith(("_per_s", "history")) else value


def large_gateway():
    commands = CommandTracker()
    command = Command(edge=SITE, device=DEVICE, id="1", payload=b'{"open":true}', time_ms=pictures.NOW_MS - 95_000)
    commands.take(COMMANDS_STREAM, 0, command.time_ms, SITE, command.encode())
    loss = LossView(
        edge=SITE, stream=STREAM, first_sequence=1_200_040, last_sequence=1_200_050, count=1_234_567,
        reason="the backlog was full", at_ms=pictures.NOW_MS,
    )  # fmt: skip
    picture = enlarged(replace(pictures.outage_picture(), commands=commands.views(), losses=(loss,)))
    alarm = pictures.alarm(0, rule="bearing too warm", site=SITE, topic=TOPIC, device=DEVICE, value=1071.25)
    feed = ScriptedFeed(pictures.with_alarms(picture, [alarm]))
    feed.traces = [trace_of(READING)]
    feed.stored = [READING]
    feed.give([READING])
    return MonitorApp(feed, core=pictures.CORE, now_ms=pictures.now_ms)


SHOWN = {
    "1": ("oslo-3  ✖ offline  124.2 M", "│147.3 M "),
    "2": (SITE, "Drains in"),
    "2 enter": ("124.2 M, 1.7 MiB, 0 % full", "12.5 G in core", STREAM),
    "3": (STREAM, "121 k/s"),
    "3 enter": ("18,012,600,000",),
    "4": ("maintenance-dashboards",),
    "4 enter": ("18,011,699,370",),
    "5": ("wat…oslo-3", "bearing_temperature=107…", "1071.25"),
    "6": ("sent in a batch of 14 events",),
    "7": ("the backlog was full", "Lost"),
    "8": ("core-1.plant.example.com:9093", "Disk free", "34 min"),
    "9": ('{"open":true}',),
    "0": ("1071.25",),
    "a": ("bearing too warm",),
}
"""What each screen must show, by the keys that open it."""


async def shows(app, *texts):
    def is_shown():
        screen = "".join(strip.text for strip in app.screen._compositor.render_strips())
        return all(text in screen for text in texts)

    await until(is_shown)


def assert_nothing_is_clipped(table):
    """Titles, states and numbers are whole. A name is whole, or keeps both of its ends."""
    header, *lines = (
        table.render_line(y).text[: table.scrollable_content_region.width] for y in range(table.size.height)
    )
    assert table.visible_rows
    for index, column in enumerate(table.columns):
        if column.rank and not table.width_of(column.name):
            continue
        assert column.title in header
        for row, line in zip(table.visible_rows, lines, strict=False):
            text = row.cells[index].text
            if text not in line and not column.is_elastic:
                assert column.grows, (text, line)
                assert re.search(rf"{re.escape(text[:4])}\S*…\S*{re.escape(text[-9:])}", line), (text, line)


@pytest.mark.parametrize("keys", sorted({*SHOWN, *(screen.key for screen in SCREENS)}))
async def test_no_column_is_clipped(keys):
    app = large_gateway()
    async with app.run_test(size=SMALL) as pilot:
        if keys == "6":  # a trace starts from an event in the tail
            await pilot.press("5")
            await shows(app, "1071.25")
            await pilot.press("t")
        else:
            await pilot.press(*keys.split())
        await shows(app, *SHOWN[keys])
        await pilot.pause()
        for table in app.screen.query(LiveTable):
            assert_nothing_is_clipped(table)


async def test_a_long_name_gets_its_room_when_it_scrolls_into_view():
    names = *(f"site-{number}" for number in range(50)), "water-treatment-drammen-1"
    app = monitor(replace(pictures.healthy_picture(), edges=tuple(map(pictures.edge, names))))
    async with app.run_test(size=SMALL) as pilot:
        await pilot.press("2", "end")
        await shows(app, names[-1])
