"""An alarm calls its sensor what the operator or a mapping calls it, and that name identifies nothing."""

import pytest

from tests.alarms.receivers import raised
from tests.alarms.released import run_as
from tests.alarms.rig import Rig, at
from tests.support.commits import V0_6_0
from tests.values.vendor_payloads import EUI, MESSAGES
from tidegate_alarms.messages import compose
from tidegate_alarms.mutes import Mute, MuteTable, Retirement, Target
from tidegate_alarms.wording import describe
from tidegate_values.mappings import TopicMapping, TopicMappings

TOPIC, chirpstack = MESSAGES["chirpstack"]
FROST = {"name": "frost", "topic": "#", "field": "*TempC_SHT", "below": 2}
SILENT = {"name": "silent", "topic": "#", "silent_for": "30m"}


def uplink(minute, celsius, name="north-wall", eui=EUI):
    payload = chirpstack(minute, at(minute)) | {"object": {"TempC_SHT": celsius}}
    payload["deviceInfo"] |= {"deviceName": name, "devEui": eui}
    return payload


def send(rig, minute, celsius, name="north-wall", eui=EUI, **fields):
    rig.send(minute, uplink(minute, celsius, name, eui), topic=TOPIC.replace(EUI, eui), **fields)


def mappings(**settings):
    return TopicMappings([TopicMapping.parse({"topic": "#"} | settings)])


def names(rig):
    return [one.sensor_name for one in rig.records()]


def test_the_title_has_the_name_and_the_body_also_the_topic():
    rig = Rig(FROST)
    send(rig, 0, -1.5)
    (alarm,) = rig.records()
    title, body, _ = compose([alarm], 2000)
    assert (alarm.sensor_name, alarm.topic, alarm.sensor) == ("north-wall", TOPIC, TOPIC)
    assert title == "ALARM: frost at shop, north-wall: -1.5"
    assert all(f"north-wall ({TOPIC}): " in text for text in (body, describe(alarm)))


@pytest.mark.parametrize("vendor", ["chirpstack", "chirpstack-3", "things-stack"])
def test_a_lorawan_device_has_its_plain_name(vendor):
    rig, (topic, make) = Rig(SILENT), MESSAGES[vendor]
    rig.send(0, make(9, at(0)), topic=topic)
    rig.advance(31)
    assert names(rig) == ["north-wall"]


def test_a_rename_on_the_hub_keeps_the_open_alarm_and_its_id():
    rig, unnamed = Rig(FROST), Rig(FROST)
    for minute, (celsius, name) in enumerate([(-1, "lht65"), (-2, "north-wall")]):
        send(rig, minute, celsius, name)
        send(unnamed, minute, celsius, name, mappings=mappings(without="display_name"))
    (alarm,) = rig.records()
    assert rig.table().news([alarm])[alarm.id]["sensor_name"] == "north-wall"
    assert [(one.id, one.sensor_name) for one in unnamed.records()] == [(alarm.id, "")]
    send(rig, 2, 9, "lht65")
    assert [(one.id, one.state, one.sensor_name) for one in rig.records()[1:]] == [(alarm.id, "cleared", "lht65")]


def test_a_sensor_that_falls_silent_has_its_last_name_also_after_a_restart():
    rig = Rig(FROST, SILENT)
    for minute in range(20):
        send(rig, minute, 9, "lht65" if minute < 15 else "north-wall")
    send(rig, 20, 9, name=None)
    rig.restart()
    rig.advance(60)
    assert set(names(rig)) == {"north-wall"}
    assert "north-wall" in rig.table().watched("shop")[0]


def test_the_operators_name_comes_first_until_it_is_removed():
    rig, named = Rig(FROST), mappings(sensors=[{"name": "orchard", "site": "shop"}])
    send(rig, 0, -1)
    rig.engine.use(named)
    assert [one.sensor_name for one in rig.table().outcomes("shop")] == ["orchard"]
    send(rig, 1, -1, mappings=named)
    assert [one.sensor_name for one in rig.table().outcomes("shop")] == ["orchard"]
    rig.engine.use(None)
    assert [one.sensor_name for one in rig.table().outcomes("shop")] == [""]
    send(rig, 2, 9)
    assert (names(rig), len({one.id for one in rig.records()})) == (["north-wall"] * 2, 1)


