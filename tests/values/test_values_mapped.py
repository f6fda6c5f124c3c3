"""What an operator's mapping makes of a payload."""

import json
import pickle
import re
from pathlib import Path

import pytest

from tests.values.payloads import ISO_T0, T0, read, told
from tidegate.errors import ConfigError
from tidegate.mapping_records import encode_mapping
from tidegate_values.mappings import TopicMapping, TopicMappings

PUBSUB = {"Messages": [{"Writer": "p", "Timestamp": ISO_T0, "Payload": {"F": {"Value": 9, "Status": "Bad"}, "P": 3}}]}
LOCAL = [{"time": "2027-01-15T08:50:00", "c": 1}, {"time": "2027-01-15T08:50:09", "c": 2}]


@pytest.mark.parametrize(
    ("payload", "mapping", "expected"),
    [
        ([{"wo": "attic", "c": 1}, {"wo": "cellar", "c": 2}], {"device": "wo"}, "attic:c=1; cellar:c=2"),
        ({"m": "N", "i": 4, "c": 5, "rssi": 1}, {"device": ["m", "i"], "ignore": ["i", "rs*"]}, "N/4:c=5"),
        ("21.5", {"device": "$topic[1]", "name": "$topic[1:]", "unit": "'°C'"}, "oven:oven/data=21.5 °C"),
        ({"A": [{"ts": T0, "values": {"kw": 1}}]}, {"records": "$.*[*]", "device": "$key[0]"}, "A:kw=1 @0"),
        ({"d": {"x": {"c": 1}, "y": {"c": 2}}}, {"records": "$.d.*"}, "x/c=1; y/c=2"),
        (PUBSUB, {"records": "$.Messages[*].Payload.*", "device": "Writer"}, "p:F=bad @0; p:P=3 @0"),
        (
            {"l": [{"k": "a", "x": 1, "e": 0, "w": T0, "in": "V"}, {"k": "b", "x": 2, "e": 7, "w": T0}]},
            {"records": "l", "name": "k", "value": "x", "time": "w", "unit": "in", "quality": "e"} | {"good": 0},
            "a=1 V @0; b=bad @0",
        ),
        ([{"id": "a", "v": 1, "q": 0}], {"quality_codes": "opc-ua"}, "a=1"),
        ({"value": 1, "quality": 77}, {"quality": "'good'", "keep": "value"}, "value=1"),
        (LOCAL, {"time_zone": "Europe/Berlin"}, "c=1 @0; c=2 @9"),
        ({"w": "15.01.27 07:50", "c": 1}, {"time": "w", "time_format": "%d.%m.%y %H:%M", "time_zone": "UTC"}, "c=1 @0"),
        ({"time": ISO_T0, "c": 1}, {"time": "$event"}, "c=1"),
        ({"ts": T0, "s": [{"dt": 500, "c": 2}]}, {"records": "s", "time_offset": "dt", "time_unit": "ms"}, "c=2 @0.5"),
        ({"ts": T0, "n": 9, "s": [1, 2]}, {"records": "s", "time_step": "n", "name": "'c'"}, "c=1 @0; c=2 @9"),
        (
            {"head": [{"n": "a", "u": "V"}, {"n": "b"}], "vals": [1, 2]},
            {"value": "vals", "value_names": "head[*].n"},
            "a=1; b=2",
        ),
        ({"r": [[7, 1.5]]}, {"records": "r", "name": "[0]", "value": "[1]"}, "7=1.5"),
        ({"object": {"c": 1}, "objects": 2}, {"keep": "object"}, "object.c=1"),
        ({"a-b": {"c": 1}, "z": 2}, {"value": "a-b.c"}, "value=1"),
        (f"ts;c\n{T0};1\n", {"columns": ["ts", "c"], "separator": ";"}, "c=1 @0"),
        ("m,name=boiler c=1", {"device": "tags.name"}, "boiler:c=1"),
        ([{"bn": "a:", "n": "c", "v": 1}], {"device": "$topic[1]"}, "oven:a:c=1"),
        ({"l": [{"wo": "a", "c": 1}, {"wo": "b", "c": 2}], "axis": [1] * 200}, {"ignore": "*"}, ""),
        ({"l": []}, {"records": "$.l[*]"}, ""),
    ],
)
def test_a_mapping_says_where_the_parts_of_a_record_are(payload, mapping, expected):
    assert told(payload, **mapping) == expected


