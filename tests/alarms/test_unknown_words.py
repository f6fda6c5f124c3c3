"""Only a declared word, or a boolean's opposite, is normal or turns a guard off."""

import random
from collections import Counter

import pytest
from pydantic import ValidationError

from tests.alarms.rig import Rig, at
from tidegate_alarms.episodes import REPLACED
from tidegate_alarms.incomplete import incomplete_parts, remedy
from tidegate_alarms.messages import compose
from tidegate_alarms.notices import about_rules
from tidegate_alarms.rules import Rule

WET = {"name": "wet", "topic": "freezers/+", "field": "state", "state": "wet"}
DRY = {"name": "dry", "topic": "freezers/+", "field": "flow", "below": 1, "for": "5m"}
DRY |= {"while": {"field": "state", "state": "RUN"}}
HELP = WET | {"state": "sos", "momentary": True}


def say(rig, *words, start=0, **fields):
    for minute, word in enumerate(words, start):
        rig.send(minute, {"state": word}, **fields)
    rig.advance(start + len(words) - 0.5)
    return rig


@pytest.mark.parametrize(
    ("settings", "normal", "unknown", "is_complete"),
    [
        ({"state": "wet"}, [], ["dry", "E01", "flooded", "", "off", False, 0], False),
        ({"state": "wet", "normal": ["dry", ""]}, ["DRY", ""], ["E01", "flooded", False], True),
        ({"state": True}, [False, "OFF", 0], [2, 255, -1, "E01", "dry", ""], True),
        ({"state": False}, [True, 1], [2, "E01"], True),
        ({"state": 1}, [0, "0"], [2], True),
        ({"state": "open"}, ["closed", 0], ["jammed", "close", 2], True),
        ({"state": ["open", "jammed"]}, ["closed"], ["E01"], True),
        ({"state": ["open", 2]}, ["closed"], [3], True),
        ({"state": ["open", "closed"]}, [], ["ajar"], False),
        ({"state": [True, "wet"], "normal": "dry"}, [False, "dry"], ["E01"], True),
        ({"state": 3}, [], [0, 1, 2, 255], False),
        ({"state": [1, 2]}, [], [0, 3], False),
        ({"state": 1, "normal": 2}, [2, "2"], [0, 3], True),
    ],
    ids=str,
)
def test_which_states_clear_an_alarm(settings, normal, unknown, is_complete):
    alarming = settings["state"][0] if isinstance(settings["state"], list) else settings["state"]
    for word in [*normal, *unknown]:
        rig = say(Rig(WET | settings), alarming, word, word)
        assert rig.alarms(rule="wet") == [(0, 0, 1 if word in normal else None)], word
        assert ("rule:wet is incomplete" not in rig.notices()) == is_complete
        assert word in normal or "alarm: " in rig.rows()["wet", "freezers/1"]


@pytest.mark.parametrize(("state", "other"), [("wet", "dry"), (3, 0), ("open", "close"), ("sos", ""), ("sos", None)])
def test_each_return_raises_a_new_alarm_before_the_old_one_is_closed(state, other):
    rig = say(Rig(WET | {"state": state}), state, state, other, other, state, state)
    first, second, closing = rig.records()
    assert (second.state, second.began_ms, second.id == first.id) == ("raised", at(4), False)
    assert (closing.id, closing.state, closing.ended_ms, closing.reason) == (first.id, "cleared", None, REPLACED)


@pytest.mark.parametrize(
    ("settings", "other"), [({"normal": "dry"}, "E01"), ({"state": True}, 255), ({}, "unavailable")], ids=str
)
def test_what_cannot_be_the_normal_state_neither_renews_nor_delays_an_alarm(settings, other):
    word = settings.get("state", "wet")
    rig = say(Rig(WET | settings | {"for": "2m"}), word, other, other, word, other, word, word, word)
    assert rig.alarms(rule="wet") == [(0, 2, None)]


@pytest.mark.parametrize("seed", range(40))
@pytest.mark.parametrize("is_guard", [False, True])
def test_an_incomplete_rule_raises_what_the_complete_one_does_and_always_has_one_alarm_open(seed, is_guard):
    choose = random.Random(seed)
    rule = (DRY if is_guard else WET) | {"for": choose.choice([None, "3m", "7m"])}
    completion = {"while": DRY["while"] | {"off": "STOP"}} if is_guard else {"normal": "dry"}
    words = ("RUN", "STOP") if is_guard else ("wet", "dry")
    complete, steady, restarted = Rig(rule | completion), Rig(rule), Rig(rule)
    minute = 0
    for _ in range(60):
        minute += choose.choice([2, 2, 4, 10])
        payload = {"state": choose.choice(words), "flow": 0}
        for rig in (complete, steady, restarted):
            rig.send(minute, payload)
        if choose.random() < 0.5:
            for rig in (complete, steady, restarted):
                rig.advance(minute + 0.5)
            restarted.restart(minute=minute)
    for rig in (complete, steady, restarted):
        rig.advance(minute + 20)
    assert complete.alarms()
    assert steady.alarms() == [(began, raised, None) for began, raised, _ in complete.alarms()]
    assert [(one.id, one.state) for one in restarted.records()] == [(one.id, one.state) for one in steady.records()]
    states = [one.state for one in steady.records()]
    assert states == ["raised", *["raised", "cleared"] * (len(complete.alarms()) - 1)]


def test_a_pump_gets_no_alarm_for_the_time_in_which_it_stood():
    rig = Rig(DRY)
    for minute, state, flow in [(0, "RUN", 9), (10, "RUN", 0), (11, "STOP", 0), (100, "RUN", 0), (102, "RUN", 9)]:
        rig.send(minute, {"state": state, "flow": flow})
        rig.advance(minute + 0.5)
    assert rig.alarms() == []


