"""A mapping says where the name is that people see for a sensor, and that changes nothing else."""

import json

import cbor2
import pytest

from tests.values.vendor_payloads import MESSAGES, SHELLY
from tidegate import Event
from tidegate.errors import ConfigError
from tidegate.mapping_records import encode_mapping
from tidegate_values.mappings import TopicMapping, TopicMappings
from tidegate_values.payloads import read_values
from tidegate_values.sensors import Sensors

NOW_MS = 1_790_000_000_000


def event_of(topic, payload, **settings):
    mappings = TopicMappings([TopicMapping.parse({"topic": "#"} | settings)]) if settings else None
    return Event.of(payload, topic=topic, edge="shop", received=NOW_MS, mappings=mappings)


def name_of(topic, payload=1, **settings):
    event, sensors = event_of(topic, payload, **settings), Sensors()
    name = sensors.display_name_of(sensors.identify(event, found := read_values(event)))
    return found.display_name if name is None else name


def test_the_shipped_names():
    assert {vendor: name_of(topic, make(9, NOW_MS)) for vendor, (topic, make) in MESSAGES.items()} == {
        **dict.fromkeys(["chirpstack", "chirpstack-3", "things-stack"], "north-wall"),
        **dict.fromkeys(["tasmota-sensor", "tasmota-state"], "tasmota_4A10C2"),
        **dict.fromkeys(["shelly-notification", "shelly-event"], SHELLY),
        "shelly-1": "shellyht-F3DA41/temperature",
        "shelly-1-info": "shellyplug-s-F3DA41",
        "shelly-status": "",
        "zigbee2mqtt": "kitchen/freezer",
        "zigbee2mqtt-device": "freezer",
    }
    assert (name_of("shed/sensor/floor/state"), name_of("zigbee2mqtt/bridge/state")) == ("shed/floor", "")


@pytest.mark.parametrize("topic", ["stat/a/POWER{}", "shellies/a/ext_temperature/{}", "a/binary_sensor/door_{}/state"])
def test_two_bare_values_of_a_device_have_two_names(topic):
    assert len({"", name_of(topic.format(1)), name_of(topic.format(2))}) == 3


@pytest.mark.parametrize(
    ("places", "name"),
    [
        ("room", "hall"),
        ("$.info.number", "7"),
        (["missing", "room", "$topic[-1]"], "hall/c"),
        (["$topic[:2]", "$topic[9]"], "a/b"),
        (["info", "room.inner", "on"], ""),
    ],
)
def test_places(places, name):
    payload = {"room": "hall", "info": {"number": 7}, "on": True, "celsius": 4}
    for encoded in (payload, cbor2.dumps(payload)):
        assert name_of("a/b/c", encoded, display_name=places) == name


def test_a_flat_payload_has_a_name_and_the_same_values_and_sensor():
    events = [event_of("a", {"room": "hall", "celsius": 4}, **one) for one in ({}, {"display_name": "room"})]
    plain, named = ((read_values(one).values, Sensors().identify(one, read_values(one))) for one in events)
    assert (plain, read_values(events[1]).display_name) == (named, "hall")


@pytest.mark.parametrize("settings", [{"keep": "object.*"}, {"value": "object"}, {"ignore": "deviceInfo"}])
def test_a_name_needs_not_be_among_the_values(settings):
    topic, make = MESSAGES["chirpstack"]
    assert name_of(topic, make(9, NOW_MS), **settings) == "north-wall"


def test_the_operator_comes_first_and_can_switch_a_name_off():
    topic, make = MESSAGES["chirpstack"]
    assert name_of(topic, make(9, NOW_MS), sensors=[{"name": "orchard", "site": "shop"}]) == "orchard"
    assert name_of(topic, make(9, NOW_MS), without="display_name") == ""


@pytest.mark.parametrize(
    ("sent", "name"),
    [(" a\r\nb\x1b[2J\u202e ", "a b [2J"), ("❄" * 100, "❄" * 100), ("x" * 101, ""), ("\n", ""), (10**4000, "")],
    ids=["controls", "longest", "too long", "blank", "huge number"],
)
def test_a_name_is_a_short_printable_line(sent, name):
    assert name_of("a", {"room": sent, "celsius": 4}, display_name="room") == name


@pytest.mark.parametrize("place", ["$topic", "$topic[a]", "items[*].name", "$key", "'text'", "a..b"])
def test_other_places_are_refused(place):
    with pytest.raises(ConfigError, match="neither a field"):
        TopicMapping.parse({"topic": "a", "display_name": place})


def test_its_record_has_the_new_version():
    assert json.loads(encode_mapping(TopicMapping.parse({"topic": "a", "display_name": "room"})))["version"] == 4
