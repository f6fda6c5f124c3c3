"""Guards, stuck values and rising counters. Times are in minutes."""

import json
import random
from itertools import groupby, pairwise

import pytest
from pydantic import TypeAdapter, ValidationError

from tests.alarms.rig import Rig, at
from tests.values.sensor_events import mappings_of
from tidegate_alarms.mutes import Retirement
from tidegate_alarms.rises import Rise
from tidegate_alarms.rules import Rule
from tidegate_alarms.wording import describe
from tidegate_alarms.words_seen import WordsSeen

DRY = {"name": "dry", "topic": "pumps/+", "field": "flow", "below": 1, "for": "5m"}
DRY |= {"while": {"field": "on", "state": True}}
APART = DRY | {
    "topic": "pumps/+/flow",
    "field": None,
    "while": {"topic": "pumps/+/state", "state": "RUN", "off": "STOP"},
}
STUCK = {"name": "stuck", "topic": "freezers/+", "field": "celsius", "unchanged_for": "1h"}
BURST = {"name": "burst", "topic": "freezers/+", "field": "celsius", "rises_by": 100, "within": "1h"}


def test_a_pump_alarms_only_while_it_is_on():
    rig = Rig(DRY)
    for minute, is_on, flow in [(0, 0, 0), (20, 1, 0), (21, 1, 9), (30, 0, 0), (60, 1, 0), (70, 1, 0), (80, 0, 0)]:
        rig.send(minute, {"on": bool(is_on), "flow": flow}, topic="pumps/1")
        rig.restart()
        rig.advance(minute + 0.5)
    assert (rig.alarms(), rig.rows()) == ([(60, 65, 80)], {("dry", "pumps/1"): "off"})
    assert rig.records()[0].text == "flow is below 1 while on is true"
    assert "(ended because its guard no longer holds)" in describe(rig.records()[1])


@pytest.mark.parametrize("seed", range(40))
def test_a_guard_counts_by_its_time_in_whatever_order_the_devices_are_read(seed):
    chance, rig, end = random.Random(seed), Rig(APART), 600
    topics = [f"pumps/{pump}/{name}" for pump in "ab" for name in ("flow", "state")]
    sent = {topic: {0: chance.random() < 0.6} for topic in topics}
    for minute in chance.sample(range(1, end), 150):
        sent[chance.choice(topics)][minute] = chance.random() < 0.6
    marks = [0, *sorted(chance.sample(range(1, end), seed)), end]
    for start, stop in pairwise(marks):
        for topic in chance.sample(topics, len(topics)):
            for minute in sorted(one for one in sent[topic] if start <= one < stop):
                payload = ("STOP", "RUN") if topic.endswith("state") else ("7", "0")
                rig.send(minute, payload[sent[topic][minute]], topic=topic, device=topic)
            if chance.random() < 0.2:
                rig.restart()
        rig.advance(stop - 0.5)

    def holds(topic, minute):
        return sent[topic][max(one for one in sent[topic] if one <= minute)]

    for flow, state in (topics[:2], topics[2:]):
        runs = groupby(range(end), lambda minute, own=(flow, state): all(holds(one, minute) for one in own))
        spans = [(own[0], own[-1] + 1) for is_dry, run in runs if is_dry and (own := list(run))]
        expected = [(a, a + 5, b if b < end else None) for a, b in spans if min(b, end - 1) >= a + 5]
        assert rig.alarms(topic=flow) == expected != []


def test_an_unknown_guard_raises_and_clears_nothing_and_is_reported():
    def send(minute, name, payload):
        rig.send(minute, payload, topic=f"pumps/1/{name}")
        rig.advance(minute + 9)
        return rig.rows()["dry", "pumps/1/flow"], len(rig.notices())

    rig = Rig(APART)
    assert send(0, "flow", "0") == ("not judged: its guard pumps/1/state has never been sent, or was forgotten", 1)
    assert send(10, "state", "RUN") == ("alarm", 0)
    why = "its guard pumps/1/state is unknown: it sends 'E7', which the rule does not list"
    assert send(20, "state", "E7") == send(30, "flow", "5") == (f"alarm: {why}", 1)
    assert send(40, "state", "unavailable")[0].startswith("alarm: its guard pumps/1/state has no usable value")
    rig.advance(99)
    assert rig.open() == ["dry", "status"]
    assert send(100, "state", "RUN") == ("normal", 0)
    assert rig.alarms(rule="dry") == [(10, 15, 100)]


