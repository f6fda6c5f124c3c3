"""When rules raise and clear alarms. Times are in minutes."""

import itertools
import random
from datetime import UTC, datetime

import pytest

from tests.alarms.oracle import excursions, silences
from tests.alarms.released import run_as
from tests.alarms.rig import DOOR, SILENT, WARM, Rig, at
from tests.support.commits import V0_4_0, V0_5_0, V0_6_0
from tests.values.sensor_events import mappings_of
from tidegate_alarms.rule_set import _Filters
from tidegate_alarms.wording import describe
from tidegate_wire.mqtt.topics import filter_matches


@pytest.mark.parametrize("seed", range(40))
def test_alarms_and_their_ids_depend_on_neither_progress_nor_crashes(seed):
    chance, lasts = random.Random(seed), seed % 3 * 5
    rig = Rig(WARM | {"for": f"{lasts}m", "hysteresis": seed % 2 * 2}, SILENT)
    history = [
        (minute, f"freezers/{chance.randrange(3)}", chance.randint(-19, -11))
        for minute in sorted(chance.sample(range(900), 200))
    ]
    index, saved = 0, (0, rig.save())
    while index < len(history):
        minute, topic, value = history[index]
        if chance.random() < 0.3:
            rig.advance(minute)
        rig.send(minute, value, topic=topic, sequence=(index := index + 1))
        if chance.random() < 0.1:
            saved = index, rig.save()
        if chance.random() < 0.03:
            index = saved[0]
            rig.restart(saved=saved[1])
    rig.advance(2000)
    for topic in ("freezers/0", "freezers/1", "freezers/2"):
        samples = [(minute, value) for minute, own, value in history if own == topic]
        expected = excursions(samples, above=-15, lasts_ms=lasts, hysteresis=seed % 2 * 2)
        assert rig.alarms(rule="warm", topic=topic) == expected != []
        assert rig.alarms(rule="silent", topic=topic) == silences([minute for minute, _ in samples], 30)


def test_a_value_that_a_deadband_holds_steady_lasts_as_far_as_its_own_site_is_complete():
    rig = Rig(WARM)
    rig.send(0, -9)
    rig.send(0, -9, edge="other")
    rig.advance(9.9)
    rig.advance(60, "other")
    assert rig.alarms(site="shop") == []
    rig.advance(10)
    assert rig.alarms(site="shop") == rig.alarms(site="other") == [(0, 10, None)]


def test_a_site_is_awaited_only_when_its_progress_would_decide_an_alarm():
    rig = Rig(WARM, SILENT)
    rig.send(0, -20)
    rig.send(20, -20)
    assert [rig.engine.awaits("shop", at(minute)) for minute in (40, 51)] == [False, True]
    rig.send(25, -9)
    assert [rig.engine.awaits("shop", at(minute)) for minute in (34, 35)] == [False, True]
    rig.advance(35)
    assert (rig.alarms(), rig.engine.awaits("shop", at(36))) == ([(25, 35, None)], False)


def test_the_index_matches_topics_as_a_broker_does():
    paths = [list(one) for depth in (1, 2, 3) for one in itertools.product(["a", "b", "", "+"], repeat=depth)]
    filters, index = [["#"], *paths, *([*one, "#"] for one in paths)], _Filters()
    for number, levels in enumerate(filters):
        index.add("/".join(levels), number)
    for topic in (one for one in paths if "+" not in one):
        assert index.find("/".join(topic)) == sum(filter_matches(one, topic) << n for n, one in enumerate(filters))
    assert index.find("$SYS/load") == index.find("c/d"), "unlike a subscription, a rule's wildcard matches $SYS"


def test_a_band_reports_its_peak_and_clears_only_after_a_calm_time():
    rig = Rig(WARM | {"below": -30, "for": "0s", "clear_after": "5m"})
    for minute, value in enumerate([-30, -31, -40, -20, -32, -20]):
        rig.send(minute, value)
    rig.advance(9)
    assert rig.alarms() == [(1, 1, None)]
    rig.advance(10)
    assert (rig.alarms(), rig.records()[-1].peak) == ([(1, 1, 5)], -40)


