"""A narrower mapping inherits from the broader ones, and a stored one keeps its meaning."""

import json
import pickle
import sys
from contextlib import suppress

import pytest

from tests.support.seeds import seeded
from tidegate import Event
from tidegate.errors import ConfigError
from tidegate.mapping_records import MappingRecords, encode_mapping
from tidegate_values.mapping_fields import FieldMeaning
from tidegate_values.mappings import FIELDS, TopicMapping, TopicMappings
from tidegate_values.payloads import read_values, unread_numbers
from tidegate_values.sensors import Sensors

NOW_MS = 1_790_000_000_000
TENTHS = {"topic": "freezers/+", "ignore": "rssi", "fields": [{"name": "c", "scale": 0.1, "unit": "°C"}]}
CALIBRATED = {"topic": "freezers/7", "fields": [{"name": "c", "offset": 0.5}]}


def layered(*settings):
    return TopicMappings(map(TopicMapping.parse, settings))


def read(mappings, payload, topic="freezers/7", time=NOW_MS):
    event = Event.of(payload, topic=topic, edge="shop", time=time, mappings=mappings)
    runs = Sensors().by_sensor(event, read_values(event))
    return [(sensor.label, one.name, one.number, one.unit) for sensor, values in runs for one in values]


def number(*settings, sent=-180):
    return read(layered(*settings), {"c": sent})[0][2]


def test_a_mapping_with_an_offset_keeps_the_scale_and_the_other_settings_of_the_broader_one():
    mappings = layered(TENTHS, CALIBRATED, {"topic": "#", "per_client": False})
    assert read(mappings, {"c": -180, "rssi": -60}) == [("", "c", -17.5, "°C")]
    assert read(mappings, {"c": -180}, "freezers/8") == [("", "c", -18, "°C")]
    assert read(pickle.loads(pickle.dumps(mappings)), {"c": -180}) == [("", "c", -17.5, "°C")]


def test_the_narrower_mapping_wins_however_specific_the_broader_entry_is():
    exact = {"name": "c", "site": "shop", "since": "2026-01-01T00:00Z", "scale": 10}
    narrow = {"topic": "freezers/7", "fields": [{"name": "*", "scale": 2}]}
    assert number({"topic": "freezers/+", "fields": [exact]}, narrow) == -360
    assert number(TENTHS | {"topic": "+/7"}, narrow | {"topic": "freezers/+"}) == -360


def test_a_narrower_mapping_can_state_a_default_again():
    broad = {"topic": "freezers/+", "guess": False, "time_offset": "dt", "time_unit": "ms"}
    found = layered(broad, {"topic": "freezers/7", "guess": True, "time_unit": "s"}).find("freezers/7")
    assert (found.guess, found.time_unit, found.time_offset) == (True, "s", "dt")


def test_without_switches_off_a_setting_a_table_or_a_setting_of_a_field():
    payload = {"c": -180, "rssi": -60}
    assert [one[2] for one in read(layered(TENTHS, CALIBRATED | {"without": "ignore"}), payload)] == [-17.5, -60]
    assert read(layered(TENTHS, CALIBRATED | {"without": "fields"}), payload) == [("device-1", "c", -179.5, None)]
    strict = {"topic": "#", "fields": [{"name": "c", "min": -30, "error_codes": 85, "from_unit": "K", "unit": "°C"}]}

    def without(*names):
        return {"topic": "freezers/+", "fields": [{"name": "c", "without": names}]}

    assert [number(strict, without(name), sent=85) for name in ("min", "error_codes", "unit")] == [None] * 3
    assert number(strict, without("min", "error_codes"), sent=85) == -188.15
    assert number(strict, without("unit", "error_codes"), CALIBRATED, sent=85) == 85.5


@pytest.mark.parametrize("settings", [{"without": "scale"}, {"fields": [{"name": "c", "without": "time"}]}])
def test_without_takes_only_the_names_of_settings(settings):
    with pytest.raises(ConfigError, match=r"without can't switch off '\w+': give some of \w+, "):
        TopicMapping.parse({"topic": "a"} | settings)


def test_inherited_codes_for_good_give_way_to_a_narrower_standard():
    broad = {"topic": "freezers/+", "value": "v", "quality": "q", "good": [2]}
    mappings = layered(broad, {"topic": "freezers/7", "quality_codes": "opc-da"})
    assert [read(mappings, {"v": 1, "q": 192}, topic)[0][2] for topic in ("freezers/7", "freezers/8")] == [1, None]


def test_names_layer_by_their_dates_and_a_field_entry_finds_a_name_of_another_mapping():
    name = {"site": "shop", "topic": "freezers/7"}
    broad = {
        "topic": "#",
        "sensors": [name | {"name": "old"}],
        "fields": [{"name": "c", "sensor": "new", "scale": 2}],
    }
    narrow = {"topic": "freezers/7", "sensors": [{"name": "new", "site": "shop", "since": "2026-01-01T00:00Z"}]}
    assert read(layered(broad, narrow), {"c": 1}) == [("new", "c", 2, None)]
    assert read(layered(broad, narrow), {"c": 1}, time=1_700_000_000_000) == [("old", "c", 1, None)]
    assert read(layered(broad, {"topic": "freezers/7", "without": "sensors"}), {"c": 1})[0][0] == "device-1"


