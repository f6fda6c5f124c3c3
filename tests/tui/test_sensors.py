"""Tests the list of sensors and the plot of several sensors, from payloads to the screen."""

import json
from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.admin.observe.states import cluster, topic
from tests.support.waiting import until
from tests.tui import pictures
from tests.tui.driving import SMALL, feed_of, monitor, screen_text
from tests.tui.pictures import NOW_MS
from tests.tui.tail.scripted import HOSTILE, event
from tidegate_admin.observe.state.cluster import StreamTracker
from tidegate_admin.observe.state.readers import RECENT_EVENTS, recent_offsets
from tidegate_tui.events.event_text import columns_for, row_line
from tidegate_tui.events.fields import value_text
from tidegate_tui.events.plot import plot_lines
from tidegate_tui.events.sensors import HISTORY_VALUES, SensorIndex, SensorKey
from tidegate_tui.events.series import Point, RangeSeries, Track
from tidegate_tui.symbols import UNICODE
from tidegate_tui.text import plain
from tidegate_values.event import Event, StreamPartition
from tidegate_values.mappings import TopicMapping, TopicMappings

SIMULATED = {"device": "boiler", "boot": 1, "sequence": 7, "time_ms": 1, "value": 71.3, "quantity": "t", "unit": "Cel"}


def reading(payload, edge="north", device="boiler", topic="sensors/boiler", age_s=1):
    return event(payload, edge=edge, device=device, topic=topic, time_ms=NOW_MS - 1000 * age_s)


def listed(*events):
    index = SensorIndex()
    index.add(events)
    return {sensor.shown_key.label: sensor.value for sensor in index.sensors()}


def test_sensors_are_told_apart_by_site_device_topic_and_field():
    assert listed(
        reading({"c": 20}),
        reading({"c": 81, "flow": {"l_min": 4.5}}, edge="south"),
        reading({"c": 21}),
        reading({"c": 19}, device="z2m", topic="zigbee/kitchen"),
        reading("23.5", device="z2m", topic="zigbee/bath"),
        reading("open", device="door", topic="home/door"),
        reading(SIMULATED | {"quantity": "temperature"}, topic="sensors/boiler/temperature"),
        reading(b"\xff\x00"),
    ) == {
        "north boiler c": 21,
        "south boiler c": 81,
        "south boiler flow.l_min": 4.5,
        "north z2m zigbee/kitchen/c": 19,
        "north z2m zigbee/bath": 23.5,
        "north door value": "open",
        "north boiler temperature": 71.3,
    }


AMBIGUOUS = {"items": [{"pt": "oven", "reading": 181.5}, {"pt": "fan", "reading": 1462}]}
MAPPING = {"topic": "sensors/#", "records": "$.items[*]", "device": "pt", "value": "reading"}


def mapped(one):
    return replace(one, mappings=TopicMappings([TopicMapping.parse(MAPPING)]))


def plots(*events):
    """What a plot of each listed sensor gets from the same events."""
    index = SensorIndex()
    index.add(events)
    sensors = [sensor for sensor in index.sensors() if sensor.history]
    plotted = RangeSeries([sensor.key for sensor in sensors], 60_000)
    plotted.add(events, NOW_MS)
    points = zip(sensors, plotted.points(NOW_MS), strict=True)
    return {f"{one.shown_key.label} {one.unit}".strip(): [point.last for point in line] for one, line in points}


def row_text(one):
    return plain(row_line(one, (), 80, ellipsis="~")).strip()


def test_withheld_numbers_are_shown_as_such_until_a_mapping_names_their_devices():
    before, after = reading(AMBIGUOUS, age_s=9), mapped(reading(AMBIGUOUS))
    assert listed(before) == {"north boiler (withheld)": "ambiguous"}
    assert row_text(before).startswith("(numbers withheld) {")
    assert list(listed(before, after).values()) == [181.5, 1462]
    assert plots(before, after) == {"north oven sensors/boiler": [181.5], "north fan sensors/boiler": [1462]}
    assert row_text(after) == "oven/value=181.5 fan/value=1462"
    assert row_text(mapped(reading({"items": AMBIGUOUS["items"][:1]}))) == "oven: value=181.5"


def test_a_field_has_a_line_for_each_unit_and_a_failure_belongs_to_the_last_one():
    payloads = [{"value": 20, "unit": "Cel"}, {"value": 68, "unit": "degF"}, {"value": 0, "quality": "bad"}]
    events = [reading(payload, age_s=9 - age) for age, payload in enumerate(payloads)]
    assert plots(*events) == {"north boiler value Cel": [20], "north boiler value degF": [68]}
    index = SensorIndex()
    index.add(events)
    assert [(one.unit, one.value) for one in index.sensors() if one.history] == [("Cel", 20), ("degF", "bad quality")]