def test_a_guard_of_the_site_must_come_from_one_sensor():
    guard = {"topic": "site", "field": "kw", "above": 10}
    rig = Rig(DRY | {"while": guard}, DRY | {"name": "one", "while": guard | {"field": "M,1/kw"}})
    rig.send(0, {"flow": 0}, topic="pumps/1")
    rig.send(0, {"model": "M", "id": 1, "kw": 50}, topic="site", edge="other")
    for number in (1, 2):
        rig.send(10, {"model": "M", "id": number, "kw": 50}, topic="site")
    rig.advance(20)
    assert (
        rig.rows()["dry", "pumps/1"]
        == "not judged: its guard site kw comes from several sensors: 'device-1/M,1', 'device-1/M,2'"
    )
    assert rig.alarms() == rig.alarms(rule="one") == [(10, 15, None)]


def test_the_last_client_sets_a_guard_whose_topic_is_declared_one_sensor():
    rig = Rig(DRY | {"per_client": True, "while": {"topic": "armed", "state": True}})
    rig.send(0, {"flow": 0}, topic="pumps/1", mappings=(declared := mappings_of(topic="armed", per_client=False)))
    for minute, client, word in [(0, "keypad", "false"), (10, "app", "true"), (30, "keypad", "false")]:
        rig.send(minute, word, topic="armed", device=client, mappings=declared)
    rig.advance(40)
    assert rig.alarms() == [(10, 15, 30)]


@pytest.mark.parametrize("remedy", ["mapping", "retirement"])
def test_a_site_is_asked_as_soon_as_its_guard_is_no_longer_ambiguous(remedy):
    rig = Rig(DRY | {"while": {"topic": "armed", "state": True}})
    for minute, client, word in [(0, "app", "false"), (1, "keypad", "true")]:
        rig.send(minute, word, topic="armed", device=client)
    rig.send(2, {"flow": 0}, topic="pumps/1")
    rig.advance(3)
    assert not rig.engine.awaits("shop", at(20))
    rig.engine.rescheduled.clear()
    if remedy == "mapping":
        rig.engine.use(mappings_of(topic="armed", per_client=False))
    else:
        rig.engine.retire([Retirement(site="shop", sensor="app", time_ms=at(10))])
    assert (rig.engine.rescheduled, rig.engine.awaits("shop", at(20))) == ({"shop"}, True)
    rig.advance(20)
    assert rig.open() == ["dry"]


def test_a_guard_that_is_sent_once_is_kept_as_long_as_a_sensor_needs_it():
    rig = Rig(DRY | {"while": {"topic": "mode", "state": "production"}})
    rig.send(0, "production", topic="mode")
    for minute in range(0, 400_001, 50_000):
        rig.send(minute, {"flow": 0 if minute == 400_000 else 5 + minute}, topic="pumps/1")
        rig.advance(minute + 10)
        rig.restart()
    assert rig.alarms() == [(400_000, 400_005, None)]
    rig.advance(900_000)
    assert rig.engine.series_count == 0


@pytest.mark.parametrize(("field", "covered"), [("flow", {"TH,1", "TH,2"}), ("TH,1/flow", {"TH,1"})])
def test_the_rule_declares_which_senders_it_covers_however_briefly_they_are_heard(field, covered):
    rig = Rig(DRY | {"field": field})
    for number in (1, 2):
        rig.send(number, {"model": "TH", "id": number, "flow": 5}, topic="pumps/radio")
    (text,) = rig.notices().values()
    assert {name for name in ("TH,1", "TH,2") if name in text} == covered
    rig.advance(200_000)
    assert {one.device for one in rig.records()} == covered


