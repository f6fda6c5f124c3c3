"""Tests the Alarms screen, and the overview's line of open alarms."""

from datetime import UTC
from types import SimpleNamespace

import pytest

from tests.support.waiting import until
from tests.tui.driving import ROOMY, SMALL, feed_of, monitor, screen_text
from tests.tui.pictures import alarm, healthy_picture, outage_picture, with_alarms
from tidegate_alarms.mute_end import parse_end_ms
from tidegate_alarms.wording import local_time

pytestmark = pytest.mark.slow

ALARMS = (
    alarm(0),
    alarm(1, late=True, value=-14.123456789),
    alarm(2, rule="door open", topic="doors", device="gate-2", field="open", value=True, text="open is true"),
    alarm(3, rule="meter silent", topic="plant/hall-4/line-2/meters/main", value=None, text="no message for 10m"),
    alarm(6, rule="status", topic="", field="edge:oslo-3 offline", value=None, text="Edge oslo-3 is offline."),
)


async def shows(app, words):
    await until(lambda: words in "".join(strip.text for strip in app.screen._compositor.render_strips()))


@pytest.mark.parametrize(
    ("size", "keys"), [(ROOMY, ["a"]), (SMALL, ["a", "down"]), (SMALL, [])], ids=["roomy", "small", "overview"]
)
def test_an_operator_sees_the_open_alarms(snap_compare, size, keys):
    assert snap_compare(monitor(with_alarms(outage_picture(), ALARMS)), terminal_size=size, press=keys)


async def test_an_alarm_shows_its_sensors_name_its_severity_and_its_message():
    named = alarm(0, sensor_name="north-wall", severity="warning", message="Light the candles.")
    app = monitor(with_alarms(healthy_picture(), [named]))
    async with app.run_test(size=ROOMY) as pilot:
        await shows(app, "north-wall")
        await pilot.press("a")
        await shows(app, "What to do: Light the candles.")
        assert "warning" in screen_text(app)
        assert named.topic not in screen_text(app)
        await pilot.press("enter")
        await shows(app, named.topic)


async def test_unknown_is_never_shown_as_none():
    app = monitor(healthy_picture())
    async with app.run_test(size=SMALL) as pilot:
        await shows(app, "Whether an alarm is open is unknown")
        assert "Open alarms unknown" not in screen_text(app)
        feed_of(app).show(with_alarms(healthy_picture(), (), "it is stopped"))
        await shows(app, "Open alarms unknown (key a): it is stopped.")
        await pilot.press("a")
        await shows(app, "Open alarms unknown: it is stopped.")
        assert "No alarm" not in screen_text(app)
        assert "0 alarms" not in screen_text(app)
        feed_of(app).show(with_alarms(healthy_picture(), ALARMS, "it is stopped"))
        await shows(app, "last known")
        feed_of(app).show(with_alarms(healthy_picture()))
        await shows(app, "No alarm is open.")
        await until(lambda: not app.screen.query_one("#alarms-unknown").display)


@pytest.mark.parametrize(
    ("alarms", "unknown_because", "words"),
    [
        (ALARMS[:2], "", "See the 2 open alarms"),
        (ALARMS[-1:], "", "See the 1 open alarm"),  # its alert has ended, and the service has not cleared it yet
        ((), "it is stopped", "Whether an alarm is open is unknown"),
    ],
)
async def test_all_is_well_only_if_the_alarms_are_known_and_none_is_open(alarms, unknown_because, words):
    app = monitor(with_alarms(healthy_picture()))
    async with app.run_test(size=SMALL):
        await shows(app, "All is well")
        feed_of(app).show(with_alarms(healthy_picture(), alarms, unknown_because))
        await shows(app, words)
        assert "is well" not in screen_text(app)


@pytest.mark.parametrize(
    ("keys", "words"),
    [
        ("a m", "To mute an alarm,"),
        ("a u", "To unmute an alarm,"),
        ("2 r", "To restart a site's edge,"),
        ("2 enter l", "To ask a site for its log,"),
    ],
)
async def test_without_write_the_operators_keys_say_what_they_need(keys, words):
    app = monitor(with_alarms(healthy_picture(), ALARMS))
    async with app.run_test(size=ROOMY) as pilot:
        await pilot.press(*keys.split())
        (told,) = await until(lambda: [one.message for one in app._notifications])
        assert told == f"This monitor is read-only. {words} start it with --write."


