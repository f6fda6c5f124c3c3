"""Tests that plots draw each reading at its own time, and states and counters as their mappings declare them."""

import random
from dataclasses import replace

import pytest

from tests.support.waiting import until
from tests.tui import pictures
from tests.tui.driving import SMALL, feed_of, monitor, screen_text
from tests.tui.pictures import NOW_MS
from tests.tui.tail.scripted import event
from tidegate_tui.events.counter_steps import SORTED_READINGS
from tidegate_tui.events.plot import plot_lines, summary
from tidegate_tui.events.sensors import SensorIndex
from tidegate_tui.events.series import Period, RangeSeries, Track
from tidegate_tui.text import plain
from tidegate_values.counters import add_up, counter_of, steps_of
from tidegate_values.mappings import TopicMapping, TopicMappings
from tidegate_values.payloads import values_of

HOUR_MS = 3_600_000
WEEK_MS = 7 * 24 * HOUR_MS
FIELDS = [{"name": "state", "kind": "state"}, {"name": "m3", "kind": "counter", "wraps_at": 1000, "max_rate": "600/h"}]
MAPPINGS = TopicMappings([TopicMapping.parse({"topic": "pump", "fields": FIELDS})])


def uploaded(hours_ago, *, declared=True, **fields):
    """A reading from a logger's buffer, which arrived a second ago."""
    payload = {"ts": round(NOW_MS - hours_ago * HOUR_MS), **fields}
    one = event(payload, edge="north", device="logger", topic="pump", time_ms=NOW_MS - 1000)
    one = replace(one, event_time_ms=one.receive_time_ms)  # the edge has not read a time from the payload
    return replace(one, mappings=MAPPINGS) if declared else one


def collected(events, range_ms=WEEK_MS):
    index = SensorIndex()
    index.add(events)
    sensors = [sensor for sensor in index.sensors() if sensor.can_be_plotted]
    plotted = RangeSeries([one.key for one in sensors], range_ms, [one.kind for one in sensors])
    plotted.add(events, NOW_MS)
    return plotted


def track_of(events, range_ms=WEEK_MS, known_to_ms=0):
    (series,) = collected(events, range_ms).series
    return series.track(NOW_MS - range_ms, known_to_ms)


def test_buffered_readings_are_drawn_at_their_own_times_in_whatever_order_they_arrive():
    events = [uploaded(hours, level=level) for hours, level in ((2, 3), (96, 1), (48, 2), (2.001, 9))]
    points = track_of(events).points
    assert [round((NOW_MS - point.time_ms) / HOUR_MS) for point in points] == [96, 48, 2]
    assert [(point.highest, point.last) for point in points] == [(1, 1), (2, 2), (9, 3)]
    assert collected(events, 3 * HOUR_MS).from_before == 2