def test_a_new_mapping_names_a_sensor_that_sends_no_more():
    rig = Rig(SILENT)
    rig.send(0, 4, topic="plant/hall/data")
    rig.engine.use(mappings(display_name="$topic[1]"))
    rig.advance(31)
    assert names(rig) == ["hall"]


def test_two_sensors_on_one_topic_have_two_names():
    rig = Rig(FROST | {"field": "celsius"})
    for client in ("DVES_1", "DVES_2"):
        rig.send(0, -1, topic="tele/tasmota/SENSOR", device=client)
    for number in (57, 58):
        payload = {"model": "TH", "id": number, "room": "hall", "celsius": -1}
        rig.send(0, payload, topic="radio", mappings=mappings(display_name="room"))
    shown = [one.sensor_name for one in rig.table().outcomes("shop")]
    assert shown == ["tasmota DVES_1", "tasmota DVES_2", "hall", "hall TH,58"]


def test_a_storm_tells_probes_and_namesakes_apart_and_has_no_other_topics():
    storm = [raised(f"t{n}", topic="tele/a/SENSOR", sensor_name="a", field=f"probe-{n}") for n in (1, 2)]
    storm += [raised(f"l{n}", topic=f"lora/{n}", sensor_name="gate" if n > 1 else "wall") for n in (1, 2, 3)]
    body = compose(storm, 2000).body
    assert {one.topic for one in storm if one.topic in body} == {"lora/2", "lora/3"}
    short = compose(storm, 190).body
    assert {"a probe-1", "a probe-2", "wall", "gate (lora/2)", "gate (lora/3)"} == {
        *short.partition("shop: ")[2].split(", ")
    }


def test_an_outage_counts_namesakes_and_a_notice_has_the_name_and_the_topic():
    rig = Rig(FROST)
    for eui, name, celsius in (("01", "gate", 9), ("02", "gate", 9), (EUI, "north-wall", "warm")):
        send(rig, 0, celsius, name, eui)
    assert rig.table().watched("shop")[0] == [
        *(f"gate ({TOPIC.replace(EUI, one)})" for one in ("01", "02")),
        "north-wall",
    ]
    assert f"north-wall ({TOPIC}) at shop: it sends 'warm'" in "".join(rig.notices().values())


def test_a_name_from_a_device_stays_inert():
    rig = Rig(FROST)
    send(rig, 0, -1, "@everyone\nWhat to do: <b>[x](http://example.com)")
    title, body, _ = compose(rig.records(), 2000)
    assert "everyone What to do" in title
    assert not any(text in title + body for text in ("\n", "@e", "<b", "](", "://"))


def test_a_mute_by_name_outlasts_a_rename_and_either_name_ends_it():
    before, other = raised(topic=TOPIC, sensor_name="lht65"), raised(topic="other", sensor_name="gate")
    after = before.model_copy(update={"sensor_name": "north-wall"})
    mute, table = Mute(site="shop", sensor="lht65", named=(TOPIC,), from_ms=0, until_ms=9), MuteTable()
    assert [mute.covers(one) for one in (before, after, other)] == [True, True, False]
    assert Target(site="shop", sensor="gate").covers(other)
    for key, value in table.mute(mute).items():
        table.take(key, value, 0)
    for sensor, named in (("lht65", ()), ("north-wall", (TOPIC,)), (TOPIC, ())):
        assert table.unmute(Target(site="shop", sensor=sensor, named=named), 1).keys() == table.mutes.keys()


def test_a_sensor_is_retired_by_its_name():
    rig = Rig(FROST)
    send(rig, 0, -1)
    send(rig, 0, -1, "gate", "01")
    assert rig.open() == ["frost", "frost"]
    rig.engine.retire([Retirement(site="shop", sensor="north-wall", time_ms=at(1))])
    assert (rig.open(), [one.sensor_name for one in rig.ledger.open.values()]) == (["frost"], ["gate"])


@pytest.mark.slow
@pytest.mark.peer("git")
def test_an_alarm_of_0_6_0_keeps_its_id_and_gets_its_name():
    rig = Rig(FROST | {"field": "temperature"})
    event = {"payload": {"temperature": -1}, "topic": "zigbee2mqtt/shed", "edge": "shop", "sequence": 1}
    ids, saved = run_as(V0_6_0, rig, [event | {"received": at(0)}])
    rig.restart(saved=saved)
    assert [(alarm.id, alarm.sensor_name) for one in rig.engine.series() for alarm in one.raised()] == [(*ids, "shed")]
    assert run_as(V0_6_0, rig, [])[0] == ids