def test_a_site_is_awaited_only_when_a_guarded_alarm_would_change():
    def send(minute, is_on, flow):
        rig.send(minute, {"on": is_on, "flow": flow}, topic="pumps/1")

    rig = Rig(DRY)
    for minute, is_on, flow in [(0, False, 0), (10, True, 0), (11, True, 5), (20, False, 0)]:
        send(minute, is_on, flow)
    assert not rig.engine.awaits("shop", at(99))
    send(30, True, 0)
    assert [rig.engine.awaits("shop", at(minute)) for minute in (34, 35)] == [False, True]
    rig.advance(35)
    assert not rig.engine.awaits("shop", at(99))
    send(40, False, 0)
    assert rig.engine.awaits("shop", at(40))


def test_a_new_guard_ends_the_false_alarms_and_raises_no_old_ones():
    rig, replay = Rig(DRY | {"while": None}), Rig(DRY)
    for one in (rig, replay):
        for minute, is_on in [(0, True), (20, False)]:
            one.send(minute, {"on": is_on, "flow": 0}, topic="pumps/1")
            one.send(minute, {"on": not is_on, "flow": 0}, topic="pumps/2")
        one.send(30, {"on": True, "flow": 0}, topic="pumps/2")
    assert rig.open() == ["dry", "dry"]
    rig.restart(DRY)
    replay.engine.conclude()
    rig.engine.load(replay.engine.state())
    rig.advance(31)
    assert (rig.records()[-1].ended_ms, rig.records()[-1].reason) == (None, "its rule has changed")
    assert (rig.open(), [one.topic for one in rig.ledger.open.values()], len(rig.records())) == (
        ["dry"],
        ["pumps/2"],
        3,
    )


@pytest.mark.parametrize("is_prompt", [False, True])
def test_a_stuck_value_is_alarming_until_it_changes(is_prompt):
    rig = Rig(STUCK)
    for minute in range(400):
        rig.send(minute, 4.0 if 100 <= minute < 130 else 5 if 200 <= minute < 300 else minute / 7)
        if is_prompt:
            rig.restart()
            rig.advance(minute)
    rig.advance(500)
    assert rig.alarms() == [(200, 260, 300), (399, 459, None)]


def test_a_power_cut_is_no_stuck_value():
    rig = Rig(STUCK)
    rig.send(0, 1)
    rig.send(605, 2)
    rig.engine.note_start("shop", at(600))
    rig.advance(664)
    assert rig.alarms() == []


def test_a_counter_is_stuck_only_while_its_machine_runs():
    rig = Rig(STUCK | {"while": {"field": "on", "state": "ON"}})
    for minute, word in [(0, "OFF"), (500, "ON"), (530, "OFF"), (600, "ON")]:
        rig.send(minute, {"celsius": 7, "on": word})
    rig.advance(700)
    assert rig.alarms() == [(600, 660, None)]


def test_a_burst_is_alarming_while_it_is_within_the_time():
    rig, total = Rig(BURST), 5000
    for minute in range(300):
        rig.send(minute, total := total + (11 if 100 < minute <= 110 else 0.5))
        rig.restart()
    assert rig.alarms() == [(107, 107, 164)]
    assert (rig.records()[0].value, rig.records()[-1].peak) == (103.5, 135)


@pytest.mark.parametrize(
    "readings",
    [
        [(0, 5000), (1, 0), (2, 0), (3, 5001)],
        [(0, 5000), (1, 3), (2, 5)],
        [(0, 0), (2880, 4000)],
        [(minute, 5000 - minute % 2 * 9) for minute in range(60)],
        [(0, 0), (59.9, 90), (119.8, 180), (180, 270)],
        [(5 * at, 0 if at % 2 else 500 + at / 100) for at in range(48)],
        [(minute, 0 if 0 < minute < 600 else 5000 + minute) for minute in range(620)],
        [(0, 5000), (1, 4000), (2, 4001), (3, 4002), (4, 4003), (5, 5005)],
    ],
    ids=[
        "a 0 at the start",
        "a reset",
        "an outage",
        "noise",
        "hourly readings",
        "false zeros",
        "long zeros",
        "low",
    ],
)
def test_what_is_no_fast_rise(readings):
    rig = Rig(BURST)
    for minute, number in readings:
        rig.send(minute, number)
    assert rig.alarms(rule="burst") == []


