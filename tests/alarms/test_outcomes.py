"""Each covered sensor is judged or reported, and each alarm has a recipient. Times are in minutes."""

import re
import subprocess
import sys
from dataclasses import replace

import pytest

from tests.alarms.rig import DOOR, MINUTE_MS, SILENT, WARM, Rig, at
from tidegate_alarms.messages import compose
from tidegate_alarms.mutes import Mute, Retirement
from tidegate_alarms.notices import about_destinations, about_outages, about_rules, for_status
from tidegate_alarms.problems import Problem, Problems
from tidegate_alarms.settings import AlarmSettings, Offline
from tidegate_alarms.wording import describe

LEAK = {"name": "leak", "topic": "freezers/+", "field": "leak", "state": True}
FIRST, SECOND = "rule:warm is not applied", "rule:warm is not applied (2)"


@pytest.mark.parametrize(
    ("rule", "alarming", "other", "why"),
    [
        (LEAK, True, "wet", "it sends 'wet', which the rule does not list"),
        (LEAK | {"state": "wet", "normal": "dry"}, "wet", True, "it sends true, which the rule does not list"),
        (LEAK | {"state": "wet", "normal": "dry"}, "wet", "-1", "it sends '-1', which the rule does not list"),
        (LEAK | {"state": "wet", "normal": "dry"}, "wet", "E01", "it sends 'E01', which the rule does not list"),
        (LEAK | {"normal": False}, True, 255, "it sends 255, which the rule does not list"),
    ],
)
def test_a_value_that_the_rule_cannot_judge_clears_nothing_and_is_reported(rule, alarming, other, why):
    rig = Rig(rule)
    for minute, value in enumerate([alarming, other, other]):
        rig.send(minute, {"leak": value})
        rig.restart()
    assert (rig.open(), rig.rows()) == (["leak"], {("leak", "freezers/1"): f"alarm: {why}"})
    assert list(rig.notices().values()) == [f"The rule 'leak' can't judge 1 sensor. freezers/1 at shop: {why}."]
    rig.send(3, {"leak": alarming})
    assert rig.notices() == {}


@pytest.mark.parametrize(("state", "other"), [("open", "closed"), ("ON", "off"), ("open", 0)])
def test_without_normal_the_opposite_clears_and_the_clear_names_it(state, other):
    rig = Rig(LEAK | {"state": state})
    rig.send(0, {"leak": state})
    rig.send(1, {"leak": other})
    assert (rig.alarms(), rig.notices()) == ([(0, 0, 1)], {})
    assert ("(then 0)" if other == 0 else f"(ended by the word {other})") in describe(rig.records()[-1])


@pytest.mark.parametrize("word", ["unknown", "error", "offline", ""])
def test_a_word_that_the_rule_calls_normal_is_no_failed_probe(word):
    rig = Rig(LEAK | {"state": "wet", "normal": [word]})
    rig.send(0, {"leak": "wet"})
    rig.send(1, {"leak": word})
    rig.advance(100)
    assert rig.alarms() == [(0, 0, 1)]


def test_an_unknown_word_interrupts_clear_after():
    rig = Rig(LEAK | {"state": "wet", "normal": "dry", "clear_after": "5m"})
    for minute, word in [(0, "wet"), (1, "dry"), (2, "E01"), (20, "dry")]:
        rig.send(minute, {"leak": word})
    rig.advance(30)
    assert rig.alarms() == [(0, 0, 20)]


@pytest.mark.parametrize("others", [[], [SILENT]])
@pytest.mark.parametrize("field", ["celsius", "cel*"])
def test_a_sensor_that_has_never_sent_the_field_is_reported_until_it_does(others, field):
    rig = Rig(WARM | {"field": field}, *others)
    rig.send(0, -20)
    rig.send(0, {"temp": -5}, topic="freezers/2")
    rig.restart()
    why = f"it has never sent a value for {field}, but sends 'temp'"
    assert rig.notices() == {FIRST: f"The rule 'warm' can't judge 1 sensor. freezers/2 at shop: {why}."}
    rig.send(1, -20, topic="freezers/2")
    rig.send(2, {"temp": -5}, topic="freezers/2")
    assert (rig.notices(), rig.rows()["warm", "freezers/2"]) == ({}, "normal")


@pytest.mark.parametrize(
    ("rule", "payload", "fields"),
    [
        (WARM | {"field_required": False}, {"temp": 1}, {}),
        (WARM | {"exclude": "freezers/2"}, {"temp": 1}, {}),
        (WARM, {"method": "NotifyStatus", "params": {"total": 1}}, {}),
        (WARM, "offline", {"headers": {"mqtt-will": "1"}}),
        (WARM | {"field": "*"}, {"celsius": -20, "mode": "eco"}, {}),
        (WARM | {"above": None, "state": ["sos", 9], "momentary": True, "for": None}, {"celsius": None}, {}),
    ],
)
def test_what_is_exempt_gives_no_notice(rule, payload, fields):
    rig = Rig(rule)
    rig.send(0, -20)
    rig.send(0, payload, topic="freezers/2", **fields)
    assert rig.notices() == {}