@pytest.mark.parametrize(
    ("payload", "mapping", "expected"),
    [
        ({"c": 1}, {"device": "model"}, "!mapping"),
        ([{"k": "a", "x": 1}, {"x": 2}], {"name": "k", "value": "x"}, "a=1; !mapping"),
        ({"c": 1}, {"records": "$.items[*]"}, "!mapping"),
        ({"c": 1}, {"value": "x"}, "!mapping"),
        ({"c": 1}, {"time": "w"}, "c=1; !mapping"),
        ("1,2,3", {"columns": ["a", "b"]}, "!mapping"),
        ([{"k": "a", "x": 1}, {"k": "a", "x": 2}], {"name": "k", "value": "x"}, "!ambiguous"),
        ({"c": 1, "s": "so-so"}, {"quality": "s", "keep": "c"}, "c=uncertain; !quality"),
    ],
)
def test_a_mapping_that_does_not_fit_is_reported(payload, mapping, expected):
    assert told(payload, **mapping) == expected


CPUS = [{"name": "cpu", "tags": {"host": "a", "cpu": f"c{n}"}, "fields": {"idle": n}, "timestamp": T0} for n in (0, 1)]
PAIR = [{"id": 1, "c": 3}, {"id": 2, "c": 4}]


@pytest.mark.parametrize(
    ("payload", "device", "expected"),
    [
        (PAIR, "id", "1:c=3; 2:c=4"),
        ({"ts": T0, "up": 9, "d": {"l": PAIR}}, "id", "up=9 @0; 1:c=3 @0; 2:c=4 @0"),
        ({"device_id": "gw1", "up": 9, "l": PAIR}, "id", "gw1:up=9; 1:c=3; 2:c=4"),
        ([{"bus": "x", "l": PAIR}], ["bus", "id"], "x/1:c=3; x/2:c=4"),
        ({"l": [*PAIR, {"c": 5}]}, "id", "1:c=3; 2:c=4; !mapping"),
        ({"l": []}, "id", ""),
        ({"w": [1] * 40_000, "l": PAIR}, "id", "1:c=3; 2:c=4; !waveform"),
        ([{"bn": "a", "c": 1}], "bn", "a:c=1"),
        ({"ts": T0, "data": PAIR[0]}, "id", "1:c=3 @0"),
        ({"about": {"id": "a"}, "c": 1}, "id", "!mapping"),
        ({"in": PAIR[:1], "out": PAIR[:1]}, "id", "1:in/c=3; 1:out/c=3"),
        ({"a": {"c": 1}, "b": {"c": 2}}, "$key", "a:c=1; b:c=2"),
        ({"metrics": CPUS}, "tags.host", "a:cpu,cpu=c0/idle=0 @0; a:cpu,cpu=c1/idle=1 @0"),
        ({"metrics": CPUS[:1]}, "host", "a:cpu,cpu=c0/idle=0 @0"),
        ("mem,host=a used=1,x=2\ndisk,host=a used=3", "tags.host", "a:mem/used=1; a:x=2; a:disk/used=3"),
        ("m,host=a c=1\nm,host=b c=2", "host", "a:c=1; b:c=2"),
        (
            [{"bn": "a", "bt": T0, "bu": "V", "n": "x", "v": 1}, {"n": "y", "t": 5, "v": 2}, {"bn": "b", "v": 3}],
            "bn",
            "a:x=1 V @0; a:y=2 V @5; b:value=3 V @0",
        ),
    ],
)
def test_device_works_without_records(payload, device, expected):
    assert told(payload, device=device) == expected


@pytest.mark.parametrize(
    ("payload", "mapping", "source", "expected"),
    [
        ({"m": "N", "i": "x", "c": 1}, {"source": ["m", "channel", "i"]}, "N,x", "c=1"),
        ({"d": {"i": "x", "c": 1, "wifi": {"i": "y"}}}, {"source": "$..i"}, "x", "d.c=1"),
        ({"sensor": "a", "c": 1}, {"source": "$none"}, "", "c=1"),
        ({"c": 1}, {"source": "id"}, "", "c=1"),
        ({"sensor": "a", "c": 1}, {"source": "id"}, "", "c=1; !mapping"),
        ({"log": "started"}, {"source": "id"}, "", ""),
        ("7,1", {"source": "id", "columns": ["id", "c"]}, "7", "c=1"),
        ({"id": 9, "l": PAIR}, {"source": "id", "records": "l"}, "9", "1/c=3; 2/c=4"),
        (PAIR, {"source": "id"}, "", "!mapping"),
        ({"l": PAIR}, {"source": "$..id"}, "", "!mapping"),
    ],
)
def test_a_payload_has_one_declared_source(payload, mapping, source, expected):
    assert (read(payload, **mapping).source, told(payload, **mapping)) == (source, expected)