def test_fields_have_their_source_whatever_else_the_topic_carries():
    events = [reading({"model": "TH", "id": id_, "c": c}, age_s=9 - c) for c, id_ in enumerate((41, 41, 42, 41))]
    assert plots(*events[:2]) == {"north boiler TH,41/c": [0, 1]}
    assert plots(*events) == {"north boiler TH,41/c": [0, 1, 3], "north boiler TH,42/c": [2]}


def test_states_and_quoted_numbers_are_plotted_and_values_of_bad_quality_are_not():
    index = SensorIndex()
    index.add(map(reading, ["ON", b"off\0", {"value": "21.5"}, {"value": 0, "quality": "Bad"}]))
    sensors = {sensor.key.field: (sensor.value, sensor.history) for sensor in index.sensors()}
    assert sensors["value"] == ("bad quality", (1, 0, 21.5))


def test_a_copy_of_a_latest_value_outranks_the_backlog_until_that_has_caught_up():
    def numbered(number):
        return event({"c": number}, number=number, edge="north", device="boiler", topic="boiler")

    copy = replace(numbered(5), stream="tidegate.latest.events", device="north/boiler/boiler")
    assert listed(numbered(1), copy, numbered(2)) == {"north boiler c": 5}
    assert listed(copy, numbered(6)) == listed(numbered(6), copy) == {"north boiler c": 6}


