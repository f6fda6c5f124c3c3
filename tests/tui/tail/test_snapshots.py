"""How tail, trace and integrity look after a few keys; `pytest --snapshot-update` draws them anew."""

from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any

import pytest
from textual.pilot import Pilot

from tests.support.waiting import until
from tests.tui.pictures import CORE, NOW_MS, healthy_picture, now_ms, outage_picture
from tests.tui.tail.scripted import HOSTILE, ScriptedFeed, event, readings, trace_of
from tidegate_admin.observe.state.model import LossView, Snapshot
from tidegate_tui.app import MonitorApp
from tidegate_tui.screens.tail import TailScreen
from tidegate_values.event import Event

Snap = Callable[..., bool]

LOSSES = (
    LossView(
        edge="oslo-3", stream="events", first_sequence=1_200_040, last_sequence=1_200_050, count=11,
        reason="the backlog was full: oldest dropped", at_ms=NOW_MS - 600_000,
    ),
)  # fmt: skip


def looked_at(
    snap: Snap,
    *keys: str,
    first: str = "tail",
    picture: Snapshot | None = None,
    events: Sequence[Event] = (),
    size: tuple[int, int] = (80, 24),
    **options: Any,
) -> bool:
    feed = ScriptedFeed(picture or healthy_picture())
    feed.traces = [trace_of(readings(60)[-1], group_done=False)]
    app = MonitorApp(feed, core=CORE, first=first, now_ms=now_ms, **options)

    async def give_and_press(pilot: Pilot[None]) -> None:
        await pilot.pause()
        screen = app.monitor_screen
        if events:
            assert isinstance(screen, TailScreen)
            feed.give(events)
            await until(lambda: screen.drawn_events == len(events), "the events are drawn", 300)
            await pilot.pause()
        for key in keys:
            await pilot.press(key)
            await pilot.pause()
        await pilot.pause()

    return snap(app, run_before=give_and_press, terminal_size=size)


def test_the_tail_follows(snap_compare: Snap) -> None:
    assert looked_at(snap_compare, events=readings(60))


@pytest.mark.slow
def test_the_tail_on_a_wide_terminal_with_a_plot_and_the_difference(snap_compare: Snap) -> None:
    keys = ("up", "up", "up", "d", "p", "enter")
    assert looked_at(snap_compare, *keys, events=readings(160), size=(150, 40))


@pytest.mark.slow
def test_the_tail_in_ascii_with_a_plot(snap_compare: Snap) -> None:
    assert looked_at(snap_compare, "up", "up", "up", "p", "enter", events=readings(160), ascii_only=True)


@pytest.mark.slow
def test_hostile_payloads_in_the_tail(snap_compare: Snap) -> None:
    hostile = [event(payload, number=number, device=f"hostile-{number}") for number, payload in enumerate(HOSTILE)]
    assert looked_at(snap_compare, "up", "up", "up", "up", "up", "up", "up", "up", events=hostile, size=(100, 30))


def test_headers_of_an_event(snap_compare: Snap) -> None:
    one = event({"t": 1}, headers=[("unit", b"C"), ("firmware", b"1.4.2"), ("edge", b"forged")])
    assert looked_at(snap_compare, "space", "d", "d", events=[one], size=(100, 30))


def test_choosing_a_stream(snap_compare: Snap) -> None:
    assert looked_at(snap_compare, "space", "s", events=readings(60))


@pytest.mark.slow
def test_a_cluster_without_streams(snap_compare: Snap) -> None:
    assert looked_at(snap_compare, picture=replace(healthy_picture(), streams=()))


@pytest.mark.slow
@pytest.mark.parametrize("size", [(80, 24), (120, 36)], ids=["80x24", "120x36"])
def test_a_trace_with_a_step_that_is_outstanding(snap_compare: Snap, size: tuple[int, int]) -> None:
    assert looked_at(snap_compare, "t", events=readings(60), size=size)


def test_integrity_when_all_is_well(snap_compare: Snap) -> None:
    assert looked_at(snap_compare, first="integrity")


def test_integrity_with_gaps_and_losses(snap_compare: Snap) -> None:
    outage = outage_picture()
    rows = tuple(replace(row, gaps=17) if row.edge == "hamar-1" else row for row in outage.integrity)
    assert looked_at(
        snap_compare, first="integrity", picture=replace(outage, integrity=rows, losses=LOSSES), size=(120, 36)
    )


def test_the_tail_in_a_light_theme(snap_compare: Snap) -> None:
    assert looked_at(snap_compare, "space", events=readings(60), size=(120, 30), theme="ebb")
