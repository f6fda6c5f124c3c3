"""Which topics are found to mix sensors, which fields that concerns, and what ends such a doubt."""

import json
import random
import re
import shlex
import uuid
from dataclasses import replace

import pytest

from tests.values.sensor_events import START_MS, EventFactory, mappings_of
from tests.values.shapes import COLLECTIONS, payload_of
from tidegate import Event
from tidegate_values.payloads import read_values
from tidegate_values.sensors import Sensors
from tidegate_values.sensors.doubts import verdict_on


def entity(which, number):
    name = f"sensor.{['freezer', 'oven', 'cellar'][which]}"
    state = {"entity_id": name, "state": str(number), "attributes": {"unit_of_measurement": "°C"}}
    return {"event_type": "state_changed", "event_data": {"entity_id": name, "old_state": state, "new_state": state}}


HUBS = {
    "entity": entity,
    "sample": lambda which, number: [{"MonitoredItem": {"Id": f"ns=2;i={7 + which}"}, "Value": {"Value": number}}],
    "deep": lambda which, number: {"a": {"b": {"c": {"sensor_id": f"s{which}", "celsius": number}}}, "d": {}},
    "beside": lambda which, number: {"info": {"id": 40 + 9 * which, "fw": 20}, "data": {"celsius": number}},
    "in a record": lambda which, number: {"list": [{"name": "air", "value": number, "via": {"id": f"p{which}"}}]},
    "address": lambda which, number: {"probe1": {"Id": f"01144A0CB2A{which}", "Temperature": number}, "d": {}},
    "top": lambda which, number: {"id": which + 1, "celsius": number},
    "probe": lambda which, number: {"probe": which + 1, "celsius": number},
}
UNKNOWN_KEYS = {
    "endpoint": lambda which, number: {"Zb": {"0x4A21": {"Device": "0x4A21", "Power": number, "Endpoint": which + 1}}},
    "slot": lambda which, number: {"slot": which + 1, "celsius": number},
    "code": lambda which, number: {"data": {"fuehler": f"F{which}", "celsius": number}},
    "beside a counter": lambda which, number: {"id": number, "channel": which + 1, "celsius": number},
}


def events_of(payloads, clients=lambda _: "hub", **more):
    return [
        Event.of(
            one, edge="shop", topic="t", device=clients(at), sequence=at + 1, received=START_MS + 1000 * at, **more
        )
        for at, one in enumerate(payloads)
    ]


def mixes_in(events, sensors=None):
    sensors = sensors or Sensors()
    for event in events:
        sensors.by_sensor(event, read_values(event))
    return sensors.memory().mixes


def in_turns(make, count=2, rounds=10):
    return [make(which, 100 * (which + 1) + turn) for turn in range(rounds) for which in range(count)]


def one_after_the_other(make):
    return [make(which, 100 * (which + 1) + turn) for which in (0, 1) for turn in range(6)]


def random_id(at):
    return f"auto-{at:016x}"