def test_each_sensor_is_reported_once_and_an_open_notice_hides_no_later_one():
    rig = Rig(WARM)
    for number in range(30):
        rig.send(0, {"temp": 1}, topic=f"freezers/{number}", edge=f"shop-{number % 3}")
    (problem,) = about_rules(rig.table())
    assert (problem.key, problem.sensor_count, len(problem.sensors), len(problem.sites)) == (FIRST, 30, 20, 3)
    rig.restart()
    assert list(rig.notices(open_keys={FIRST})) == [FIRST]
    rig.send(1, {"celsius": "cold"})
    assert "1 sensor. freezers/1 at shop: it sends 'cold'" in rig.notices(open_keys={FIRST})[SECOND]
    rig.engine.retire([Retirement(site=f"shop-{number}", time_ms=at(2)) for number in range(3)])
    rig.send(3, {"temp": 1}, topic="freezers/0", edge="shop-0")
    assert list(rig.notices(open_keys={FIRST, SECOND})) == [SECOND]


def test_a_site_with_its_own_destination_gets_a_notice_that_names_no_other():
    rig = Rig(WARM)
    for site in "abc":
        rig.send(0, {"temp": 1}, edge=site)
    problems = about_rules(rig.table({"sites": "a"}, {"rules": "status"}))
    assert [(one.site, one.sites) for one in problems] == [("a", ("a",)), ("", ("b", "c"))]


def test_a_notice_keeps_its_sensors_when_the_destinations_change_or_an_earlier_notice_clears():
    rig, local = Rig(WARM), f"alarms:shop {FIRST}"
    rig.send(0, {"temp": 1})
    assert list(rig.notices({"sites": "shop"})) == list(rig.notices({}, open_keys={local})) == [local]
    rig.send(1, {"temp": 1}, topic="freezers/2")
    assert list(rig.notices({"sites": "shop"}, open_keys={local})) == [local, f"{local} (2)"]
    rig.send(2, -20)
    assert list(rig.notices({"sites": "shop"})) == [f"{local} (2)"]


def test_a_muted_sensor_is_reported_when_its_mute_ends():
    rig = Rig(WARM)
    for number in (1, 2):
        rig.send(0, {"temp": 1}, topic=f"freezers/{number}")
    muted = replace(rig.table(), mutes=[Mute(site="shop", sensor="freezers/1", from_ms=0, until_ms=at(9))])
    assert [one.sensors for one in about_rules(muted)] == [("freezers/2 at shop",)]
    assert "freezers/1 at shop" in rig.notices(open_keys={FIRST})[SECOND]


def test_the_notices_of_many_rules_keep_their_reasons_in_one_message():
    rig = Rig(*(WARM | {"name": f"rule {number}"} for number in range(5)))
    rig.send(0, {"temp": 1})
    body = compose(Problems(0).update(about_rules(rig.table()), [], at(1), bool), 1800).body
    assert body.count("freezers/1 at shop: it has never sent") == 5


@pytest.mark.parametrize("payload", [-20, {"temp": 1}])
def test_the_last_sensor_of_a_rule_is_forgotten_with_an_alarm(payload):
    rig = Rig(WARM)
    rig.send(0, payload)
    rig.advance(200_000)
    assert re.match("ALARM, now closed: .* is no longer watched at shop, freezers/1", compose(rig.records(), 900).title)
    assert rig.records()[0].unapplied_rules == ("warm",)
    assert ["they have 'celsius'" in text for text in rig.notices().values()] == [False]


def test_sensors_without_the_field_leave_room_for_the_others():
    rig = Rig(WARM, series_max=20)
    for number in range(50):
        rig.send(0, {"temp": 1}, topic=f"freezers/odd-{number}")
    rig.send(0, -9)
    rig.advance(10)
    assert (rig.open(), rig.engine.full_sites, list(rig.notices())) == (["warm"], set(), [FIRST])


def test_a_corrected_field_ends_the_notice():
    rig, replay = Rig(WARM), Rig(WARM | {"field": "temp"})
    for one in (rig, replay):
        one.send(0, {"temp": -20})
    rig.restart(*replay.rules)
    rig.engine.load(replay.engine.state())
    assert (rig.notices(), rig.rows()) == ({}, {("warm", "freezers/1"): "normal"})


@pytest.mark.parametrize(
    "condition",
    [{"state": True}, {"above": 5}, {"above": 5, "field_required": False}, {"rises_by": 5, "within": "1h"}],
    ids=str,
)
def test_no_sensor_is_forgotten_without_a_message(condition):
    rig = Rig({"name": "leak", "topic": "freezers/+", "field": "*"} | condition)
    rig.send(0, {"leak": False, "other": 0})
    rig.advance(200_000)
    assert [(one.state, one.topic, one.unapplied_rules) for one in rig.records()] == [
        (state, "freezers/1", ("leak",)) for state in ("raised", "cleared")
    ]
    assert ("is no longer watched" in rig.records()[0].text, rig.engine.series_count) == (True, 0)


