"""A weak hint leaves a number alone, and what a format declares is not guessed."""

import pytest

from tests.values.payloads import ISO_T0, T0, read, told

OLD = "2027-01-13T00:00:00Z"


def probes(*channels):
    return [{"measurementId": "42", "probeChannel": one, "c": 5 + one} for one in channels]


@pytest.mark.parametrize(
    ("payload", "expected"),
    [
        ([{"input": 0}, {"input": 1}], "0.input=0; 1.input=1"),
        ([{"id": "a", "output": 1}, {"id": "b", "output": 2}], "a/output=1; b/output=2"),
        ([{"id": "door", "type": "open"}], "door/type=1"),
        ([{"quantity": 1}, {"quantity": 2}], "0.quantity=1; 1.quantity=2; !hint"),
        ({"relays": [{"w": 1, "stop_reason": "a"}, {"w": 2, "stop_reason": "b"}]}, "relays.0.w=1; relays.1.w=2"),
        ([{"type": "c", "value": 5}, {"type": "c", "value": 6}], "0.value=5; 1.value=6; !hint"),
        ([{"times": 2}, {"times": 0}], "0.times=2; 1.times=0"),
        ([{"id": "wash", "time": 45}], "wash/time=45"),
        ([{"id": "a", "value": 1, "status": 3}], "a=1; a/status=3"),
        ({"c": 1, "created_at": OLD}, "c=1; !hint"),
        ([{"id": "job", "c": 1, "created_at": T0}], f"job/c=1; job/created_at={T0}"),
        ({"temperature": 6, "temperature_units": "fahrenheit"}, "temperature=6; !hint"),
        ({"mm": 10, "quality": "bad"}, "mm=10; !hint"),
        ({"value": 10, "quality": "FAIL"}, "value=10; !hint"),
        ({"val": 6, "q": 0}, "val=6; q=0; !hint"),
        ({"value": 6, "status": 2**30 + 1}, "value=6; status=1073741825; !hint"),
        ({"amps": 6, "status": "0x80000000"}, "amps=6; !hint"),
    ],
)
def test_a_weak_hint_leaves_the_numbers_as_they_are(payload, expected):
    assert told(payload) == expected
    assert not any(one.needs_attention for one in read(payload).problems)


@pytest.mark.parametrize(
    ("payload", "expected"),
    [
        ([{"input": 1, "c": 5}, {"input": 2, "c": 6}], "1/c=5; 2/c=6"),
        ([{"input": 0, "value": 5}], "0=5"),
        ([{"type": "e", "value": 5, "unit": "W"}, {"type": "e", "value": 6, "unit": "VA"}], "e=5 W; e=6 VA"),
        ({"feeds": [{"created_at": ISO_T0, "c": 1}]}, "feeds.c=1 @0"),
        ({"feeds": [{"created_at": ISO_T0, "entry_id": 24, "c": 1}]}, "feeds.24/c=1 @0"),
        ({"wait": 6, "wait_unit": "milliseconds"}, "wait=6 milliseconds"),
        ({"c": 1, "opc_quality": "bad"}, "c=bad"),
        ({"c": 1, "status": "0x808C0000"}, "c=bad"),
        ([{"id": "a", "v": 1, "q": 0}], "a=bad; !quality"),
    ],
)
def test_the_same_keys_count_where_their_role_is_clear(payload, expected):
    assert told(payload) == expected


def test_probes_with_one_id_keep_their_positions_unless_one_is_missing():
    assert told(probes(1, 2), keep="*c") == "0.c=6; 1.c=7; !hint"
    assert told(probes(1, 3), keep="*c") == "!ambiguous"