def test_the_most_specific_name_wins_in_any_order():
    entries = [{"source": "7,left"}, {"source": 7, "topic": "t"}, {"source": 7}, {"device": "d"}, {"topic": "t"}, {}]
    entries = [{"name": f"n{index}", "site": "s"} | one for index, one in enumerate(entries)]
    for index in range(len(entries)):
        for step in (1, -1):
            mapping = TopicMapping.parse({"topic": "#", "sensors": entries[index:][::step]})
            assert mapping.sensor_name("s", "t", "d", ["7", "7,left"]) == f"n{index}"
            assert mapping.sensor_name("other", "t", "d", ["7"]) is None


def test_a_record_has_version_3_and_only_the_settings_that_differ_from_their_defaults():
    mapping = TopicMapping.parse({"topic": "t", "device": "id", "keep": [], "sensors": []})
    assert json.loads(encode_mapping(mapping)) == {"version": 3, "inherit": True, "mapping": {"device": "id"}}


def test_the_two_highest_bits_of_its_low_byte_decide_an_opc_da_quality():
    for code in range(512):
        expected = ("a=bad", "a=uncertain", "a=bad", "a=1")[code % 256 // 64]
        assert told([{"id": "a", "v": 1, "q": code}], quality_codes="opc-da") == expected, code


def test_a_value_with_a_device_still_has_seven_elements():
    (value,) = pickle.loads(pickle.dumps(read("1", device="$topic[1]").values))
    assert (len(value), value.device, read("1").values[0].device) == (7, "oven", None)


def test_only_a_device_from_the_payload_settles_the_source():
    assert read({"sensor": "a", "c": 1}, device="sensor").source == ""
    assert read({"sensor": "a", "c": 1}, device="$topic[1]").source == "a"


def test_the_most_specific_filter_wins():
    filters = ["#", "a/#", "a/+/c", "a/b/#", "a/b/c", "+/b", "a"]
    mappings = pickle.loads(pickle.dumps(TopicMappings(TopicMapping(topic=one) for one in filters)))
    topics = {"z": "#", "a/z": "a/#", "a/z/c": "a/+/c", "a/b/z": "a/b/#", "a/b/c": "a/b/c", "z/b": "+/b", "a": "a"}
    assert {topic: mappings.find(topic).topic for topic in topics} == topics


@pytest.mark.parametrize(
    ("settings", "words"),
    [
        ({"topic": "a/#/b"}, "topic: "),
        ({"devise": "a"}, "devise: a mapping has no such setting"),
        ({"records": "$.a["}, "is not a JSONPath"),
        ({"records": "$topic"}, "is not a path in the payload"),
        ({"time_zone": "../Berlin"}, "is not a time zone"),
        ({"name": "$event"}, "only the setting time"),
        ({"good": [2, 3], "quality_codes": "opc-da"}, "good replaces quality_codes"),
        ({"separator": '"'}, "separator can't be a quote"),
        ({"source": ["$none", "id"]}, "can't stand beside"),
        ({"source": "$topic[1]"}, "is not a path in the payload"),
        ({"sensors": [{"name": name, "site": "s"} for name in "xy"]}, "both 'x' and 'y'"),
        ({"sensors": [{"name": "x", "site": "s", "topic": "b"}]}, "does not match the filter"),
        ({"fields": {"c": {"min": 1}}}, "a list of tables"),
        ({"fields": [{"name": "c", "min": 1}] * 2}, "declared twice"),
        ({"fields": [{"name": "c", "min": 2, "max": 1}]}, "more than max"),
        ({"fields": [{"name": "c", "scale": "1/0"}]}, "fields: 'c': scale: "),
        ({"fields": [{"name": "c", "offset": "nan"}]}, "is not a number"),
        ({"fields": [{"name": "c", "from_unit": "°F"}]}, "must each be"),
    ],
)
def test_a_wrong_setting_is_named(settings, words):
    with pytest.raises(ConfigError, match=re.escape(words)):
        TopicMapping.parse({"topic": "a"} | settings)


def test_the_manual_lists_every_setting():
    page = (Path(__file__).parents[2] / "docs/reference/mapping-settings.md").read_text()
    assert [name for name in TopicMapping.model_fields if f"`{name}`" not in page] == []