def test_a_normal_value_clears_the_alarm_once_the_guard_is_back():
    rig = Rig(DRY)
    for minute, state, flow in [(0, "RUN", 0), (10, "E01", 0), (20, "E01", 9), (30, "RUN", 0), (32, "RUN", 9)]:
        rig.send(minute, {"state": state, "flow": flow})
    rig.advance(60)
    assert rig.alarms() == [(0, 5, 32)]


def test_a_counter_that_stays_stuck_is_raised_again_after_its_machine_has_run_for_as_long_again():
    rig = Rig(DRY | {"below": None, "for": None, "unchanged_for": "1h"})
    for minute, state in [(0, "RUN"), (50, "STOP"), (500, "RUN"), (600, "STOP"), (700, "RUN"), (710, "STOP")]:
        rig.send(minute, {"state": state, "flow": 7})
    rig.send(800, {"state": "RUN", "flow": 7})
    rig.advance(900)
    assert rig.alarms() == [(500, 560, None), (800, 860, None)]


def test_completing_a_rule_ends_its_alarm_and_its_notice():
    rig = say(Rig(WET), "wet", "dry")
    assert (rig.open(), list(rig.notices())) == (["wet"], ["rule:wet is incomplete"])
    rig.restart(WET | {"normal": "dry"}, minute=5)
    assert (rig.open(), rig.notices()) == ([], {})


def test_one_notice_names_the_words_of_all_sensors_also_after_a_restart():
    rig = Rig(WET)
    for number, word in enumerate(["E01", "E01", "E01", "dry", "dry", "flooded"]):
        say(rig, word, "wet", start=2 * number, topic=f"freezers/{number}")
    rig.restart()
    (notice,) = about_rules(rig.table(), {"rule:wet is incomplete"})
    assert (notice.key, notice.rules, notice.sites) == ("rule:wet is incomplete", ("wet",), ("shop",))
    assert "it has seen 'E01', 'dry', 'flooded'" in notice.text
    assert '`normal = ["dry"]`' in notice.hint
    assert {one.lacks for one in rig.table().outcomes("shop")} == {"normal"}


def test_a_guards_notice_has_the_words_of_its_own_topic():
    rig = Rig(DRY | {"while": {"topic": "mode", "state": "RUN"}})
    rig.send(0, {"flow": 0})
    rig.send(1, "STOP", topic="mode")
    (notice,) = about_rules(rig.table())
    assert ("'STOP'" in notice.text, '`off = ["STOP"]`' in notice.hint) == (True, True)


def test_a_sites_own_people_get_a_notice_without_the_words_of_others():
    rig = say(say(Rig(WET), "dry"), "secret", edge="other")
    notices = rig.notices({"sites": "shop"}, {"sites": "other"})
    assert {key: "secret" in text for key, text in notices.items()} == {
        "alarms:shop rule:wet is incomplete": False,
        "alarms:other rule:wet is incomplete": True,
    }


@pytest.mark.parametrize(("words", "line"), [([0, 0, 2], "[0]"), ([False], "[false]"), (["E01"], '["..."]')])
def test_the_proposed_line_is_toml_and_has_no_error_code(words, line):
    (part,) = incomplete_parts(Rule.model_validate(WET))
    assert f"`normal = {line}`" in remedy(part, Counter(words))


def test_the_closing_of_a_replaced_alarm_is_no_good_news():
    first, second, closing = say(Rig(WET), "wet", "dry", "wet").records()
    assert compose([second, closing], 2000) == compose([second], 2000)
    for records in ([closing], [first, closing]):
        message = compose(records, 2000)
        assert (message.title.startswith("ALARM, raised again: wet"), message.has_raise) == (True, True)


@pytest.mark.parametrize("idle", [[], [""], [None], ["single"]], ids=str)
@pytest.mark.parametrize("guard", [None, {"topic": "armed", "state": True}], ids=["plain", "guarded"])
def test_each_press_of_a_button_is_an_alarm_of_its_own(idle, guard):
    rig = Rig(HELP | {"while": guard})
    rig.send(-1, "true", topic="armed")
    for minute in (0, 10, 20):
        say(rig, "sos", *idle, start=minute)
        rig.restart(minute=minute + 2)
    rig.advance(600)
    assert (rig.alarms(), rig.notices(), rig.open()) == ([(0, 0, 0), (10, 10, 10), (20, 20, 20)], {}, [])
    assert "ended by" not in compose(rig.records()[-1:], 2000).body


def test_presses_within_clear_after_are_one_alarm():
    rig = say(Rig(HELP | {"clear_after": "5m"}), "sos", "", "sos", None)
    rig.restart(minute=4)
    rig.advance(6.9)
    assert rig.open() == ["wet"]
    rig.advance(7)
    assert (rig.open(), rig.alarms()) == ([], [(0, 0, 2)])


@pytest.mark.parametrize("settings", [{"for": "1s"}, {"normal": "idle"}, {"state": None, "above": 1}], ids=str)
def test_momentary_takes_only_a_state(settings):
    with pytest.raises(ValidationError, match="momentary"):
        Rule.model_validate(HELP | settings)


@pytest.mark.parametrize("rule", [WET | {"state": "ON"}, DRY | {"while": {"field": "state", "state": "ON"}}], ids=str)
def test_a_switch_with_another_word_for_off_stays_in_one_notice(rule):
    rig, key = Rig(rule), f"rule:{rule['name']} is not applied"
    for minute, word in enumerate(["STOP", "ON", "STOP", "ON", "OFF"]):
        rig.send(minute, {"state": word, "flow": 9})
        assert list(rig.notices(open_keys=[key] if minute else [])) == ([] if word == "OFF" else [key])
