"""The built-in rules: which sensor, time, unit and quality a number gets, and when it gets none."""

import json
import random

import cbor2
import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.values.payloads import ISO_T0, NOW_S, T0, read, told
from tidegate_values.payloads import VALUES_MAX


@pytest.mark.parametrize(
    ("payload", "expected"),
    [
        (
            {"values": [{"id": "Oven.C", "v": 181.5, "q": True, "t": T0 * 1000}, {"id": "Oven.Rpm", "v": 1462}]},
            "values.Oven.C=181.5 @0; values.Oven.Rpm=1462",
        ),
        ([{"tagName": "a", "Value": 1, "UoM": "bar", "rssi": -3}], "a=1 bar; a/rssi=-3"),
        ([{"pumpId": 1, "name": "flow", "value": 3, "type": "float32"}], "1,flow=3"),
        ([{"deviceId": "a", "readings": [{"type": "hum", "value": 2}]}], "a/readings.hum=2"),
        ([{"wo": "attic", "value": 1}], "attic=1"),
        ([{"id": "0f8fad5b-d9cb-469f-a165-70867728950e", "sensor": "s", "value": 1}], "s=1"),
        ([{"name": "level", "data": "[1533]"}, {"name": "two", "data": "[1,2]"}], "level=1533; two.0=1; two.1=2"),
        ({"A": [{"ts": T0, "values": {"kw": 1}}, {"ts": T0 + 60, "values": {"kw": 2}}]}, "A.kw=1 @0; A.kw=2 @60"),
        ([{"time": ISO_T0, "c": 1}], "c=1 @0"),
        ({"log": [{"ts": T0, "kw": 6}] * 2}, "log.kw=6 @0; log.kw=6 @0"),
        ([{"ts": T0, "c": 1}, {"ts": T0, "h": 2}], "c=1 @0; h=2 @0"),
        ({"c": [{"time": {"seconds": T0, "nanos": 5 * 10**8}, "value": 1}]}, "c=1 @0.5"),
        ({"c": [[T0 * 1000, 1], [T0 * 1000 + 5, 2]]}, "c=1 @0; c=2 @0.005"),
        ([["c", 1], ["h", 2]], "c=1; h=2"),
        ({"timestamps": [T0, T0 + 1], "c": [1, 2]}, "c=1 @0; c=2 @1"),
        ({"columns": ["time", "c"], "rows": [[T0, 1], [T0 + 5, 2]]}, "rows.c=1 @0; rows.c=2 @5"),
        ({"names": ["rx", "tx"], "values": [1, 2]}, "values.rx=1; values.tx=2"),
        ({ISO_T0: {"c": 1}, str(T0 + 5): {"c": 2}}, "c=1 @0; c=2 @5"),
        ({"payload": '{"c": 1}'}, "payload.c=1"),
        ('{"t":nan,"h":40,"s":":nan,","x":-inf}', "t=uncertain; h=40; x=uncertain"),
        ("t=21.5;h=40", "t=21.5; h=40"),
        ({"c": "21.5 °C", "at": "5 PM", "rom": "041652817E12", "raw_hex": "0310"}, "c=21.5 °C"),
        (
            f'# a comment\nm,b=x\\ y,a=1 c=1.5,n=2i,on=t,s="a, b=3" {T0 * 10**9}\r\nm c=2\n',
            "m,a=1,b=x y/c=1.5 @0; m,a=1,b=x y/n=2 @0; m,a=1,b=x y/on=1 @0; m/c=2",
        ),
    ],
)
def test_a_record_has_its_own_name_time_and_unit(payload, expected):
    assert told(payload) == expected


