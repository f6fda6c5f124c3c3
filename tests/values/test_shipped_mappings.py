"""The shipped mappings settle what the vendors' topics leave in doubt, and change nothing else."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.values.vendor_payloads import HUBS, MESSAGES, fresh, iso, tasmota_climate, tasmota_sensor, zigbee
from tidegate import Event
from tidegate.mapping_records import encode_mapping
from tidegate_values.mappings import TopicMapping, TopicMappings, shipped_mappings
from tidegate_values.payloads import read_values
from tidegate_values.payloads.flat import FlatValues
from tidegate_values.quality import judge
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
        "display_name",
        "fields",
    }
    entries = [entry.model_dump(exclude_defaults=True) for one in shipped_mappings() for entry in one.fields]
    assert set().union(*entries) == {"name", "unit_like", "min", "error_codes"}


@pytest.mark.parametrize("vendor", MESSAGES)
def test_a_vendors_messages_are_one_sensor_without_a_doubt_or_a_problem_and_keep_their_fields(vendor):
    topic, make = MESSAGES[vendor]
    assert sensors_and_doubts(events_of(topic, make)) == (1, [])
    for here, elsewhere in zip(events_of(topic, make), events_of("other", make), strict=True):
        found, plain = read_values(here), read_values(elsewhere)
        assert (found.problems, found.source) == ((), plain.source)
        assert [one._replace(time_ms=0) for one in found.values] == [one._replace(time_ms=0) for one in plain.values]


@pytest.mark.parametrize("vendor", MESSAGES)
def test_a_topic_without_error_codes_keeps_the_fast_reader_of_flat_payloads(vendor):
    topic, make = MESSAGES[vendor]
    topic = topic.replace("/sensor/temperature", "/sensor/battery")
    for here, elsewhere in zip(events_of(topic, make), events_of("other", make), strict=True):
        assert type(read_values(here)) is type(read_values(elsewhere))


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
        return found.values, found.problems, found.is_mapped

    assert all(reading(topic) == reading("other") for topic, _ in MESSAGES.values())


def test_a_flat_payload_keeps_the_shortcut_and_loads_no_jsonpath():
    assert {type(read_values(one)) for one in events_of(*MESSAGES["zigbee2mqtt"])} == {FlatValues}
    program = (
        "import sys; from tidegate import Event; from tidegate.values import values_of;"
        "values_of(Event.of({'c': 1, 'last_seen': 1, 'update': {}}, topic='zigbee2mqtt/a'));"
        "sys.exit('jsonpath' in sys.modules)"
    )
    subprocess.run([sys.executable, "-c", program], check=True, env=os.environ)


def read(topic, payload, **settings):
    return read_values(next(events_of(topic, lambda *_: payload, **settings)))


def numbers(found, start=""):
    return [(one.name, one.number) for one in found.values if one.number is not None and one.name.startswith(start)]


@pytest.mark.parametrize(("topic", "key"), [("tele/a/SENSOR", None), ("stat/a/STATUS10", "StatusSNS")])
def test_tasmotas_units_apply_to_all_values_of_their_quantity(topic, key):
    payload = {
        "BME280": {"Temperature": 75.2, "Humidity": 36, "DewPoint": 46.4, "HeatIndex": 74, "SeaPressure": 760},
        "MAX31855": {"ProbeTemperature": 400, "ReferenceTemperature": 70, "Error": 0},
        "MLX90614": {"OBJTMP": 24},
        "TX23": {"Speed": {"Act": 14.8}, "Dir": {"Deg": 247.5}},
    }
    units = {"PressureUnit": "mmHg", "TempUnit": "F", "SpeedUnit": "km/h"}

    def with_units(payload):
        values = read(topic, {key: payload} if key else payload).values
        return {one.name.rpartition(".")[2]: one.unit for one in values if one.unit}

    temperatures = ["Temperature", "DewPoint", "HeatIndex", "ProbeTemperature", "ReferenceTemperature"]
    assert with_units(payload | units) == dict.fromkeys(temperatures, "F") | {"SeaPressure": "mmHg", "Act": "km/h"}
    assert with_units(payload) == {}


@pytest.mark.parametrize("unit", ["C", "F"])
@pytest.mark.parametrize("settings", [{}, {"keep": "*.DewPoint"}, {"inherit": False}])
def test_a_declared_unit_converts_the_dew_point_from_the_stated_one(unit, settings):
    found = read("tele/a/SENSOR", tasmota_climate(24, unit), fields=[{"name": "*DewPoint", "unit": "°C"}], **settings)
    assert [(one.number, one.unit) for one in found.values if one.name == "DHT11.DewPoint"] == [(8, "°C")]


def test_an_operator_can_switch_unit_like_off_or_use_it_elsewhere():
    def unit(topic, **entry):
        found = read(topic, tasmota_climate(24), fields=[{"name": "*DewPoint", **entry}])
        return next(one.unit for one in found.values if one.name == "DHT11.DewPoint")

    assert (unit("tele/a/SENSOR", without="unit_like"), unit("a/tele/SENSOR", unit_like="Temperature")) == (None, "C")
    mapping = TopicMapping.parse({"topic": "a", "fields": [{"name": "*DewPoint", "unit_like": "Temperature"}]})
    assert json.loads(encode_mapping(mapping))["version"] == 4


@pytest.mark.parametrize(
    "extra",
    [
        lambda _: {"time": iso(START_MS)},
        lambda _: {},
        lambda at: {"time": iso(START_MS), "uplink_token": f"token{'AB'[at]}"},
        lambda at: {"timestamp": 24634 + at},
    ],
)
def test_an_uplink_keeps_each_reception_by_gateways_that_share_an_id(extra):
    gateways = [{"gateway_ids": {"gateway_id": "packetbroker"}, "rssi": -101 - at, **extra(at)} for at in range(2)]
    gateways.append({"gateway_ids": {"gateway_id": "own"}, "rssi": -80})
    payload = {"uplink_message": {"rx_metadata": gateways}}
    found = read("v3/a/devices/b/up", payload)
    assert found.problems == ()
    assert [number for name, number in numbers(found) if name.endswith("packetbroker/rssi")] == [-101, -102]
    assert [one.kind for one in read("other", payload, not_source="*").problems] == ["ambiguous"]


def test_decoded_samples_that_clash_are_still_withheld():
    samples = [{"id": "a", "value": 1}, {"id": "a", "value": 2}]
    found = read("v3/a/devices/b/up", {"uplink_message": {"decoded_payload": {"probes": samples}}})
    assert (numbers(found), [one.kind for one in found.problems]) == ([], ["ambiguous"])


def test_a_tracker_that_passes_ever_new_gateways_raises_no_doubt():
    def uplink(number, _):
        gateway = {"gateway_ids": {"gateway_id": f"gw-{number}", "eui": f"0016C001F153A1{number:02}"}, "rssi": -90}
        return {"uplink_message": {"rx_metadata": [gateway]}}

    assert sensors_and_doubts(events_of("v3/a/devices/b/up", uplink)) == (1, [])
    assert sensors_and_doubts(events_of("other", uplink))[1]


@pytest.mark.parametrize(
    ("topic", "key"),
    [
        ("v3/a/devices/b/down/queued", "downlink_queued"),
        ("v3/a/devices/b/down/failed", "downlink_failed"),
        ("v3/a/devices/b/location/solved", "location_solved"),
        ("v3/a/devices/b/service/data", "service_data"),
        ("application/a/device/b/command/down", "object"),
    ],
)
def test_a_hubs_other_topics_continue_with_its_new_client_id(topic, key):
    def message(number, _):
        return {"correlation_ids": [fresh(number)], key: {"f_port": 1, "f_cnt": number}}

    assert sensors_and_doubts(events_of(topic, message, restarting)) == (1, [])


@pytest.mark.parametrize("topic", ["zigbee2mqtt/bridge/event", "zigbee2mqtt/bridge/response/device/options"])
def test_the_devices_that_zigbee2mqtt_reports_on_are_no_sensors(topic):
    def message(number, _):
        return {"data": {"id": ["plug", "bulb"][number % 2], "restart_required": False}, "status": "ok"}

    assert sensors_and_doubts(events_of(topic, message)) == (1, [])
    assert sensors_and_doubts(events_of("other", message))[1]


def test_a_type_names_a_record_only_among_named_ones():
    status = [{"type": "upload_battery", "battery": 100}, {"type": "upload_interval", "interval": 3600}]
    measured = [{"type": "report_telemetry", "measurementId": 4097, "measurementValue": 20.8}]
    found = read("a", {"m": measured + status})
    assert found.problems == ()
    assert numbers(found) == [
        *numbers(read("a", {"m": measured})),
        ("m.upload_battery/battery", 100),
        ("m.upload_interval/interval", 3600),
    ]
    assert numbers(read("a", {"m": status})) == [("m.0.battery", 100), ("m.1.interval", 3600)]
    taken = read("a", {"m": [{"id": "air", "c": 1}, {"type": "air", "c": 2}]})
    assert (numbers(taken), [one.kind for one in taken.problems]) == ([("m.air/c", 1)], ["ambiguous"])


def judged(topic, payload):
    return [judge(one, 20.0)[0].number for one in read(topic, payload).values if one.raw in (-127, 999)]


def test_a_weak_lora_signal_is_a_reading_and_a_probe_beside_it_has_still_failed():
    gateways = [{"gatewayId": "a", "rssi": -127, "channel_rssi": -127}]
    uplink = {"uplink_message": {"decoded_payload": {"c": -127}, "rx_metadata": gateways}}
    assert judged("v3/a/devices/b/up", uplink) == [None, -127, -127]
    assert judged("application/a/device/b/event/up", {"object": {"c": -127}, "rxInfo": gateways}) == [None, -127, -127]


@pytest.mark.parametrize(
    ("topic", "payload"),
    [
        ("ext_temperature/0", 999),
        ("ext_temperature_f/0", 999),
        ("ext_humidity/0", 999),
        ("ext_temperatures", {"0": {"hwID": "2885186e38190123", "tC": 999}}),
        ("info", {"ext_temperature": {"0": {"tC": 999}}}),
    ],
)
def test_a_failed_probe_on_a_shellys_add_on_has_no_number(topic, payload):
    assert judged(f"shellies/shelly1-F3DA41/{topic}", payload) == [None]
    assert judged("shellies/shelly1-F3DA41/relay/0/power", 999) == [999]


@pytest.mark.parametrize(
    ("quantity", "code"), [("temperature", -99.5), ("temperature", -100), ("temperature", 999), ("humidity", 999)]
)
def test_the_codes_of_a_shelly_ht_have_no_number(quantity, code):
    def number(level, payload):
        return read(f"shellies/shellyht-F3DA41/sensor/{level}", payload).values[0].number

    assert (number(quantity, code), number(quantity, 12.5), number("lux", code)) == (None, 12.5, code)


def test_mapping_try_warns_only_of_the_operators_entries():
    options = ["--topic", "tele/a/SENSOR", "--field", "*Dew unit=°C", json.dumps(tasmota_climate(24))]
    command = [Path(sys.executable).with_name("tidegate"), "mapping", "try", *options]
    warnings = subprocess.run(command, check=True, capture_output=True, text=True).stderr.splitlines()
    assert [line.split("'")[1] for line in warnings] == ["*Dew"]