def fields_with_two_sensors(events):
    hundreds, sensors = {}, Sensors()
    for event in events:
        for sensor, values in sensors.by_sensor(event, read_values(event)):
            for value in (one for one in values if (one.number or 0) >= 100):
                hundreds.setdefault((sensor.key, value.name), set()).add(value.number // 100)
    return {name for (_, name), some in hundreds.items() if len(some) > 1}


def check_is_doubted_and_settled(events):
    mixes = mixes_in(events)
    assert set() < fields_with_two_sensors(events) <= {name for one in mixes for name in one.fields}
    for mix in mixes:
        options = re.search(r"`tidegate mapping set t (.*)`.* give (.*)\.$", mix.doubt.detail).groups()
        for words, verdict in zip(map(shlex.split, options), ("apart", "one"), strict=True):
            mappings = mappings_of(source=words[1::2])
            mapped = [replace(one, mappings=mappings) for one in events]
            assert verdict_on(mix.place, mix.known, mappings.find("t")) == verdict
            assert (mixes_in(mapped), bool(fields_with_two_sensors(mapped))) == ([], verdict == "one")
            assert all(any(value.number for value in read_values(one).values) for one in mapped)


@pytest.mark.parametrize("count", [2, 3])
@pytest.mark.parametrize("name", HUBS | UNKNOWN_KEYS)
def test_an_id_that_alternates_is_doubted_at_any_depth(name, count):
    check_is_doubted_and_settled(events_of(in_turns((HUBS | UNKNOWN_KEYS)[name], count)))


@pytest.mark.parametrize("name", HUBS)
def test_a_replaced_id_concerns_only_the_time_of_the_change(name):
    check_is_doubted_and_settled(events := events_of(one_after_the_other(HUBS[name])))
    assert {(one.until_ms, one.since_ms) for one in mixes_in(events)} == {(START_MS + 5000, START_MS + 6000)}


@pytest.mark.parametrize("name", ["top", "endpoint"])
def test_sensors_in_a_random_order_are_doubted(name):
    chance, make = random.Random(name), (HUBS | UNKNOWN_KEYS)[name]
    assert mixes_in(events_of(make(which := chance.randrange(2), 100 * which + chance.random()) for _ in range(2000)))


def test_a_bus_that_is_polled_in_order_is_doubted_by_its_readings():
    chance = random.Random(1)
    celsius = lambda which: (4 if which == 7 else -18) + chance.gauss(0, 0.1)  # noqa: E731
    assert mixes_in(events_of({"id": at % 20, "celsius": celsius(at % 20)} for at in range(45)))


def test_a_rare_second_sensor_is_doubted():
    assert mixes_in(events_of({"channel": 1 + (at % 60 == 59), "celsius": 4} for at in range(120)))


def test_only_the_fields_that_came_with_several_ids_are_concerned():
    first, second = {"id": 1, "celsius": 4, "lux": 9}, {"id": 2, "celsius": -18, "volts": 3}
    (mix,) = mixes_in(events_of([first, second, {"uptime": 7}] * 4))
    assert {"celsius", "lux", "volts", "uptime"}.intersection(mix.fields) == {"celsius"}
    assert not mixes_in(events_of([{"id": 1, "lux": 9}, {"id": 2, "volts": 3}] * 9))
    probes = lambda which, number: {"a": {"id": which, "c": number}, "b": {"id": 9, "c": number}}  # noqa: E731
    (mix,) = mixes_in(events_of(one_after_the_other(probes)))
    assert set(mix.fields) == {"a.id", "a.c"}


PROBES = "01193838E3D1", "3CE10457A8F9", "4CE10457A8F0"


def plug(which, at):
    probe = {"Id": PROBES[which], "Temperature": 35 - 30 * which}
    return {"DS18B20": probe, "ENERGY": {"Total": 1 + at / 1000, "Power": at * 37 % 90}, "TempUnit": "C"}


def probes_of(*some):
    return {f"DS18B20-{at}": {"Id": PROBES[one], "Temperature": 20 * one} for at, one in enumerate(some, 1)}


def printed_sources(mix):
    return tuple(shlex.split(re.search(r"`tidegate mapping set t (.*)`", mix.doubt.detail)[1])[1::2])


@pytest.mark.parametrize("order", [[0] * 7 + [1] * 7, [0, 1] * 30], ids=["replaced", "in turns"])
def test_a_probes_id_neither_withholds_nor_splits_the_counter_beside_it(order):
    payloads = [*(plug(which, at) for at, which in enumerate(order)), {"ENERGY": {"Total": 1.1}}]
    (mix,) = mixes_in(events_of(payloads))
    assert set(mix.fields) == {"DS18B20.Id", "DS18B20.Temperature"}
    assert "without splitting 'ENERGY.Total'" in mix.doubt.detail
    events, sensors = events_of(payloads, mappings=mappings_of(source=printed_sources(mix))), Sensors()
    assert len({sensors.identify(one, read_values(one)).key for one in events}) == 1
    assert not mixes_in(events)
    assert not any(read_values(one).problems for one in events)


def test_a_components_id_concerns_the_whole_payload_if_the_other_readings_follow_it():
    board = lambda which, number: {"esp32": {"id": f"b{which}", "heap": 9}, "dht22": {"celsius": number}}  # noqa: E731
    check_is_doubted_and_settled(events_of(in_turns(board)))


def test_renumbered_probes_give_one_command_whichever_doubt_a_reader_shows():
    mixes = mixes_in(events_of([probes_of(0, 1, 2)] * 8 + [probes_of(1, 2)] * 8))
    assert [printed_sources(one) for one in mixes] == [('["DS18B20-1"]["Id"]', '["DS18B20-2"]["Id"]')] * 2


def test_no_command_splits_a_component_whose_own_id_stays():
    (mix,) = mixes_in(events_of([probes_of(0, 1)] * 8 + [probes_of(0, 2)] * 8))
    assert printed_sources(mix) == ("$none",)


@pytest.mark.parametrize(
    ("source", "payload", "is_reported"),
    [
        ("$..address", {"src": "blu", "params": {"switch:0": {"id": 0, "apower": 5}}}, False),
        ("$..address", {"src": "blu", "params": {"events": [{"component": "input:0", "id": 0, "event": "up"}]}}, False),
        ("$..Id", {"ENERGY": {"Total": 1.022}}, False),
        ("id", {"uptime": 7}, False),
        ("$..adress", {"data": {"address": "bc:02:6e:c3:aa:01", "celsius": 4}, "d": {}}, True),
        ("id", {"DS18B20": {"Id": PROBES[0], "Temperature": 4}, "d": {}}, True),
        ("probe", {"sensor": "probe-1", "celsius": 4}, True),
    ],
)
def test_a_missing_source_is_reported_only_if_the_mapping_seems_wrong(source, payload, is_reported):
    (event,) = events_of([payload], mappings=mappings_of(source=source))
    assert ("finds no source" in str(read_values(event).problems)) == is_reported


@pytest.mark.parametrize("count", [2, 3, 8])
def test_devices_that_reconnect_for_each_message_are_doubted_by_their_readings(count):
    (mix,) = mixes_in(events_of(in_turns(lambda _, number: {"celsius": number}, count), random_id))
    verdicts = [
        verdict_on(mix.place, mix.known, mappings_of(topic=topic, per_client=each).find("t"))
        for topic, each in (("#", False), ("t", False), ("t", True))
    ]
    assert (mix.fields, verdicts) == (("celsius",), ["open", "one", "past"])


def single_sensor(chance, extra, count=600):
    """A heater that is on for a while, with a drifting temperature and noisy readings."""
    celsius, stage = 20.0, 1
    for at in range(count):
        celsius += chance.gauss(0, 0.1)
        stage = 3 - stage if chance.random() < 0.15 else stage
        readings = {
            "celsius": round(celsius, 1),
            "watts": 900 * stage + chance.gauss(0, 5),
            "lux": chance.randint(1, 5),
        }
        yield readings | extra(at, stage, chance)


def gateway(chance):
    which = chance.randrange(2)
    return f"b827ebfffe0000a{which}", -70 - 40 * which + chance.randint(-2, 2)


ORDINARY = {
    "nothing": lambda *_: {},
    "counter": lambda at, *_: {"id": at, "msg": {"id": at}, "header": {"id": f"msg-{at}"}},
    "counter of 3 bits": lambda at, *_: {"id": at % 8, "tid": at % 2, "n2": at % 4 + 1},
    "counter of 8 bits": lambda at, *_: {"data": {"id": at % 256, "volts": 3.1}},
    "counter that restarts": lambda at, *_: {"id": at % 24 + 1, "uptime": at % 24 * 3600},
    "bursts": lambda at, *_: {"id": at // 3},
    "random ids": lambda at, _, chance: {"id": chance.randrange(256), "context": {"id": str(uuid.UUID(int=at))}},
    "stage": lambda _, stage, __: {"stage": stage, "heater": {"level": stage, "on": stage == 2}},
    "modes": lambda at, *_: {
        "mode": 1 + at % 2,
        "fan_mode": f"m{at % 2}",
        "state": {"id": at % 2, "name": "ab"[at % 2]},
    },
    "words": lambda at, stage, _: {
        "hvac": ["idle", "heating"][stage - 1],
        "phase": "defrost" if at % 50 < 2 else "cool",
    },
    "wifi": lambda at, *_: {
        "channel": [1, 6][at // 40 % 2],
        "bssid": f"a4:c1:38:5d:10:7{at % 2}",
        "wifi": {"id": at % 2},
    },
    "jobs": lambda at, *_: {"wafer_id": f"w{at // 20}", "job": {"id": at // 9}, "run": {"order_id": at // 9}},
    "renamed": lambda at, *_: {"room": {"name": "cellar" if at < 99 else "pantry"}},
    "chirpstack": lambda _, __, chance: {"rxInfo": [dict(zip(("gatewayId", "rssi"), gateway(chance), strict=True))]},
    "things stack": lambda _, __, chance: {
        "rx_metadata": [{"gateway_ids": {"gateway_id": (via := gateway(chance))[0], "eui": via[0]}, "rssi": via[1]}]
    },
    "loriot": lambda _, __, chance: {"gws": [dict(zip(("gweui", "rssi"), gateway(chance), strict=True))]},
    "receiver": lambda _, __, chance: {"rx": dict(zip(("id", "rssi"), gateway(chance), strict=True))},
    "actility": lambda _, __, chance: {"Lrrid": (via := gateway(chance))[0][:6] + via[0][-2:], "LrrRSSI": via[1]},
    "ports": lambda at, *_: {"fPort": 1 + at % 2, "airtime": [0.05, 0.07][at % 2], "datr": f"SF{7 + at % 2}BW125"},
}


@pytest.mark.parametrize("clients", [lambda _: "esp", random_id])
@pytest.mark.parametrize("name", ORDINARY)
def test_an_ordinary_sensor_is_no_doubt(name, clients):
    for seed in range(3):
        assert mixes_in(events_of(single_sensor(random.Random(seed), ORDINARY[name]), clients)) == []


@pytest.mark.parametrize("numbers", [(0, 1), (0, 2000), (20, 21), (20.5, 20.6, 20.7)])
def test_a_switch_or_a_flickering_digit_that_reconnects_is_no_doubt(numbers):
    assert mixes_in(events_of([{"x": one} for one in numbers] * 50, random_id)) == []


def test_no_real_payload_is_a_doubt():
    doubted = set()
    for shape in (one for shapes in COLLECTIONS.values() for one in shapes):
        for burst in (1, 8):
            messages = [one for one in shape["messages"] for _ in range(burst)] * 12
            events = [
                Event.of(
                    payload_of(one), topic=one["topic"], device=shape["client"], sequence=at, received=START_MS + at
                )
                for at, one in enumerate(messages, 1)
            ]
            doubted |= {(shape["name"], one.place) for one in mixes_in(events)}
    # The test repeats the ids of these messages, which are new each time in reality.
    assert doubted == {("edgex", "id"), ("edgex", "readings.ahu-1,FanSpeed/id"), ("meshtastic", "id")}


def test_a_replay_and_a_call_for_each_value_are_no_evidence():
    sensors = Sensors()
    for event in events_of({"id": at, "celsius": 4} for at in range(3)) * 9:
        for _ in range(9):
            sensors.identify(event, read_values(event))
    assert sensors.doubts() == []


def test_the_doubt_outlasts_time_a_restart_and_an_unrelated_mapping():
    mixes_in(events_of(in_turns(HUBS["top"])), before := Sensors())
    sensors = Sensors()
    sensors.recall(before.memory(), [])
    sensors.use(mappings_of(fields=[{"name": "celsius", "unit": "°C"}], per_client=False))
    assert len(sensors.doubts(START_MS + 400 * 86_400_000)) == 1
    event = EventFactory(per_client=False).send(celsius=1)
    assert sensors.mixes_of(sensors.identify(event, read_values(event)), "celsius")
    sensors.use(mappings_of(source="$none"))
    assert sensors.doubts() == []


def test_an_id_that_is_replaced_during_a_restart_is_doubted_and_a_replay_is_not():
    events = events_of(one_after_the_other(HUBS["deep"]))
    for first, second, count in ((events[:6], events[6:], 1), (events[6:], events[:6], 0)):
        mixes_in(first, before := Sensors())
        (sensors := Sensors()).recall(before.memory(), [])
        assert len(mixes_in(second, sensors)) == count


def test_the_memory_is_bounded():
    sensors = Sensors()
    sensors.advisor.size_max = 50
    payloads = ({f"k{at // 20}": {"id": at // 5 % 2, "c": at}, "d": {}} for at in range(20_000))
    mixes_in(events_of(payloads, random_id), sensors)
    assert max(len(one) for one in vars(sensors.advisor.turns).values() if isinstance(one, dict)) <= 800
    assert len(json.dumps(sensors.memory().mixes)) < 200_000