@pytest.mark.parametrize(
    ("state", "bad", "good"),
    [
        ("open", "OPEN", "closed"),
        (False, "false", "true"),
        (["jammed", 7], "Jammed", "ok"),
        (["jammed", 7], "7.0", "8"),
    ],
)
def test_states(state, bad, good):
    rig = Rig(DOOR | {"state": state, "normal": ["ok", 8] if isinstance(state, list) else None})
    for minute, payload in enumerate([good, good, bad, bad, good]):
        rig.send(minute, payload)
    assert rig.alarms() == [(2, 2, 4)]


@pytest.mark.parametrize(
    "payload",
    [
        {"celsius": None},
        {"celsius": "unavailable"},
        {"battery": 3},
        b'{"celsius":NaN}',
        b"\xff\0",
        b"",
        {"celsius": 10**400},
    ],
)
def test_a_message_without_a_number_clears_nothing(payload):
    rig = Rig(WARM)
    rig.send(0, -9)
    rig.send(11, payload)
    rig.restart()
    rig.send(20, -20)
    assert rig.alarms() == [(0, 10, 20)]


def test_overlapping_lists_of_samples_count_once_in_the_order_of_their_times():
    rig, values = Rig(WARM), [-20, -9, -9, -9, -20, -20, -20, -20]
    for last in (5, 6, 7):
        rig.send(
            5 * last, [{"n": "celsius", "t": at(5 * n) // 1000, "v": values[n]} for n in range(last, last - 6, -1)]
        )
    assert rig.alarms() == [(5, 15, 20)]


@pytest.mark.parametrize("clock", [lambda m: m - 10**6, lambda m: m + 600, lambda m: 0, lambda m: m - 60 * (m > 3)])
def test_a_wrong_device_clock_neither_hastens_nor_delays_an_alarm(clock):
    rig = Rig(WARM)
    for minute in range(12):
        rig.advance(minute)
        rig.send(minute, -9 if minute else -20, time=at(clock(minute)))
        assert len(rig.alarms()) == (minute == 11), minute


def test_live_values_count_soon_after_a_clock_has_stepped_back():
    rig = Rig(WARM | {"for": "1m"})
    rig.send(0, -20)
    for minute in (0.5, 1, 1.5, 2):
        rig.send(minute, 5, time=at(minute - 60))
    assert rig.alarms() == [(0.5, 1.5, None)]


def test_client_ids_can_be_ignored():
    rig = Rig(DOOR | {"per_client": False})
    for minute, client in enumerate("ababxy"):
        rig.send(minute, "open" if client == "x" else "closed", device=client)
    assert rig.alarms() == [(4, 4, 5)]


def test_old_samples_and_resent_events_do_not_clear_an_alarm():
    rig = Rig(WARM)
    rig.send(0, -20)
    rig.send(1, -9)
    rig.send(12, -9)
    rig.send(0, -20, sequence=1)
    rig.send(13, -20, time=at(-100))
    rig.send(13.01, -20, time=at(-99))
    assert rig.alarms() == [(1, 11, None)]


def test_a_power_cut_makes_only_the_sensor_silent_that_does_not_return():
    rig = Rig(SILENT)
    rig.send(0, -20)
    rig.send(1, -20, topic="freezers/2")
    rig.send(310, -20)
    rig.engine.note_start("shop", at(300))
    rig.advance(329)
    assert rig.alarms() == []
    rig.advance(331)
    assert rig.alarms() == rig.alarms(topic="freezers/2") == [(1, 330, None)]


def test_frequent_restarts_do_not_hide_a_dead_sensor():
    rig = Rig(SILENT)
    rig.send(0, -20)
    for minute in range(1, 100):
        rig.engine.note_start("shop", at(minute // 20 * 20))
        rig.advance(minute)
    assert rig.alarms() == [(0, 70, None)]


def test_a_will_is_a_state_and_no_sign_of_life():
    rig = Rig(SILENT, DOOR | {"state": "offline"})
    rig.send(0, "online")
    rig.send(20, "offline", headers={"mqtt-will": "1"})
    rig.advance(31)
    assert rig.alarms() == [(0, 30, None), (20, 20, None)]


def test_a_sensor_with_a_new_client_id_for_each_message_is_one_sensor():
    rig = Rig(WARM, SILENT)
    for minute in range(60):
        rig.send(minute, -9 if minute < 15 else -20, device=f"auto-{minute:016x}")
    rig.advance(60)
    assert rig.alarms() == [(0, 10, 15)]


@pytest.mark.parametrize("restarts", [False, True])
def test_the_alarms_of_a_client_that_another_has_followed_carry_the_mapping_that_joins_them(restarts):
    rig = Rig(WARM, SILENT)
    for minute in range(60):
        mappings = mappings_of(per_client=False) if minute > 50 else None
        rig.send(minute, -9 if minute < 5 else -20, device="ESP-1a7" if minute < 5 else "ESP-2b8", mappings=mappings)
        rig.advance(minute)
        if restarts and minute < 50:
            rig.restart()
    raised = [one for one in rig.records() if one.state == "raised"]
    assert [(one.rule, one.device) for one in raised] == [("warm", "ESP-1a7"), ("silent", "ESP-1a7")]
    for alarm in raised:
        assert "`tidegate mapping set freezers/1 --no-per-client`" in alarm.hint
        assert alarm.text.endswith(f". {alarm.hint}")
    assert "celsius is above -15 (last value -9). The client id 'ESP-2b8' has" in describe(raised[0])
    assert rig.open() == []


def test_a_client_that_sends_again_loses_the_advice():
    rig = Rig(SILENT)
    for minute, client in enumerate("aba"):
        rig.send(minute, -20, device=client)
    rig.advance(60)
    assert {one.device: one.hint for one in rig.records()} == {"a": "", "b": ""}


def test_a_dated_name_takes_the_open_alarm_along_and_a_moved_probe_leaves_it():
    since = [datetime.fromtimestamp(at(minute) / 1000, UTC).isoformat() for minute in (15, 25)]
    names = [{"name": name, "site": "shop", "since": at} for name, at in zip(("box", "van"), since, strict=True)]
    rig = Rig(WARM)
    for minute, celsius in [(0, -9), (11, -9), (20, -9), (26, -20)]:
        rig.send(minute, celsius, mappings=mappings_of(sensors=names) if minute > 11 else None)
    assert {one.device: one.number for one in rig.engine.series()} == {"box": -9, "van": -20}
    assert rig.alarms() == [(0, 10, None)]


@pytest.mark.parametrize("per_client", [True, None])
def test_clients_that_share_a_topic_are_separate_sensors(per_client):
    rig = Rig(WARM | {"per_client": per_client})
    for minute in range(20):
        rig.send(minute, [-9, -20][minute % 2], device="ab"[minute % 2])
        rig.restart()
    assert rig.alarms() == rig.alarms(device="a") == [(0, 10, None)]


def test_sensors_that_a_hub_names_in_its_payloads_are_separate():
    rig = Rig(WARM)
    for minute in range(20):
        rig.send(minute, {"model": "Nexus-TH", "id": 41 + minute % 2, "celsius": [-9, -20][minute % 2]})
    assert [one.device for one in rig.records()] == ["Nexus-TH,41"]


def test_labels_choose_sites_also_after_a_change():
    rig = Rig(DOOR | {"labels": {"Region": ["north", "east"]}, "exclude": "spare/#"})
    rig.engine.relabel({"shop": {"region": "North"}})
    for site in ("shop", "other"):
        rig.send(0, "open", edge=site)
        rig.send(0, "open", edge=site, topic="spare/1")
    rig.engine.relabel({"other": {"region": "east"}})
    rig.send(1, "open", edge="other")
    assert [(one.site, one.began_ms) for one in rig.records()] == [("shop", at(0)), ("other", at(1))]
    assert [one.site for one in rig.engine.series() if one.plan.rules] == ["other"]


def test_a_changed_limit_applies_to_the_last_value():
    rig = Rig(WARM)
    rig.send(0, -16)
    rig.restart(WARM | {"above": -17})
    rig.advance(10)
    assert rig.alarms() == [(0, 10, None)]
    rig.restart(WARM)
    assert (rig.alarms(), [one.episodes for one in rig.engine.series()]) == ([(0, 10, None)], [{}]), (
        "no end is invented"
    )


def test_each_way_to_match_nothing_is_explained():
    changes = [{}, {"topic": "freezer/+"}, {"field": "celcius"}, {"field": "mode"}, {"sites": "plant-*"}]
    changes.append({"field": "k", "field_required": False})
    rig = Rig(*(WARM | change | {"name": str(number)} for number, change in enumerate(changes)))
    rig.send(0, {"celsius": -20, "mode": "eco"})
    rig.send(0, {"celsius": -20}, topic="freezers/2")
    assert list(rig.notices().values()) == [
        "The rule '1' matches nothing: no event has had a topic that matches freezer/+.",
        "The rule '4' matches nothing: no site fits its sites and labels.",
        "The rule '5' matches nothing: no event on freezers/+ has a good value named k; they have 'celsius', 'mode'.",
        (
            "The rule '3' can't judge 2 sensors. freezers/1 at shop: it sends 'eco', which is not a number. "
            "freezers/2 at shop: it has never sent a value for mode, but sends 'celsius'."
        ),
        (
            "The rule '2' can't judge 2 sensors. freezers/1 at shop: it has never sent a value for celcius, "
            "but sends 'celsius', 'mode'. "
            "freezers/2 at shop: it has never sent a value for celcius, but sends 'celsius'."
        ),
    ]


def test_a_site_with_endless_topics_leaves_room_for_others_until_they_are_forgotten():
    rig = Rig(DOOR, series_max=10)
    for number in range(50):
        rig.send(0, "closed", topic=f"doors/{number}")
    rig.send(0, "open", edge="other")
    assert (rig.engine.series_count, rig.engine.full_sites, len(rig.alarms())) == (6, {"shop"}, 1)
    rig.advance(100_000)
    assert (rig.engine.series_count, rig.engine.full_sites) == (1, set())


def test_one_sensors_messages_do_not_hide_anothers_silence_and_a_passing_one_has_none():
    rig = Rig(SILENT)
    rig.send(0, {"hello": 1})
    for minute in range(1, 60):
        rig.send(minute, {"model": "TH", "id": {2: 42, 4: 42, 5: 7, 50: 7}.get(minute, 41), "celsius": -20})
        if minute == 3:
            rig.send(minute, {"hello": 1})
    rig.advance(60)
    assert rig.alarms() == rig.alarms(device="TH,42") == [(4, 34, None)]


@pytest.mark.parametrize("named_at", [0, 45, 55])
def test_a_replacement_takes_over_the_alarms_with_the_name(named_at):
    names = mappings_of(sensors=[{"name": "walk-in", "site": "shop", "topic": f"freezers/{n}"} for n in (1, 2)])
    rig = Rig(WARM, SILENT)
    for minute, celsius, number in [(0, -9, 1), (11, -9, 1), (50, -9, 2), (56, -9, 2), (70, -20, 2), (99, -20, 2)]:
        rig.advance(minute)
        rig.send(minute, celsius, topic=f"freezers/{number}", mappings=names if minute >= named_at else None)
    rig.advance(100)
    assert rig.alarms() == [(0, 10, 70), (11, 41, 50)]
    assert rig.records()[-1].device == "walk-in"


def test_a_doubt_lasts_through_a_restart_and_its_mapping_leaves_no_silent_sensor():
    rig, declared = Rig(WARM, SILENT), mappings_of(source="id")
    for minute in range(60):
        rig.send(
            minute, {"id": minute % 2, "celsius": [-5, -20][minute % 2]}, mappings=declared if minute > 9 else None
        )
        if minute == 9:
            rig.restart()
            assert [one[:2] for one in rig.engine.doubts(recent_only=True)] == [("shop", "freezers/1")]
    rig.advance(60)
    assert (rig.alarms(), list(rig.engine.doubts(recent_only=True))) == ([(0, 10, None)], [])


def test_an_error_code_clears_nothing_and_an_alarm_has_the_converted_number():
    rig, tenths = Rig(WARM), mappings_of(fields=[{"name": "celsius", "scale": 0.1, "error_codes": [-1270]}])
    for minute, raw in [(0, -95), (11, -95), (12, -1270)]:
        rig.send(minute, raw, mappings=tenths)
    assert [(one.state, one.value) for one in rig.records()] == [("raised", -9.5)]


@pytest.mark.parametrize("key", ["name", "device"])
def test_a_newcomer_does_not_clear_the_alarm_of_its_neighbour(key):
    rig = Rig(WARM | {"for": "0s"})
    for minute, name in enumerate(["warm"] * 60 + ["cold", "warm"] + ["cold", "cold", "warm"] * 15):
        payload = {"celsius": -5 if name == "warm" else -20} | ({"name": name} if key == "name" else {})
        rig.send(minute, payload, device=name if key == "device" else "hub")
    assert (rig.alarms(), rig.engine.series_count) == ([(0, 0, None)], 2)


def test_a_rule_for_one_source_follows_its_name_to_the_replacement():
    names = mappings_of(sensors=[{"name": "box", "site": "shop", "source": f"TH,{n}"} for n in (58, 77)])
    rig = Rig(WARM | {"field": "TH,58/celsius"})
    for minute, number, celsius in [(0, 58, -5), (11, 58, -5), (20, 77, -5), (30, 77, -5), (35, 9, -20), (40, 77, -20)]:
        rig.send(minute, {"model": "TH", "id": number, "celsius": celsius}, mappings=names if minute > 20 else None)
        rig.engine.relabel({"shop": {"minute": str(minute)}})
    assert rig.alarms() == [(0, 10, 40)]


@pytest.mark.parametrize("first", [{"mac": "a4c1385d107e"}, {"sensor": "floor"}])
def test_no_source_gathers_the_alarms_also_with_a_payload_that_had_no_series(first):
    rig = Rig(WARM)
    for minute in (0, 11):
        rig.send(minute, first | {"celsius": -5})
    rig.send(15, -20, mappings=mappings_of(source="$none"))
    assert (rig.alarms(), rig.engine.series_count) == ([(0, 10, 15)], 1)


@pytest.mark.parametrize("source", ["id", "$none"])
def test_a_declared_source_gathers_the_alarms_of_its_former_ones(source):
    rig = Rig(WARM)
    for minute, dongle, celsius in [(0, "old", -5), (11, "old", -5), (12, "new", -5), (15, "new", -20)]:
        mappings = mappings_of(source=source) if minute > 12 else None
        rig.send(minute, {"id": "94025221", "device": dongle, "celsius": celsius}, mappings=mappings)
    assert (rig.alarms(), rig.engine.series_count) == ([(0, 10, 15)], 1)


@pytest.mark.slow
@pytest.mark.peer("git")
def test_what_0_5_0_has_joined_keeps_its_open_alarms_until_a_mapping_settles_it():
    def messages(turn):
        return [
            {"topic": "freezers/ids", "device": f"ESP-{turn}a7", "payload": {}},
            {"topic": "freezers/random", "device": f"mqttjs_{turn}be1c07a", "payload": {}},
            {"topic": "freezers/words", "payload": {"sensor": ["floor", "air", "both", "none"][turn]}},
            {"topic": "freezers/optional", "payload": {} if turn else {"device_id": "x7"}},
            *({"topic": "freezers/fleet", "device": name, "payload": {}} for name in ("boiler", "pump", "door")),
        ]

    def send(minute, turn, celsius, **fields):
        for one in messages(turn):
            rig.send(minute, one.pop("payload") | {"celsius": celsius}, **one, **fields)

    events = [
        one | {"payload": one["payload"] | {"celsius": -9}, "edge": "shop", "sequence": 1 + n, "received": at(n)}
        for n, one in enumerate(one for turn in (0, 0, 0, 1, 1, 1) for one in messages(turn))
    ]
    rig = Rig(WARM)
    ids, saved = run_as(V0_5_0, rig, events)
    rig.restart(saved=saved)
    rig.sequence = 100
    send(61, 2, -9)
    rig.restart()
    assert (len(ids), rig.engine.series_count, run_as(V0_6_0, rig, [])[0]) == (7, 7, ids)
    doubts = {topic: one.detail for _, topic, one in rig.engine.doubts(recent_only=True)}
    assert {topic: "has joined" in text for topic, text in doubts.items()} == {
        "freezers/ids": True,
        "freezers/words": True,
        "freezers/optional": True,
    }
    send(62, 3, -20)
    assert sorted((one.id, one.state) for one in rig.records()) == [(one, "cleared") for one in ids]
    for turn in (0, 1):
        send(63 + turn, turn, -20, mappings=mappings_of(topic="freezers/ids", per_client=True))
    assert sum(one.topic == "freezers/ids" for one in rig.engine.series()) == 3


@pytest.mark.slow
@pytest.mark.peer("git")
def test_the_open_alarms_of_0_4_0_continue_and_clear_under_their_ids():
    def open_ids(*rules):
        return sorted(alarm.id for one in rig.engine.series() for alarm in one.raised() if alarm.rule in rules)

    beacon = {"id": "A4:C1:38:5D:10:7E", "model": "TH"}
    sensors = [("plain", "hub", {}), ("beacon", "hub", beacon | {"name": "TH_7E"})]
    sensors += [("fleet", name, {}) for name in "ab"] + [("words", "hub", {"sensor": name}) for name in "ab"]
    sensors += [("radio", "hub", {"model": "TH", "id": n}) for n in (1, 2)] + [("ids", n, {"mac": n}) for n in "ab"]
    events = [
        {
            "payload": texts | {"celsius": -9 if number >= 2 * len(sensors) else -20},
            "topic": f"freezers/{topic}",
            "device": client,
        }
        | {"edge": "shop", "sequence": 1 + number, "received": at(number / 10)}
        for number, (topic, client, texts) in enumerate(sensors * 4)
    ]
    rig = Rig(WARM, SILENT)
    ids, saved = run_as(V0_4_0, rig, events)
    rig.restart(saved=saved)
    rig.sequence = 100
    assert open_ids("warm", "silent") == ids
    sensors[:2] = [("plain", "new-hub", {}), ("beacon", "hub", beacon)]
    for minute, celsius in [(61, -9), (80, -9), (99, -20)]:
        for topic, client, texts in sensors:
            rig.send(minute, texts | {"celsius": celsius}, topic=f"freezers/{topic}", device=client)
            rig.restart()
        if minute == 80:
            assert len(warm := open_ids("warm", "silent")) == len(sensors)
            assert set(warm) <= set(ids)
            assert run_as(V0_6_0, rig, [])[0] == warm
    rig.advance(120)
    assert open_ids("warm", "silent") == []
    assert {one.state for one in rig.records()} == {"cleared"}
    assert set(warm) < {one.id for one in rig.records()} <= set(ids)
