"""An alarm on a LoRaWAN thermometer clears although ChirpStack has restarted with a new client id."""

import pytest

from tests.alarms.released import run_as
from tests.alarms.rig import Rig, at
from tests.support.commits import V0_6_0
from tests.values.vendor_payloads import MESSAGES, tasmota_climate

TOPIC, uplink = MESSAGES["chirpstack"]
FROST = {"name": "frost", "topic": "application/+/device/+/event/up", "field": "object.TempC_SHT", "below": 2}
BEFORE, AFTER = "f45e0914e03a4134", "9f748a8171364218"


def payload(minute, celsius):
    return uplink(minute, at(minute)) | {"object": {"TempC_SHT": celsius}}


def send(rig, minutes, client, celsius):
    for minute in minutes:
        rig.send(minute, payload(minute, celsius), topic=TOPIC, device=client)
    rig.advance(minutes[-1])


def test_the_alarm_clears_after_the_restart():
    rig = Rig(FROST)
    send(rig, range(5), BEFORE, -1.5)
    assert rig.open() == ["frost"]
    send(rig, range(5, 10), AFTER, 12)
    assert (rig.open(), rig.engine.series_count, [*rig.engine.doubts(recent_only=True)]) == ([], 1, [])


@pytest.mark.slow
@pytest.mark.peer("git")
@pytest.mark.parametrize("clients", [[BEFORE], [BEFORE, AFTER]])
def test_an_alarm_that_0_6_0_has_raised_stays_open_and_then_clears(clients):
    events = [
        {"payload": payload(n, -1.5), "topic": TOPIC, "edge": "shop", "sequence": 1 + n, "received": at(n)}
        | {"device": clients[n * len(clients) // 10]}
        for n in range(10)
    ]
    rig = Rig(FROST)
    ids, saved = run_as(V0_6_0, rig, events)
    rig.restart(saved=saved)
    rig.sequence = 100
    send(rig, range(61, 63), "0c1d2e3f40516273", -2)
    still_open = [alarm.id for one in rig.engine.series() for alarm in one.raised()]
    assert (len(ids), len(still_open), still_open[0] in ids) == (len(clients), 1, True)
    send(rig, range(63, 68), "0c1d2e3f40516273", 12)
    assert rig.open() == []


@pytest.mark.slow
@pytest.mark.peer("git")
def test_an_alarm_on_a_dew_point_continues_when_the_field_gets_its_unit():
    place = {"topic": "tele/a/SENSOR", "device": "chip"}
    rig = Rig({"name": "damp", "topic": "tele/+/SENSOR", "field": "DHT11.DewPoint", "above": 10})
    events = [
        {"payload": tasmota_climate(30), "edge": "shop", "sequence": 1 + n, "received": at(n), **place}
        for n in range(10)
    ]
    ids, saved = run_as(V0_6_0, rig, events)
    rig.restart(saved=saved)
    rig.sequence = 100
    rig.send(61, tasmota_climate(30), **place)
    assert [alarm.id for one in rig.engine.series() for alarm in one.raised()] == [*ids] != []
    for minute in range(62, 68):
        rig.send(minute, tasmota_climate(20), **place)
    rig.advance(67)
    assert rig.open() == []