def test_a_required_state_that_stops_is_reported_after_a_day():
    rig = Rig(LEAK | {"field_required": True})
    rig.send(0, {"leak": False})
    rig.advance(2000)
    assert rig.alarms() == [(0, 1440, None)]


def test_the_rows_say_what_each_rule_makes_of_each_sensor():
    rig = Rig(WARM, SILENT)
    rig.send(0, -20, topic="freezers/dead")
    rig.send(20, -9, topic="freezers/warm")
    for name, payload in {"cold": -20, "warming": -9, "broken": {"celsius": None}}.items():
        rig.send(35, payload, topic=f"freezers/{name}")
    rig.advance(36)
    assert {sensor[9:]: state for (rule, sensor), state in rig.rows().items() if rule == "warm"} == {
        "dead": "not judged: it is silent",
        "warm": "alarm",
        "cold": "normal",
        "warming": "pending",
        "broken": "not judged: it has no usable value: it is null",
    }


def test_an_open_alarm_gets_its_latest_value_and_its_recipients():
    rig = Rig(WARM)
    for minute, celsius in [(0, -9), (10, -9), (11, -4), (12, None)]:
        rig.send(minute, {"celsius": celsius})
    (alarm,) = rig.records()
    (news,) = rig.table({"name": "cook"}, {"rules": "status"}, {}).news([alarm]).values()
    assert describe(alarm.model_copy(update=news)).startswith(
        "ALARM: warm at shop. freezers/1: celsius is above -15 (last value -4 at 2026-09-21 14:24:20 UTC). "
        "It is not judged now: it has no usable value: it is null."
    )
    assert news["recipients"] == ("cook", "destination 3")


def test_rules_and_sites_without_a_destination_are_reported():
    def texts(*destinations):
        table = rig.table(*destinations, labels={"shop-1": {"region": "north"}})
        return [one.text for one in about_destinations(table, ["shop-1", "shop-2", "office"])]

    rig = Rig(WARM)
    for site in ("shop-1", "shop-2"):
        rig.send(0, -20, edge=site)
    assert (
        texts({"labels": {"region": "north"}}, {"sites": "shop-2"}) == texts({"sites": "shop-2"}, {}) == texts() == []
    )
    assert texts({"sites": "shop-1"}, {"rules": "status", "name": "ops"}) == [
        "No destination asks for the alarms of 'warm' at shop-2. They go to ops instead."
    ]
    assert texts({"labels": {"region": "nort"}}, {"sites": "shop-2"}) == [
        "Destination 1 gets the alarms of no site.",
        "No destination asks for the alarms of 'warm' at shop-1. Nobody gets them.",
        "Nobody gets some alarms of 1 site, which `tidegate status` names.",
    ]
    assert texts({"sites": ["shop-*", "ofice"]}) == ["Destination 1 names sites that do not exist: ofice."]


@pytest.mark.parametrize(
    ("destinations", "instead"),
    [
        ([], "Nobody gets them."),
        ([{"sites": "x"}], "Nobody gets them."),
        ([{"rules": "status"}], "They go to"),
        ([{}], ""),
    ],
)
def test_status_shows_an_alarm_that_no_destination_asks_for(destinations, instead):
    rig = Rig(DOOR)
    rig.send(0, "open")
    texts = list(for_status(rig.table(*destinations), rig.records()).values())
    assert [instead in one and "freezers/1 at shop (door)" in one for one in texts] == [True] * bool(instead)


@pytest.mark.parametrize("has_bridge_start", [False, True])
@pytest.mark.parametrize(("site", "minutes"), [("kiosk", 14 * 60), ("bank", 1), ("plant", 5)])
def test_a_site_may_be_offline_as_long_as_its_table_says_also_across_a_restart(site, minutes, has_bridge_start):
    settings = AlarmSettings(
        core=["127.0.0.1:1"], offline=[{"labels": {"hours": "day"}, "for": "14h"}, {"sites": "[kb]*", "for": "1m"}]
    )
    allowed_ms = settings.offline_ms(site, {"hours": "day"} if site == "kiosk" else {})
    found = [
        Problem("offline", "", site, at(0), reachable_ms=at(-60) if has_bridge_start else None, allowed_ms=allowed_ms)
    ]
    for minute in range(15 * 60):
        if minute % 600 == 0:
            problems = Problems(5 * MINUTE_MS)
        if problems.update(found, [], at(minute), bool):
            break
    assert minute == minutes


def test_an_offline_table_that_fits_no_site_is_reported():
    tables = [Offline.model_validate({"labels": {"hours": word}, "for": "14h"}) for word in ("day", "dya")]
    problems = about_outages(tables, Rig(WARM).table(labels={"shop": {"hours": "day"}}), ["shop"])
    assert [one.text for one in problems] == ["The [[offline]] table 2 fits no site."]


def test_the_engine_and_its_table_need_neither_kafka_nor_apprise():
    code = "import sys, tidegate_alarms.engine, tidegate_alarms.notices; print(*sys.modules)"
    modules = subprocess.check_output([sys.executable, "-c", code], text=True).split()
    assert {"confluent_kafka", "apprise", "requests"}.isdisjoint(modules)
