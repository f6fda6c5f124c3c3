"""The shipped mappings settle what the vendors' topics leave in doubt, and change nothing else."""

import os
import subprocess
import sys

import pytest

from tests.values.vendor_payloads import HUBS, MESSAGES, tasmota_sensor, zigbee
from tidegate import Event
from tidegate_values.mappings import TopicMapping, TopicMappings, shipped_mappings
from tidegate_values.payloads import read_values
from tidegate_values.payloads.flat import FlatValues
from tidegate_values.sensors import Sensors

START_MS, DELAY_MS = 1_790_000_000_000, 20_000


def events_of(topic, make, client=lambda _: "hub", **settings):
    mappings = TopicMappings([TopicMapping.parse({"topic": "#"} | settings)]) if settings else None
    for number in range(24):
        time_ms = START_MS + 60_000 * number
        place = {"topic": topic, "device": client(number), "sequence": number + 1, "mappings": mappings}
        yield Event.of(make(number, time_ms - DELAY_MS), received=time_ms, **place)


def sensors_and_doubts(events):
    sensors = Sensors()
    labels = {one.label for event in events for one, _ in sensors.by_sensor(event, read_values(event))}
    return len(labels), [one.detail for *_, one in sensors.doubts()]


def restarting(number):
    return "f45e0914e03a4134" if number < 7 else "9f748a8171364218"


def in_turns(number):
    return ["DVES_4A10C2", "DVES_77B0E1"][number % 2]


def test_they_have_only_settings_that_start_no_series():
    assert {name for one in shipped_mappings() for name in one.settings_used} == {
        "per_client",
        "time_field",
        "not_source",
    }


@pytest.mark.parametrize("vendor", MESSAGES)
def test_a_vendors_messages_are_one_sensor_without_a_doubt_or_a_problem_and_keep_their_fields(vendor):
    topic, make = MESSAGES[vendor]
    assert sensors_and_doubts(events_of(topic, make)) == (1, [])
    for here, elsewhere in zip(events_of(topic, make), events_of("other", make), strict=True):
        found, plain = read_values(here), read_values(elsewhere)
        assert (found.problems, found.source, type(found)) == ((), plain.source, type(plain))
        assert [one._replace(time_ms=0) for one in found.values] == [one._replace(time_ms=0) for one in plain.values]


@pytest.mark.parametrize("vendor", HUBS)
def test_a_hubs_new_client_id_continues_the_sensor_unless_the_operator_says_otherwise(vendor):
    assert sensors_and_doubts(events_of(*MESSAGES[vendor], restarting)) == (1, [])
    assert sensors_and_doubts(events_of(*MESSAGES[vendor], restarting, ignore="rssi", inherit=False)) == (1, [])
    assert sensors_and_doubts(events_of(*MESSAGES[vendor], restarting, per_client=True)) == (2, [])
    assert sensors_and_doubts(events_of(*MESSAGES[vendor], restarting, without="per_client"))[0] == 2


def test_zigbee2mqtt_keeps_the_label_that_stored_files_have_across_a_restart():
    events = events_of(*MESSAGES["zigbee2mqtt-device"], lambda number: f"mqttjs_{number // 12}be1c07a")
    sensors = Sensors()
    assert ({sensors.identify(one, read_values(one)).label for one in events}, sensors.doubts()) == ({"mqttjs_*"}, [])


def test_two_instances_of_chirpstack_publish_for_one_sensor():
    assert sensors_and_doubts(events_of(*MESSAGES["chirpstack"], in_turns)) == (1, [])
    assert sensors_and_doubts(events_of(*MESSAGES["chirpstack"], in_turns, per_client=False)) == (1, [])


@pytest.mark.parametrize(
    "vendor", ["tasmota-sensor", "shelly-1", "shelly-status", "shelly-notification", "zigbee2mqtt"]
)
def test_two_devices_on_one_topic_stay_apart(vendor):
    assert sensors_and_doubts(events_of(*MESSAGES[vendor], in_turns)) == (2, [])


def test_what_the_topic_does_not_identify_stays_a_doubt():
    def reading(number):
        return 100 * (1 + number % 2) + number

    def endpoints(number, _):
        return {
            "ZbReceived": {"0x4A21": {"Device": "0x4A21", "ActivePower": reading(number), "Endpoint": 1 + number % 2}}
        }

    def probes(number, time_ms):
        return MESSAGES["chirpstack"][1](number, time_ms) | {
            "object": {"probe_id": f"p{number % 2}", "c": reading(number)}
        }

    assert sensors_and_doubts(events_of(*MESSAGES["zigbee2mqtt"], lambda number: f"mqttjs_{number % 2}be1c07a"))[1]
    assert sensors_and_doubts(events_of("tele/bridge/SENSOR", endpoints))[1]
    assert sensors_and_doubts(events_of(MESSAGES["chirpstack"][0], probes))[1]
    for topic, _ in MESSAGES.values():
        assert sensors_and_doubts(events_of(topic, lambda number, _: {"id": 1 + number % 2, "c": reading(number)}))[1]


def delays_ms(events):
    return {event.event_time_ms - one.time_ms for event in events for one in read_values(event).values if one.number}


@pytest.mark.parametrize("vendor", [*HUBS, "zigbee2mqtt", "zigbee2mqtt-device", "shelly-notification", "shelly-1-info"])
def test_the_values_have_the_time_that_the_vendor_states(vendor):
    assert delays_ms(events_of(*MESSAGES[vendor])) == {DELAY_MS}
    assert delays_ms(events_of(*MESSAGES[vendor], fields=[{"name": "*", "min": -99}])) == {DELAY_MS}
    assert delays_ms(events_of(*MESSAGES[vendor], time="$event")) == {0}


def test_a_time_without_a_zone_is_not_used_and_a_stated_unit_is():
    events = list(events_of("tele/plug/SENSOR", tasmota_sensor))
    assert delays_ms(events) == {0}
    assert {one.name: one.unit for one in read_values(events[0]).values if one.unit} == {"DS18B20.Temperature": "F"}
    assert delays_ms(events_of("zigbee2mqtt/a", lambda *_: {"c": 1, "last_seen": "2026-09-21T12:00:00"})) == {0}


def test_a_cached_state_that_zigbee2mqtt_publishes_again_keeps_its_time():
    found = read_values(Event.of(zigbee(1, START_MS - 3_600_000), topic="zigbee2mqtt/a", received=START_MS))
    assert {one.time_ms for one in found.values} == {START_MS - 3_600_000}


@pytest.mark.parametrize(
    "payload", [{"c": 1}, {"c": 1, "last_seen": 12, "publishedAt": None}, [1, 2], 4.5, "ON", b"\xff", {"a": {"b": 1}}]
)
def test_another_payload_reads_as_on_any_other_topic(payload):
    def reading(topic):
        found = read_values(Event.of(payload, topic=topic, received=START_MS))
        return found.values, found.problems, found.is_mapped, type(found)

    assert all(reading(topic) == reading("other") for topic, _ in MESSAGES.values())


def test_a_flat_payload_keeps_the_shortcut_and_loads_no_jsonpath():
    assert {type(read_values(one)) for one in events_of(*MESSAGES["zigbee2mqtt"])} == {FlatValues}
    program = (
        "import sys; from tidegate import Event; from tidegate.values import values_of;"
        "values_of(Event.of({'c': 1, 'last_seen': 1, 'update': {}}, topic='zigbee2mqtt/a'));"
        "sys.exit('jsonpath' in sys.modules)"
    )
    subprocess.run([sys.executable, "-c", program], check=True, env=os.environ)