@pytest.mark.parametrize(
    ("payload", "expected"),
    [
        ({"cells": [3.3, 3.4]}, "cells.0=3.3; cells.1=3.4"),
        ({"l": [{"v": 230, "q": 4, "p": 1}]}, "l.0.v=230; l.0.q=4; l.0.p=1"),
        ({"r": [{"on": True, "source": "http"}, {"on": False, "source": "input"}]}, "r.0.on=1; r.1.on=0"),
        (
            {"m": [{"w": 1, "timestamp": 0}, {"w": 2, "timestamp": 0}]},
            "m.0.w=1; m.0.timestamp=0; m.1.w=2; m.1.timestamp=0",
        ),
        ({"meters": [{"w": 5, "timestamp": T0}]}, f"meters.0.w=5 @0; meters.0.timestamp={T0} @0"),
        (
            {"schedule": [{"time": "06:00", "c": 21}, {"time": "22:00", "c": 17}]},
            "schedule.0.c=21; schedule.1.c=17",
        ),
        ({"device_id": "a", "c": 1, "ts": 5}, "c=1; ts=5"),
        ({"pm25": 80, "quality": "bad"}, "pm25=80"),
        ({"time": "2027-01-15T08:50:00", "c": 1}, "c=1"),
    ],
)
def test_fields_that_were_read_correctly_keep_their_names(payload, expected):
    assert told(payload) == expected


@pytest.mark.parametrize(
    ("behind_s", "age_s"), [(5 * 3600, 0), (12_601, 0), (-3600, 0), (1800, 1800), (3700, 3700), (86_400, 86_400)]
)
def test_a_meters_local_time_does_not_move_its_values(behind_s, age_s):
    payload = {"unixtime": T0, "meters": [{"w": 5, "timestamp": T0 - behind_s}], "log": [{"ts": T0 - 3600, "c": 1}]}
    ages_s = {one.name: T0 - one.time_ms / 1000 for one in read(payload).values}
    assert (ages_s["meters.0.w"], ages_s["log.c"]) == (age_s, 3600)


def test_a_tags_series_does_not_depend_on_its_position_or_on_the_other_tags():
    chance = random.Random(41)
    for _ in range(200):
        tags = chance.sample(range(20), chance.randint(1, 8))
        records = [{"id": f"tag{n}", "v": n, "q": 192, "t": T0 + chance.randrange(3)} for n in tags]
        records = [dict(chance.sample(sorted(one.items()), len(one))) for one in records]
        assert [one[:2] for one in read({"d": records}).values] == [(f"d.tag{n}", n) for n in tags]


@pytest.mark.parametrize(
    ("described", "expected"),
    [
        ({"quality": 192}, "7"),
        ({"quality": 24}, "bad"),
        ({"quality": "84"}, "uncertain"),
        ({"quality": 0}, "bad; !quality"),
        ({"quality": 17}, "uncertain; !quality"),
        ({"quality": 516}, "uncertain; !quality"),
        ({"quality": 77}, "7; c/quality=77; !quality"),
        ({"q": False}, "bad"),
        ({"StatusCode": 0}, "7"),
        ({"StatusCode": 0x808C0000}, "bad"),
        ({"StatusCode": 0x808C0000 - 2**32}, "bad"),
        ({"StatusCode": {"Code": 0x40930000}}, "uncertain"),
        ({"Status": {"Symbol": "BadNoCommunication"}}, "bad"),
        ({"status": "Error"}, "bad"),
        ({"status": "running"}, "7"),
        ({"qc": 1}, "uncertain; !quality"),
        ({"success": False}, "bad"),
        ({"properties": {"Quality": {"type": "Int32", "value": 24}}}, "bad"),
        ({"isValid": False}, "bad"),
    ],
)
def test_a_quality_is_a_word_a_boolean_or_an_opc_code(described, expected):
    assert told([{"name": "c", "value": 7} | described]) == f"c={expected}"


def test_an_opc_status_describes_all_fields_beside_it():
    assert told('opc c=79,p=1,Quality="It failed. StatusBadSensorFailure (0x808C0000)"') == "opc/c=bad; opc/p=bad"
    assert told('opc c=79,Quality="OK (0x0)"') == "opc/c=79"
    assert told({"c": 0, "quality": "Bad"}) == "c=bad"