async def test_a_mute_is_for_the_alarms_sensor_or_else_its_site_and_needs_the_sites_name():
    async def mute(*arguments):
        asked.append(arguments)
        return "Muted."

    async def mute_end(until):
        return local_time(parse_end_ms(until, 0, UTC), UTC)

    asked, offline, operations = [], ALARMS[-1], SimpleNamespace(mute=mute, mute_end=mute_end)
    app = monitor(with_alarms(healthy_picture(), [ALARMS[0], offline]), write=True, operations=operations)
    async with app.run_test(size=ROOMY) as pilot:
        await pilot.press("a", "m", *"2h", "enter")
        await shows(app, "Nobody will be notified")
        await pilot.press("escape")
        await pilot.press("m", *"soon", "tab", *"ice", "enter")
        await shows(app, "'soon' is not a time.")
        await pilot.press(*"1d", "enter")
        await shows(app, "Until: 1970-01-02 00:00")
        await pilot.press(*ALARMS[0].site, "enter")
        await pilot.press("down", "m", *"3h", "enter")
        await shows(app, f"any alarm of the whole site {offline.site}")
        await pilot.press(*offline.site, "enter")
        await until(lambda: len(asked) == 2)
        assert asked == [(ALARMS[0].site, ALARMS[0].sensor, "1d", "ice"), (offline.site, None, "3h", "")]


async def test_the_overview_has_the_services_own_problems_and_repeats_no_alert():
    unmatched = alarm(9, rule="status", topic="", field="rule:door matches nothing")
    app = monitor(with_alarms(healthy_picture(), [ALARMS[-1], unmatched]))
    async with app.run_test(size=SMALL):
        await shows(app, "1 open alarm (key a): rule:door matches nothing")


async def test_the_overview_does_not_repeat_what_the_topic_says():
    hot = alarm(0, rule="hot", site="a", topic="s/boiler-1/temperature", device="boiler-1,temperature")
    app = monitor(with_alarms(healthy_picture(), [hot]))
    async with app.run_test(size=SMALL):
        await shows(app, "hot at a s/boiler-1/temperature")
        assert screen_text(app).count("boiler-1") == 1


async def test_a_failed_probe_is_shown_with_its_sensor_and_its_mute():
    problem = "core temperature has no usable value"
    probe = alarm(0, rule="status", site="a", topic="ovens/1", field=problem, text=problem, muted_until_ms=2 * 10**12)
    app = monitor(with_alarms(healthy_picture(), [probe]))
    async with app.run_test(size=ROOMY) as pilot:
        await shows(app, f"{problem} at a ovens/1 (muted)")
        await pilot.press("a")
        await shows(app, f"Muted until 2033-05-18 03:33:20 UTC. a ovens/1: {problem}")
        await shows(app, "muted: status")


async def test_a_devices_text_stays_text():
    text = "[/b]\x1b[2J\u202e"
    odd = alarm(0, began_ms=2**62, **dict.fromkeys(("rule", "site", "topic", "device", "field", "value", "text"), text))
    app = monitor(with_alarms(healthy_picture(), [odd]))
    async with app.run_test(size=SMALL) as pilot:
        for key, words in ("1", "1 open alarm "), ("a", "Began UTC"), ("enter", "Esc closes"):
            await pilot.press(key)
            await shows(app, words)
            assert r"[/b]\x1b[2J\u202e" in screen_text(app)
            assert not {"\x1b", "\u202e"} & set(screen_text(app))


async def test_one_of_10_000_alarms_is_found_and_exported():
    picture = with_alarms(healthy_picture(), [alarm(number) for number in range(10_000)])
    app = monitor(picture)
    async with app.run_test(size=SMALL) as pilot:
        await shows(app, "10,000 open alarms")
        await pilot.press("a")
        await shows(app, "10,000 alarms")
        rows = app.screen.table.rows
        feed_of(app).show(picture)
        assert app.screen.table.rows is rows, "a snapshot with the same alarms sorts nothing"
        await pilot.press("slash", *"9876", "space", "a", "enter")
        await shows(app, "1 of 10,000 alarms")
        assert app.screen.table.filter_text == "9876 a"
        export = app.screen.export()
        assert [dict(zip(export.columns, row, strict=True)) for row in export.rows] == [alarm(9876).model_dump()]