@pytest.mark.parametrize(
    ("payload", "mapping", "expected"),
    [
        ({"sensor": "a", "time": ISO_T0, "value": 1, "unit": "C", "quality": "Bad"}, {}, "value=1"),
        ({"l": [{"id": 7, "v": 1, "q": 24}]}, {}, "l.0.id=7; l.0.v=1; l.0.q=24"),
        ({"interval": 9, "samples": [1], "r": [[ISO_T0, 2]]}, {}, "interval=9; samples.0=1; r.0.1=2"),
        ([{"k": "a", "id": 7, "v": 1, "unit": "C", "time": ISO_T0}], {"name": "k"}, "a/id=7; a/v=1"),
        ([{"id": "a", "v": 1, "q": 24, "unit": "C", "w": T0}], {"value": "v", "time": "w"}, "value=1 @0"),
        (f'm,rack=1 value=2,quality="Bad" {T0}', {}, "m,rack=1/value=2 @0"),
        ([{"n": "c", "v": 1, "u": "Cel", "t": T0}], {}, "c=1 Cel @0"),
    ],
)
def test_without_guessing_only_the_format_and_the_mapping_count(payload, mapping, expected):
    assert told(payload, guess=False, **mapping) == expected


def test_tags_are_names_and_fields_are_values():
    assert told("m,rack=1 c=2\nm,rack=2 c=3") == "m,rack=1/c=2; m,rack=2/c=3"
    assert told(f"m,unit=1,time=2 time={T0 - 9} {T0}") == f"m,time=2,unit=1/time={T0 - 9} @0"
    assert told("m value=3,quality=24") == "m/value=3; m/quality=24; !quality"
    assert told("m value=3,quality=24", quality_codes="opc-da") == "m/value=bad; m/quality=24"
    point = read({"name": "m", "tags": {"rack": 1}, "fields": {"time": T0 - 9}, "timestamp": T0})
    assert (point.source, {one.time_ms for one in point.values}) == ("m,rack=1", {T0 * 1000})


@pytest.mark.parametrize(
    ("payload", "expected"),
    [
        ("H;C\n40;1,234", "h=40; c=1.234"),
        ("x;h;c\n1;2;3", "x=1; h=2; c=3"),
        ("h\n2", "h=2"),
        ("c;rh\n1;2", "c=1; h=2"),
        ("rh;c\n1;2", "!mapping"),
    ],
)
def test_a_csv_header_decides_the_order(payload, expected):
    assert told(payload, columns=["c", "h"], separator=";") == expected


@pytest.mark.parametrize(
    ("codes", "spellings", "expected"),
    [
        ("opc-da", [24, 24.0, "24", "0x18", "0X0018", "16#18", "18h", "Bad (0x18)", "OPC_QUALITY_BAD"], "bad"),
        ("opc-da", ["192", "0xc0", "C0h", "OPC_QUALITY_GOOD"], "1"),
        ("opc-ua", ["2156658688", "-2138308608", 2156658688.0, "808C0000", "80310000", "BAD_SENSOR_FAILURE"], "bad"),
        ("opc-ua", ["0x00000000", "0x00960000", 0x960000, "OK (0x0)"], "1"),
    ],
)
def test_an_opc_code_means_the_same_in_any_spelling(codes, spellings, expected):
    for one in spellings:
        for mapping in ({}, {"quality_codes": codes}, {"quality_codes": codes, "quality": "q"}):
            assert told([{"id": "a", "v": 1, "q": one}], **mapping) == f"a={expected}", (one, mapping)


@pytest.mark.parametrize(
    ("payload", "expected"),
    [
        ({"c": "-3,5 °C"}, "c=-3.5 °C"),
        ({"a": "1.234,5", "b": "0,125"}, "a=1234.5; b=0.125; !hint"),
        ("t=21,5;h=40", "t=21.5; h=40; !hint"),
        ("1,2", "value=1.2; !hint"),
        ({"c": "1,234 kWh"}, "c=bad kWh; !ambiguous"),
        ({"a": "1,2,3", "b": "1, 2", "c": "48.1,11.5"}, ""),
    ],
)
def test_a_decimal_comma_gives_no_wrong_number_silently(payload, expected):
    assert told(payload) == expected


@pytest.mark.parametrize("true_s", [1_792_888_200, 1_792_891_800])
@pytest.mark.parametrize("delay_s", [-30, 0, 800])
def test_the_arrival_settles_the_repeated_autumn_hour(true_s, delay_s):
    at_s = true_s + delay_s
    found = read({"time": "2026-10-25T02:30:00"}, event_s=at_s, received_s=at_s, time_zone="Europe/Berlin")
    assert found.values[0].time_ms == true_s * 1000
