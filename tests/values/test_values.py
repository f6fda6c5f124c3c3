"""What `values_of` finds in the payloads that devices send."""

import json

import cbor2
import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.values.payloads import read
from tidegate import Event
from tidegate_values.payloads import LEVELS_MAX, NAME_CHARS_MAX, VALUES_MAX, read_values, values_of
from tidegate_wire.sparkplug.codec import encode
from tidegate_wire.sparkplug.message import Context, Metric
from tidegate_wire.sparkplug.schema import Payload
from tidegate_wire.uplink.event import HEADER_CONTENT_TYPE, HEADER_TOPIC

NOW_MS = 1_800_000_000_000


def values(payload, topic="t", content_type="", context=None):
    payload = payload if isinstance(payload, bytes) else json.dumps(payload).encode()
    headers = [(HEADER_TOPIC, topic.encode()), (HEADER_CONTENT_TYPE, content_type.encode())]
    place = {"stream": "events", "partition": 0, "offset": 0, "device": "d", "event_time_ms": NOW_MS}
    return values_of(Event(**place, payload=payload, headers=headers, sparkplug_context=context))


def numbers(payload, **more):
    return {value.name: value.number for value in values(payload, **more)}


@pytest.mark.parametrize(
    ("payload", "expected"),
    [
        ({"a": {"b": 1}, "l": [2.5, {"c": False}], "t": "x"}, {"a.b": 1, "l.0": 2.5, "l.1.c": 0, "t": None}),
        ([1, 2], {"0": 1, "1": 2}),
        ([{"n": "a", "v": 1, "rssi": 2}], {"a": 1, "a/rssi": 2}),
        (b"21.5\r\n", {"value": 21.5}),
        (b"+021.", {"value": 21}),
        (b"ON", {"value": 1}),
        (b"Closed\0", {"value": 0}),
        (b"unavailable", {"value": None}),
        (
            {"a": "317.39", "b": " -1e3", "c": "nan", "d": "1_0", "e": "off"},
            {"a": 317.39, "b": -1e3, "c": None, "d": None, "e": 0},
        ),
        (b'{"c": 21.5}\0\0', {"c": 21.5}),
        (b'\xef\xbb\xbf{"c": 1}', {"c": 1}),
        (b'{"c": 1, "u": "\xb0C"}', {"c": 1, "u": None}),
        (b'{"a": NaN, "b": 1e999, "c": 1' + b"0" * 400 + b', "d": 1}', {"a": None, "b": None, "c": None, "d": 1}),
        ({"a\0": 1}, {"a\\x00": 1}),
        ({"t": {"value": 0, "quality": "BadSensorFailure"}}, {"t.value": None, "t.quality": None}),
        ({"v": 7, "q": False}, {"v": None, "q": 0}),
        ({"value": 7, "quality": "Good"}, {"value": 7, "quality": None}),
        ({"pm25": 80, "quality": "bad"}, {"pm25": 80, "quality": None}),
        (cbor2.dumps({"a": {"b": 1.5}, "on": True}), {"a.b": 1.5, "on": 1}),
        (cbor2.dumps({"a": cbor2.CBORTag(4, [-2, 27315])}), {"a": 273.15}),
        (b"\xd9\xd9\xf7" + cbor2.dumps(5), {"value": 5}),
        (cbor2.dumps({"a": 1}) + b"\x01", {}),
        (b"\x81\x05", {}),
        (b"\xff\xd8\xff", {}),
        (b"", {}),
    ],
)
def test_payloads_give_named_numbers(payload, expected):
    assert numbers(payload) == expected


def test_a_content_type_allows_any_cbor():
    assert numbers(cbor2.dumps({1: 2, 3: [4]}), content_type="application/cbor") == {"1": 2, "3.0": 4}
    assert numbers(cbor2.dumps(-17), content_type="application/cbor") == {"value": -17}  # which is also the JSON 0


@pytest.mark.parametrize("as_cbor", [False, True])
def test_senml_records_get_their_names_times_and_units(as_cbor):
    pack = [
        {"bn": "meter/", "bt": 1_700_000_000.5, "bu": "A", "bv": 10, "n": "current", "v": 1},
        {"n": "current", "t": -5, "v": 2},
        {"bt": 0, "n": "door", "t": -60, "vb": True, "u": "/"},
    ]
    labels = {"bn": -2, "bt": -3, "bu": -4, "bv": -5, "n": 0, "u": 1, "v": 2, "vb": 4, "t": 6}
    payload = cbor2.dumps([{labels[key]: one[key] for key in one} for one in pack]) if as_cbor else pack
    assert [(one.name, one.number, one.time_ms, one.unit) for one in values(payload)] == [
        ("meter/current", 11, 1_700_000_000_500, "A"),
        ("meter/current", 12, 1_699_999_995_500, "A"),
        ("meter/door", 1, NOW_MS - 60_000, "/"),
    ]