def test_a_unit_and_a_quality_count_whichever_decoder_has_seen_the_same_keys_before():
    document = {"Val": 2, "Uom": "W", "Qual": "bad"}
    assert [told(payload) for payload in (cbor2.dumps(document), document)] == ["Val=bad W"] * 2


def test_a_unit_describes_only_its_own_field():
    assert (
        told({"probe": {"Temperature": 61, "Humidity": 3}, "TempUnit": "F"})
        == "probe.Temperature=61 F; probe.Humidity=3"
    )
    assert told({"c": 21, "unit": "C"}) == "c=21 C"
    assert told({"c": 21, "h": 40, "unit": "C"}) == "c=21; h=40"
    assert told({"c": 21, "h": 40, "units": {"h": "%"}}) == "c=21; h=40 %"


@pytest.mark.parametrize(
    "records",
    [
        [{"wo": "attic", "c": 1}, {"wo": "cellar", "c": 2}],
        [{"wo": "attic", "ts": T0, "c": 1}, {"wo": "cellar", "ts": T0 + 1, "c": 2}],
        [{"foo": 1, "value": 1}, {"foo": 2, "value": 2}],
        [{"name": "c", "value": 1}, {"name": "c", "value": 2}],
        [{"dt": 0, "c": 1}, {"dt": 500, "c": 2}],
        [{"time": "2027-01-15T08:50:00", "c": 1}, {"time": "2027-01-15T08:51:00", "c": 2}],
        [{"id": 9001, "ts": T0, "c": 1}, {"id": 9002, "ts": T0 + 1, "c": 2}],
    ],
)
def test_ambiguous_records_give_no_number_and_spare_the_fields_beside_them(records):
    assert told({"list": records, "battery": 3}) == "battery=3; !ambiguous"
    assert read({"list": records}).problems[0].needs_attention


def test_numbers_beside_an_interval_are_not_read_as_sensors():
    assert told({"interval": 10, "c": [1, 2]}) == "interval=10; !ambiguous"


@pytest.mark.parametrize(
    ("payload", "source", "doubt"),
    [
        ({"model": "Nexus-TH", "id": 41, "c": 1}, "Nexus-TH,41", ""),
        ({"name": "m", "tags": {"b": "x", "a": "1"}, "fields": {"c": 1}}, "m,a=1,b=x", ""),
        ({"tag": "Oven.C", "value": 1}, "Oven.C", ""),
        ({"deviceInfo": {"deviceName": "n", "devEui": "a8"}, "deduplicationId": "x", "c": 1}, "a8", ""),
        ({"data": {"sensor": "a", "c": 1}}, "a", ""),
        ({"pumpId": 2, "cell_id": 7, "c": 1}, "2", ""),
        ({"device": "a", "presetName": "eco", "c": 1}, "a", ""),
        ({"from": 3100000001, "to": 2**32 - 1, "c": 1}, "3100000001", ""),
        ({"from": T0, "to": T0 + 900, "kwh": 1}, "", ""),
        ({"list": [{"wo": "attic", "c": 1}]}, "", "wo=attic"),
        ({"substrate_id": "B0", "c": 1}, "", "substrate_id=B0"),
        ({"device_id": "d", "model": "TH1", "name": "Kitchen", "c": 1}, "d", "name=Kitchen"),
        ({"sensor_type": "grid_voltage", "value": 231, "unit": "V"}, "grid_voltage", ""),
        ({"what": "grid", "value": 231}, "", "what=grid"),
        ({"idx": 7, "svalue": "21.5"}, "", "idx=7"),
        ({"id": 90001, "c": 1}, "", "id=90001"),
        ({"orderId": "A7", "messageId": "x", "sensor": 512, "tags": {"c": 1}}, "", ""),
    ],
)
def test_a_payload_that_names_its_sensor_has_a_source(payload, source, doubt):
    for _ in range(2):  # the second answer is remembered
        assert (read(payload).source, read(payload).doubt) == (source, doubt)