def test_every_sample_of_a_batch_is_drawn():
    batch = [{"ts": NOW_MS - hours * HOUR_MS // 2, "level": hours} for hours in range(300, 0, -1)]
    assert len(track_of([event(batch, time_ms=NOW_MS)]).points) == 300


def test_a_reading_without_a_time_is_corrected_by_the_known_error_of_the_edges_clock():
    one = event({"c": 4}, time_ms=NOW_MS + 5 * HOUR_MS, headers=[("edge-clock", b"%d" % (5 * HOUR_MS))])
    one = replace(one, event_time_ms=one.receive_time_ms)
    assert one.clock_offset_ms == 5 * HOUR_MS
    assert [point.last for point in track_of([one], 60_000).points] == [4]


def test_a_counter_is_drawn_as_its_increase_through_a_rollover_and_a_reset():
    totals = [970, 980, 990, 0, 10, 300, 310, 320, 5, 15]
    events = [uploaded(len(totals) - at, m3=total) for at, total in enumerate(totals)]
    track = track_of(events)
    assert [point.last for point in track.points] == [0, 10, 20, 30, 40, 330, 340, 350, 355, 365]
    assert summary(track, "m³") == "counter, increase 365 m³"
    undeclared = track_of([uploaded(len(totals) - at, m3=total, declared=False) for at, total in enumerate(totals)])
    assert [point.last for point in undeclared.points] == totals


@pytest.mark.parametrize(
    ("totals", "increase"),
    [([500, 511, 0, 520, 530], "30"), ([500, 511, 400, 410, 420], "unknown: max_rate does not explain 1 step")],
)
def test_the_legend_counts_across_a_false_0_and_gives_no_number_after_a_lost_save(totals, increase):
    events = [uploaded(9 - at / 10, m3=total) for at, total in enumerate(totals)]
    assert summary(track_of(events)) == f"counter, increase {increase}"


@pytest.mark.slow
def test_a_long_counter_gives_the_sdks_increase_in_bounded_memory():
    chance, total, events = random.Random(3), 0, []
    for at in range(8 * SORTED_READINGS):
        total = (total + chance.randrange(4)) % 1000
        events.append(uploaded(100 - at / 100, m3=0 if at % 701 == 700 else total))
    values = [value for one in events for value in values_of(one) if value.name == "m3"]
    steps = steps_of((value.time_ms, value.number, counter_of(value.meaning)) for value in values)
    plotted = collected(events)
    (series,) = plotted.series
    track = series.track()
    assert (track.points[-1].last, track.uncounted) == (add_up(steps, 0, NOW_MS).increase, 0)
    assert len(series._steps._readings) == SORTED_READINGS
    plotted.add([uploaded(120, m3=1)], NOW_MS)
    assert (series.too_old, series.track()) == (1, track)


@pytest.mark.parametrize(("declared", "held_hours"), [({}, 40), ({"holds_for": "26h"}, 26)])
def test_a_state_holds_until_its_next_value_or_as_declared_and_only_as_far_as_is_known(declared, held_hours):
    mappings = TopicMappings([TopicMapping.parse({"topic": "pump", "fields": [FIELDS[0] | declared]})])
    sent = [(90, "RUN"), (50, "TRIPPED"), (49.999, "STOP"), (40, None), (3, "RUN")]
    events = [replace(uploaded(hours, state=word), mappings=mappings) for hours, word in sent]
    periods = track_of(events, known_to_ms=NOW_MS - HOUR_MS).periods
    at_ms = [round(NOW_MS - hours * HOUR_MS) for hours, _ in sent]
    assert periods == [
        ("RUN", at_ms[0], at_ms[0] + held_hours * HOUR_MS),
        ("TRIPPED", at_ms[1], at_ms[1]),
        ("STOP", at_ms[2], at_ms[3]),
        ("RUN", at_ms[4], NOW_MS - HOUR_MS),
    ]


def test_a_text_that_is_not_declared_a_state_is_not_plotted():
    assert collected([uploaded(1, state="RUN", declared=False)]).series == []


def test_each_word_has_a_named_band_and_those_without_room_share_one():
    track = Track("state", periods=[Period("RUN", 0, 50), Period("[b]\x1b", 50, 50), Period("STOP", 50, 100)])

    def rows(height):
        return [plain(row) for row in plot_lines([track], 30, height, ascii_only=True)[:-1]]

    assert rows(9) == [
        "    RUN |###########          ",
        "   STOP |          ###########",
        r"[b]\x1b |          #          ",
    ]
    assert [row.partition("|")[0].strip() for row in rows(3)] == ["RUN", "(2 mor~"]


@pytest.mark.slow
async def test_an_operator_plots_a_level_a_counter_and_a_state_together():
    app = monitor(pictures.healthy_picture(), first="sensors")
    feed_of(app).stored += [
        uploaded(at / 60, level=at, m3=(1010 - 10 * at) % 1000, state="RUN" if at > 2 else "TRIPPED")
        for at in (4, 3, 2, 1)
    ]
    async with app.run_test(size=SMALL) as pilot:
        await until(lambda: "3 sensors" in screen_text(app))
        await pilot.press("x", "down", "x", "down", "x", "p")
        words = ("min 1, max 4", "counter, increase 30", "state, last TRIPPED", "3 RUN ┤", "3 TRIPPED ┤")
        await until(lambda: screen_text(app), holds=lambda text: all(word in text for word in words))
        export = app.monitor_screen.export()
        rows = [dict(zip(export.columns, row, strict=True)) for row in export.rows]
        counted = [(row["last"], row["increase"]) for row in rows if row["field"] == "m3"]
        assert counted == [(970, 0), (980, 10), (990, 20), (0, 30)]
        assert [row["state"] for row in rows if row["field"] == "state"] == ["RUN", "RUN", "TRIPPED", "TRIPPED"]


@pytest.mark.parametrize("ids", [[1, 2] * 6, [1] * 6 + [2] * 6])
def test_a_series_that_mixes_sensors_has_its_readings_and_no_figures(ids):
    payloads = [{"id": one, "level": one, "m3": at, "state": f"s{one}"} for at, one in enumerate(ids)]
    events = [replace(event(one, number=at, topic="pump"), mappings=MAPPINGS) for at, one in enumerate(payloads)]
    tracks = {one.key.field: one.track(NOW_MS - 60_000) for one in collected(events, 60_000).series}
    assert {summary(tracks[name]) for name in ("level", "m3", "state")} == {
        "no figures, because it seems to mix several sensors"
    }
    assert [point.last for point in tracks["level"].points] == ids
    (later,) = (one.track(NOW_MS - 56_000) for one in collected(events, 60_000).series if one.key.field == "level")
    assert later.is_mixed == (ids[-1] != ids[-2])