def test_sparkplug_metrics_have_their_time_and_quality():
    payload = Payload.FromString(encode([Metric("c", "Int32", 70, 5_000 + n) for n in range(5)]))
    for metric, code in zip(payload.metrics, (192, 0, 500, 64), strict=False):
        metric.properties.keys.append(b"Quality")
        metric.properties.values.add(type=3, int_value=code)
    assert [one[:4] for one in values(payload.SerializeToString(), "spBv1.0/g/DDATA/n/tank")] == [
        ("tank/c", 70, 5_000, "good"),
        ("tank/c", None, 5_001, "bad"),
        ("tank/c", None, 5_002, "stale"),
        ("tank/c", None, 5_003, "uncertain"),
        ("tank/c", 70, 5_004, "good"),
    ]
    assert values(payload.SerializeToString(), "spBv1.0/g/DCMD/n/tank") == []
    (stale,) = values(b"", "spBv1.0/g/NDEATH/n", context=Context(stale={"tank": ("c",)}))
    assert stale[:4] == ("tank/c", None, NOW_MS, "stale")


def test_values_beyond_a_limit_are_left_out_and_the_others_stay():
    deep = 1
    for _ in range(LEVELS_MAX):
        deep = [deep]
    assert numbers({"deep": deep, "x" * (NAME_CHARS_MAX + 1): 1, "c": 2}) == {"c": 2}
    assert len(values(deep)) == 1
    assert len(values({f"tag{n}": n for n in range(2 * VALUES_MAX)})) == VALUES_MAX
    endless = []
    endless += [endless] * 20
    assert numbers(cbor2.dumps({"c": 2, "endless": endless}, value_sharing=True), content_type="cbor")["c"] == 2


KEYS = st.sampled_from(["bn", "n", "bt", "t", "v", "bv", "s", "u", "value", "quality", "unit", "\0", -2, 0, 2, 6])
DOCUMENTS = st.recursive(
    st.none() | st.booleans() | st.floats() | st.integers() | st.just(10**400) | st.text(max_size=5),
    lambda inner: st.lists(inner, max_size=4) | st.dictionaries(KEYS, inner, max_size=5),
    max_leaves=12,
)


@given(
    st.binary(max_size=30) | DOCUMENTS | DOCUMENTS.map(cbor2.dumps),
    st.sampled_from(["t", "spBv1.0/g/NDATA/n"]),
    st.sampled_from(["", "application/senml+cbor"]),
)
def test_any_payload_gives_values_that_a_database_can_store(payload, topic, content_type):
    for value in values(payload, topic, content_type):
        assert b"\0" not in (value.name + (value.unit or "")).encode()
        assert value.number is None or value.number - value.number == 0
        assert 0 <= value.time_ms < 10**15


@pytest.mark.parametrize("payload", [b'{"c": 1}', b' {"c": "NaN"}\n', b"21.5", b"[1, 2, 3]", b'{"a": [1, 2, 3]}'])
def test_strict_json_is_reported_as_json(payload):
    assert read_values(Event.of(payload)).is_json
    assert read_values(Event.of(payload), values_max=2).is_json


@pytest.mark.parametrize(
    "payload",
    [
        *(b'{"c": NaN}', b'{"c": -Infinity}', b'{"c": NaN, "c": 1}', b'{"c": nan}', b'{"c": 1}\0', b'{"c": 1} 2'),
        *(b'\xef\xbb\xbf{"c": 1}', b'{"c": "\xb0"}', b'{"c": "\\ud800"}', b"[" * 300 + b"]" * 300, b"c=1", b""),
        cbor2.dumps({"c": 1}),
    ],
)
def test_a_payload_that_a_database_would_reject_is_not_reported_as_json(payload):
    assert not read_values(Event.of(payload)).is_json


def test_a_source_does_not_depend_on_the_payloads_before_it():
    sources = [read_values(Event.of({"model": model, "c": 2})).source for model in (1, True, 1.0)]
    assert sources == ["1", "", ""]


@pytest.mark.parametrize("text", ["nan", "-nan", "NaN", "inf", "-Infinity", "1e999", '"nan"', '"-inf"', '"NaN"'])
@pytest.mark.parametrize("form", ['{"c": %s}', '{"DHT11": {"c": %s}}', '[{"n": "c", "v": %s}]', "%s"])
def test_a_nan_or_an_infinity_is_never_good(form, text):
    (value,) = read(form % text).values
    assert (value.number, value.quality != "good") == (None, True)