@pytest.mark.parametrize("bulk", [list(range(16_384)), [[1, 2, 3]] * 50, [{"x": 1}] * 200, list(range(200_000))])
def test_a_long_array_is_a_waveform(bulk):
    assert told({"axis": bulk, "rms": 1.5}) == "rms=1.5; !waveform"


def test_too_many_records_do_not_crowd_out_the_fields_beside_them():
    found = read({"log": [{"ts": T0 * 1000 + n, "c": n} for n in range(VALUES_MAX + 1)], "rms": 1.5})
    assert (found.values[0].name, len(found.values), found.problems[0].kind) == ("rms", VALUES_MAX, "limit")


def test_a_hubs_description_of_its_devices_is_not_read_but_a_large_plc_is():
    deep = {f"c{c}": {"attributes": {f"a{a}": {"ID": a, "type": 33} for a in range(24)}} for c in range(100)}
    assert told({"clusters": deep, "version": 2}) == "version=2; !document"
    assert len(read({"clusters": deep, "ts": T0}).values) == 4_801
    assert len(read({"clusters": deep}, keep="*").values) == 4_800


def test_a_payloads_time_counts_if_it_is_plausible_and_the_edge_has_chosen_none():
    assert told({"time": ISO_T0, "c": 1}) == "c=1 @0"
    assert told({"header": {"timestamp": ISO_T0}, "c": 1}) == "c=1 @0"
    assert told({"time": ISO_T0, "c": 1}, event_s=T0 + 7) == "c=1 @7"
    for wrong in ("2000-01-01T00:00:09Z", "2027-01-15T09:00:00Z", "9999-12-31T00:00:00Z"):
        assert told({"time": wrong, "c": 1}) == "c=1; !time"
    assert told([{"n": "c", "v": 1, "t": 10**10}]) == "c=1; !time"
    assert told({"c": 1}, event_s=10**12) == "c=1; !time"
    assert told([{"ts": T0, "c": 1}], event_s=60, received_s=60) == "c=1 @0"  # the edge's clock was not set


def test_an_implausible_number_is_bad():
    assert told({"a": 3.4028235e38, "b": -1e308, "tiny": 1e-320, "c": 1}) == "a=bad; b=bad; tiny=0; c=1; !number"


KEYS = st.sampled_from(
    "id name n value v values data ts t time dt q quality StatusCode Code unit units TempUnit tags device header "
    f"columns interval fields type input status created_at model channel seconds c {ISO_T0}".split()
)
LEAVES = st.sampled_from([T0, T0 + 1, ISO_T0, "2027-01-15T08:50:00", "[1]", '{"a":1}', "", "a", "\0", "٣", 10**400, 0])
DOCUMENTS = st.recursive(
    LEAVES | st.none() | st.booleans() | st.floats() | st.integers(),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(KEYS, inner, max_size=5),
    max_leaves=15,
)
PATHS = st.sampled_from(["id", "ts", "value", "@", "[0]", "$.name", "$key", "$topic[1]", "'x'", "tags.*", "$..c"])
MAPPINGS = st.just({}) | st.fixed_dictionaries(
    {},
    optional=dict.fromkeys(("device", "name", "value", "time", "time_offset", "unit", "quality"), PATHS)
    | {"guess": st.booleans()}
    | {"records": st.sampled_from(["$", "$.*", "$..*", "values", "$[?@.v > 1]"]), "time_zone": st.just("Asia/Tokyo")},
)


@given(DOCUMENTS, MAPPINGS)
def test_any_document_with_any_mapping_gives_values_that_a_query_survives(document, mapping):
    for value in read(json.dumps(document), **mapping).values:
        assert b"\0" not in (value.name + (value.unit or "") + (value.device or "")).encode()
        assert value.number is None or abs(value.number) < 1e38
        assert 0 <= value.time_ms <= (NOW_S + 86_400) * 1000