@pytest.mark.parametrize(("declared", "expected"), [({}, []), ({"kind": "counter", "wraps_at": 65536}, [(2, 2, None)])])
def test_the_step_across_a_declared_rollover_counts(declared, expected):
    rig = Rig(BURST)
    for minute, number in enumerate([65450, 65510, 34]):
        rig.send(minute, number, mappings=mappings_of(fields=[{"name": "celsius", "min": 0} | declared]))
    assert rig.alarms() == expected


@pytest.mark.parametrize(("declared", "expected"), [({}, [(2, 2, 3)]), ({"kind": "counter", "max_rate": "900/h"}, [])])
def test_a_wrong_total_is_taken_back_or_with_a_declared_rate_left_out(declared, expected):
    rig = Rig(BURST)
    for minute, number in enumerate([232, 232.8, 69917.6, 232.8, 233]):
        rig.send(minute, number, mappings=mappings_of(fields=[{"name": "celsius", "min": 0} | declared]))
    assert rig.alarms() == expected


def test_a_counter_that_keeps_exceeding_its_declared_rate_is_not_judged():
    rig, declared = Rig(BURST), mappings_of(fields=[{"name": "celsius", "kind": "counter", "max_rate": "60/h"}])
    for minute in range(3):
        rig.send(minute, 1000 + 500 * minute, mappings=declared)
    assert ["it rises faster than the max_rate" in text for text in rig.notices().values()] == [True]


def test_a_burst_after_a_long_rest_at_0_is_alarming():
    rig = Rig(BURST)
    for minute in range(0, 600, 10):
        rig.send(minute, 5000 if minute == 0 else 150 * (minute == 590))
        rig.restart()
    assert rig.alarms() == [(590, 590, None)]


@pytest.mark.parametrize("stored", [{"readings": [[0, 490], [60_000, 500]]}, {"top": 500}])
def test_a_rise_goes_on_from_a_snapshot_of_0_6_0(stored):
    stored = {"readings": [[30_000, 0], [60_000, 0]], "totals": [[0, 0], [60_000, 10]]} | stored
    counter = TypeAdapter(Rise).validate_json(json.dumps(stored))
    for minute, number in ((2, 0), (3, 502)):
        counter.take(minute * 60_000, number, None, 3_600_000)
    assert counter.within(3_600_000) == 12


def test_a_fast_counter_needs_little_memory():
    rig = Rig(BURST | {"rises_by": 3599})
    for second in range(8000):
        rig.send(second / 60, second)
    assert (rig.alarms(), len(rig.save()) < 5000) == ([(60, 60, None)], True)


def test_the_words_that_a_rule_has_seen_are_counted():
    rig = Rig(APART | {"below": None, "state": "dry"})
    rig.engine.words = WordsSeen()
    for minute, (name, word) in enumerate([("flow", "dry"), ("flow", "ok"), ("flow", "ok"), ("state", "E7")]):
        rig.send(minute, word, topic=f"pumps/1/{name}")
    assert list(rig.engine.words.describe(rig.engine.rules[0])) == [
        "alarming: 'dry' (1)",
        "not judged: 'ok' (2)",
        "its guard is unknown in: 'E7' (1)",
    ]


@pytest.mark.parametrize(
    ("rule", "problem"),
    [
        (DRY | {"normal": "ok"}, "has normal, which belongs to a state"),
        (DRY | {"below": None, "state": "open", "normal": [True]}, "means the same as one of its states"),
        (DRY | {"while": {"field": "on"}}, "while needs exactly one condition"),
        (DRY | {"while": {"state": True}}, "needs a field or a topic in while"),
        (DRY | {"while": {"topic": "a/#", "state": True}}, "can't have a #"),
        (DRY | {"while": {"topic": "+/+", "state": True}}, "has more \\+"),
        (STUCK | {"for": "1m"}, "takes neither for nor clear_after"),
        (STUCK | {"above": 1}, "exactly one condition"),
        (BURST | {"within": None}, "needs both rises_by and a time"),
    ],
)
def test_a_rule_that_cannot_work_is_refused(rule, problem):
    with pytest.raises(ValidationError, match=problem):
        Rule.model_validate(rule)