@pytest.mark.parametrize("version", [1, 2, 3])
def test_a_stored_mapping_takes_only_the_gateways_per_client_also_after_it_is_written_again(version):
    def stored(values):
        records = MappingRecords()
        for topic, value in values.items():
            records.take(Event.of(value, device=topic))
        return records.mappings()

    gateway = {"topic": "#", "per_client": False, "keep": "c"}
    earlier = [dict(one) for one in (TENTHS | {"per_client": True}, CALIBRATED, gateway)]
    mappings = stored({one.pop("topic"): {"version": version, "mapping": one} for one in earlier})
    rewritten = stored({one.topic: encode_mapping(one) for one in mappings})
    exported = layered(*(one.to_dict() for one in mappings))
    assert mappings == rewritten == exported
    assert read(mappings, {"c": -180, "rssi": -60}) == [("", "c", -179.5, None), ("", "rssi", -60, None)]
    assert read(mappings, {"load": 1}, "$SYS/load") == [("", "load", 1, None)]
    newer = TopicMappings([*mappings, TopicMapping.parse(CALIBRATED | {"topic": "freezers/8"})])
    assert read(newer, {"c": -180, "rssi": -60, "v": 3}, "freezers/8") == [
        ("device-1", "c", -17.5, "°C"),
        ("device-1", "v", 3, None),
    ]


def test_a_record_has_version_4_only_if_it_uses_something_new():
    def version(takes_settings=False, **settings):
        mapping = TopicMapping.parse(CALIBRATED | settings)
        return json.loads(encode_mapping(mapping, takes_settings=takes_settings))["version"]

    assert (version(), version(inherit=False), version(guess=True), version(takes_settings=True)) == (3, 3, 3, 4)
    assert {version(without="time"), version(time_field="at"), version(not_source="id")} == {4}
    assert {version(fields=[{"name": "c", **one}]) for one in ({"holds_for": "26h"}, {"without": "min"})} == {4}
    assert (len(FIELDS), len(FieldMeaning.model_fields)) == (31, 18), "a further setting needs a new version"


CHOICES = {
    "records": ["$.items[*]", "$.c"],
    "columns": [["c", "t"]],
    "separator": [";"],
    "comma": ["decimal"],
    "device": ["id", "$topic[1]", "$key"],
    "source": ["id", "$none"],
    "name": ["id"],
    "value": ["c", "items"],
    "value_names": ["$.names"],
    "time": ["t", "$event"],
    "time_field": ["c", "items"],
    "time_format": ["%H"],
    "time_offset": ["c"],
    "time_step": ["c"],
    "unit": ["'°F'", "id"],
    "quality": ["c"],
    "quality_codes": ["opc-ua"],
    "good": [[1]],
    "guess": [False],
}
FIELD_CHOICES = [
    {"from_unit": "°F", "unit": "°C"},
    {"unit": "W"},
    {"min": 9},
    {"max": -9},
    {"kind": "state"},
    {"kind": "counter", "wraps_at": 4, "wraps_to": -4, "max_rate": "1/h"},
    *({"without": name} for name in ("unit", "from_unit", "kind", "wraps_at", "wraps_to", "max_rate")),
]


def test_no_combination_of_valid_mappings_raises_while_an_event_is_read():
    chance = seeded()

    def some_mapping(topic):
        while True:
            settings = {name: chance.choice(some) for name, some in CHOICES.items() if chance.random() < 0.3}
            settings |= {"without": chance.sample(list(CHOICES), 4), "topic": topic}
            with suppress(ConfigError):
                return TopicMapping.parse(settings | {"fields": [{"name": "*"} | chance.choice(FIELD_CHOICES)]})

    record = {"id": "a", "c": 1, "t": NOW_MS}
    payloads = [record, record | {"items": [record, 2], "names": ["x", "y"]}, [record], "1;2", "1,2", "5 °F", 7]
    for _ in range(300):
        mappings = TopicMappings(map(some_mapping, ("#", "freezers/+", "freezers/7")))
        for payload in payloads:
            read(mappings, payload)
            unread_numbers(Event.of(payload, topic="freezers/7", mappings=mappings))


def calls_for_new_topics(count):
    filters = [f"line-{n}/+/data" if n % 2 else f"+/cell-{n}/#" for n in range(count)]
    mappings = layered(TENTHS | {"topic": "#"}, *(CALIBRATED | {"topic": one} for one in filters))
    topics, calls = [f"line-{n % 10}/{n}/data" for n in range(100)], []
    sys.setprofile(lambda *_: calls.append(None))
    try:
        found = list(map(mappings.find, topics))
    finally:
        sys.setprofile(None)
    assert len(set(map(id, found))) == 6, "the topics with the same mappings share one combination"
    return len(calls)


def test_a_thousand_mappings_cost_a_new_topic_as_much_as_a_hundred():
    calls_for_new_topics(10)  # whatever is done once in a process
    assert calls_for_new_topics(1_000) == calls_for_new_topics(100)