def test_the_last_value_is_the_newest_by_its_own_time_unless_that_is_in_the_future():
    def at(age_s, level):
        return {"ts": NOW_MS // 1000 - age_s, "level": level}

    def level(*payloads):
        events = [replace(one, event_time_ms=one.receive_time_ms) for one in map(reading, payloads)]
        return listed(*events)["north boiler level"]

    assert level(at(5, 80), at(86_400, 30)) == 80
    assert level(at(5, 80), at(40 * 86_400, 30)) == level({"level": 80}, at(365 * 86_400, 30)) == 80
    assert level([at(600 * (300 - number), number) for number in range(300)]) == 299
    assert level(at(-3_600, 1), at(5, 2)) == 2
    assert level(at(5, 1), {"level": 2}) == 2


def test_a_repeat_does_not_make_a_sensor_look_fresh():
    def ages_s(*messages):
        index = SensorIndex()
        for number, (payload, headers) in enumerate(messages):
            index.add([Event.of(payload, received=NOW_MS + 1000 * number, sequence=number + 1, headers=headers)])
        return [(one.value, (one.time_ms - NOW_MS) // 1000) for one in index.sensors()]

    dated, resent = {"ts": NOW_MS - 50, "level": 1}, {"mqtt-retain": "1", "mqtt-resent": "1"}
    assert ages_s((dated, {}), (dated, {})) == ages_s(({"level": 1}, resent), ({"level": 2}, resent)) == [(1, 0)]
    assert ages_s((dated, {}), (dated | {"level": 2}, {})) == ages_s(({"level": 2}, {}), ({"level": 2}, {})) == [(2, 1)]


def test_the_index_keeps_the_most_recently_updated_sensors_and_a_short_history():
    index = SensorIndex(sensors_max=2)
    index.add(reading(value, device=device) for value in range(100) for device in "ab")
    assert not index.is_incomplete
    index.add([reading(100, device="a"), reading(1, device="c")])
    assert [(sensor.key.device, len(sensor.history)) for sensor in index.sensors()] == [("a", HISTORY_VALUES), ("c", 1)]
    assert index.is_incomplete


@given(
    st.lists(st.one_of(st.floats(), st.integers(), st.text(), st.booleans(), st.none(), st.just(10**400)), max_size=9)
)
def test_any_value_can_be_listed_and_plotted(values):
    events = [reading(json.dumps({"v": value}), age_s=9 - age) for age, value in enumerate(values)]
    index, plotted = (
        SensorIndex(),
        RangeSeries([SensorKey("north", "boiler", "sensors/boiler", "v")], 60_000),
    )
    index.add([*events, *map(reading, HOSTILE[:4])])
    plotted.add(events, NOW_MS)
    for sensor in index.sensors():
        assert value_text(sensor.value).isprintable()
        assert len(UNICODE.trend(sensor.history, 10)) == 10
    assert len(plot_lines([plotted.series[0].track()], 60, 10, ascii_only=False)) <= 10


def test_a_wrong_clock_does_not_push_other_readings_out_of_a_plot():
    plotted = RangeSeries([SensorKey("north", "boiler", "sensors/boiler", "c")], 60_000)
    plotted.add([reading({"c": c}, age_s=age_s) for c, age_s in ((1, 600), (2, 30), (3, -(10**8)), (4, 5))], NOW_MS)
    assert [point.last for point in plotted.points(NOW_MS)[0]] == [2, 4]
    assert plotted.from_the_future == 1


def test_lines_of_different_units_can_each_have_their_own_scale():
    lines = [[Point(time_ms=t, lowest=v, highest=v, last=v) for t, v in enumerate(vs)] for vs in ([1, 2], [900, 100])]

    def rows_of_the_first(**options):
        rows = [
            plain(row)
            for row in plot_lines([Track(points=one) for one in lines], 40, 9, ascii_only=True, **options)[:-1]
        ]
        return sum("1" in row.partition("|")[2] for row in rows)

    assert (rows_of_the_first(), rows_of_the_first(own_scales=True)) == (1, 8)


def test_a_row_of_tail_shows_the_site_and_the_value_at_80_columns():
    assert {"north", "value=71.3"} <= set(
        plain(row_line(reading(SIMULATED), columns_for(80), 77, ellipsis="~")).split()
    )


def test_the_list_starts_with_the_recent_events_of_every_partition():
    streams = StreamTracker()
    streams.describe(cluster(topic("events", 3)), NOW_MS)
    ends = {StreamPartition("events", 0): 10**6, StreamPartition("events", 1): 50, StreamPartition("events", 2): 0}
    streams.read(ends, {StreamPartition("events", 1): 40}, 0.0, NOW_MS)
    assert recent_offsets("events", streams, {}) == {0: 10**6 - RECENT_EVENTS + 10, 1: 40, 2: 0}
    assert recent_offsets("events", streams, {0: 999_999, 1: 60}) == {0: 999_999, 1: 60, 2: 0}


async def shows(app, *words):
    await until(
        lambda: screen_text(app),
        f"the screen shows {words}",
        every_s=0.05,
        holds=lambda text: all(word in text for word in words),
    )


@pytest.mark.slow
async def test_the_screen_reads_the_side_stream_of_latest_values():
    picture, side = pictures.healthy_picture(), "tidegate.latest.events"
    streams = (*picture.streams, replace(picture.streams[0], name=side, internal=True))
    app = monitor(replace(picture, streams=streams), first="sensors")
    copy = event({"c": 4711}, number=500, edge="north", device="north/boiler/sensors/boiler", topic="sensors/boiler")
    feed_of(app).stored += [reading({"c": 5}, age_s=3000), replace(copy, stream=side)]
    async with app.run_test(size=SMALL):
        await shows(app, "1 sensor", "711")


@pytest.mark.slow
async def test_the_screen_says_that_numbers_are_withheld_and_offers_the_command_that_says_why():
    app = monitor(pictures.healthy_picture(), first="sensors")
    feed_of(app).stored.append(reading(AMBIGUOUS))
    async with app.run_test(size=SMALL):
        await shows(app, "(withheld)", "ambiguous", "numbers withheld on 1 topic")
        assert "mapping try --topic sensors/boiler" in app.monitor_screen.selection_command()


@pytest.mark.slow
async def test_the_screen_says_that_sensors_are_in_doubt_and_shows_the_mapping():
    app = monitor(pictures.healthy_picture(), first="sensors")
    feed_of(app).stored += [reading({"id": 1 + age_s % 2, "c": 4}, age_s=age_s) for age_s in range(6, 0, -1)]
    async with app.run_test(size=SMALL) as pilot:
        await shows(app, "1 topic in doubt")
        await pilot.press("d")
        await shows(app, "--source", "'$..id'")


@pytest.mark.slow
async def test_a_user_searches_two_boilers_and_plots_them_over_an_hour():
    app = monitor(pictures.healthy_picture(), first="sensors")
    feed = feed_of(app)
    for age_s in (3000, 200, 100, 7):
        feed.stored += [
            reading({"c": 21 if age_s < 3000 else 5}, age_s=age_s),
            reading({"c": 81}, "south", age_s=age_s),
        ]
    feed.stored += [reading({"bar": 4}, device="pump", topic="pump"), reading("\x1b[2J", device="[red]\x1b")]
    async with app.run_test(size=SMALL) as pilot:
        await shows(app, "3 sensors", "Site", "Last value", "Trend", "6 s", "1 Overview", "0 Sensors")
        await pilot.press("slash", *"boil", "enter", "x", "down", "x")
        await shows(app, "2 of 3 sensors", "2 marked")
        await pilot.press("p")
        await shows(app, "Last 5 min", "1 north boiler c  last 21, min 21", "2 south boiler c  last 81")
        await pilot.press("r")
        await shows(app, "Time range")
        await pilot.press("question_mark")
        await shows(app, "Move through the list")
        await pilot.press("escape", "down", "down", "enter")
        await shows(app, "Last 1 h", "last 21, min 5")
        assert feed.histories[-1] == ("events", NOW_MS - 3_600_000)
        assert len(app.monitor_screen.export().rows) == 8


def test_a_row_says_that_the_mappings_are_unreadable_until_they_are_read():
    withheld = replace(reading({"c": 200}, age_s=9), mappings=TopicMappings(unknown={"#": "the login lacks a right"}))
    assert list(listed(withheld).values()) == ["mappings unreadable"]
    assert list(listed(withheld, reading({"c": 4})).values()) == [4]
