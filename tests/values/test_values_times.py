"""Old times, clashes and the repeated autumn hour."""

import random
import re
from datetime import datetime
from zoneinfo import ZoneInfo

import pytest

from tests.values.payloads import ISO_T0, NOW_S, T0, read, told

DAY_S = 86_400
CHANGE_S = 1_792_890_000
"""On 25 October 2026, Berlin's clocks go back from 03:00 to 02:00."""


@pytest.mark.parametrize("days", [1, 40, 365, 1_500])
def test_an_old_reading_keeps_its_time(days):
    old_s = NOW_S - days * DAY_S
    for payload in ({"ts": old_s, "c": 1}, {"probe": {"ts": old_s, "c": 1}}, {"ts": old_s, "received_at": T0, "c": 1}):
        found = read(payload)
        assert ({one.time_ms for one in found.values}, found.problems) == ({1000 * old_s}, ())


COUNTER = NOW_S - 1_000 * DAY_S
OLD = f"@{COUNTER - T0:g}"


def uplink(counter, **beside):
    receptions = [
        {"gateway_ids": {"gateway_id": f"gw{at}"}, "timestamp": counter + at, "rssi": -110, **beside} for at in (1, 2)
    ]
    settings = {"data_rate": {"lora": {"spreading_factor": 7}}, "timestamp": counter, **beside}
    message = {"decoded_payload": {"c": 4}, "rx_metadata": receptions, "settings": settings}
    return {"received_at": ISO_T0, "uplink_message": message}


def times_of(found):
    names = ("c", "rssi", "spreading_factor")
    return [one.time_ms // 1000 for one in found.values if one.name.endswith(names)], found.problems


@pytest.mark.parametrize("beside", [{}, {"time": ISO_T0}])
@pytest.mark.parametrize("counter", [24_634, COUNTER, NOW_S - 3 * DAY_S, NOW_S + 300, 2**32 - 9])
def test_a_lora_gateways_counter_is_no_time_on_the_topic_of_the_things_stack(counter, beside):
    assert times_of(read(uplink(counter, **beside), topic="v3/farm@ttn/devices/t1/up")) == ([T0] * 4, ())


def test_on_another_topic_that_counter_loses_to_the_time_beside_it_or_withholds():
    assert times_of(read(uplink(COUNTER, time=ISO_T0))) == ([T0] * 4, ())
    assert told(uplink(COUNTER)) == "uplink_message.decoded_payload.c=4 @0; !ambiguous"
    assert times_of(read(uplink(COUNTER), time="received_at")) == ([T0] * 4, ())


@pytest.mark.parametrize(
    ("payload", "expected"),
    [
        ({"timestamp": COUNTER, "time": ISO_T0, "c": 1}, "c=1 @0"),
        ({"timestamp": str(1000 * COUNTER), "time": ISO_T0, "c": 1}, "c=1 @0"),
        ({"time": ISO_T0, "c": 1, "sys": {"ts": COUNTER, "c": 2}}, "c=1 @0; !ambiguous"),
        ({"ts": T0 - DAY_S, "time": ISO_T0, "c": 1}, f"c=1 @-{DAY_S}"),
        ({"measured_at": COUNTER, "time": ISO_T0, "c": 1}, f"c=1 {OLD}"),
        ({"time": ISO_T0, "probe": {"ts": T0 - DAY_S, "c": 1}}, f"probe.c=1 @-{DAY_S}"),
        ({"time": ISO_T0, "probe": {"ts": "2024-04-20T08:00:00Z", "c": 1}}, f"probe.c=1 {OLD}"),
        ({"time": ISO_T0, "c": {"ts": COUNTER, "value": 1}}, f"c.value=1 {OLD}"),
        ({"time": ISO_T0, "log": [{"ts": COUNTER, "c": 1, "rssi": -9}]}, f"log.c=1 {OLD}; log.rssi=-9 {OLD}"),
        ({"time": ISO_T0, "log": [{"id": "a", "ts": COUNTER, "c": 1}]}, f"log.a/c=1 {OLD}"),
        ({"time": ISO_T0, "log": {"ts": COUNTER, "rows": [{"ts": COUNTER, "c": 1}]}}, f"log.rows.c=1 {OLD}"),
    ],
)
def test_only_a_number_that_may_be_a_counter_loses_its_old_time(payload, expected):
    assert (
        "; ".join(one for one in told(payload).split("; ") if not re.match(r"\S*(ts|timestamp|_at)=", one)) == expected
    )


def test_a_mapping_settles_that_a_lone_number_is_an_old_time():
    assert f"probe.c=1 {OLD}" in told({"time": ISO_T0, "probe": {"ts": COUNTER, "c": 1}}, time="probe.ts")


@pytest.mark.parametrize("year", [1970, 1980, 2000, 2001, 2016, 2020])
def test_an_unset_clock_gives_the_events_time(year):
    assert told({"time": f"{year}-01-01T00:00:09Z", "c": 1}) == "c=1; !time"


@pytest.mark.parametrize("mapping", [{}, {"records": "$.meter[*]"}])
def test_a_clash_withholds_only_its_samples(mapping):
    records = [{"ts": T0 + at, "kw": kw, "hz": 50} for at, kw in [(0, 1), (60, 2), (60, 3), (120, 4)]]
    found = read({"meter": records}, **mapping)
    assert [one.number for one in found.values] == [1, 50, 50, 50, 4, 50]
    assert [one.kind for one in found.problems] == ["ambiguous"]


def local(time_s):
    return f"{datetime.fromtimestamp(time_s, ZoneInfo('Europe/Berlin')):%FT%T}"


def misdated(times_s, *, arrival_s=NOW_S, form="mapped", sensors="a"):
    """Send each true time as its own number. Return how many are left out, after checking the others."""
    records = [{"id": one, "time": local(time_s), "x": time_s} for time_s in times_s for one in sensors]
    payload, mapping = {
        "mapped": ({"m": records}, {"records": "$.m[*]", "time": "time"}),
        "built-in": ({"m": records}, {}),
        "devices": (records, {"device": "id"}),
        "csv": ("\n".join(",".join(map(str, one.values())) for one in records), {"columns": ["id", "time", "x"]}),
    }[form]
    found = read(payload, event_s=arrival_s, received_s=arrival_s, time_zone="Europe/Berlin", **mapping)
    values = [one for one in found.values if one.number]
    assert all(one.time_ms == 1000 * one.number for one in values)
    assert [one.kind for one in found.problems] == ["ambiguous"] * (len(values) < len(records))
    return len(records) - len(values)


@pytest.mark.parametrize("form", ["mapped", "built-in", "devices", "csv"])
@pytest.mark.parametrize("direction", [1, -1])
@pytest.mark.parametrize(
    ("first_min", "last_min", "step_min"),
    [(-180, 180, 15), (-180, 180, 60), (-120, -30, 15), (30, 120, 15), (-30, 15, 15), (-120, 30, 10), (-150, 150, 50)],
)
def test_the_order_of_records_settles_the_repeated_hour(form, direction, first_min, last_min, step_min):
    times_s = [CHANGE_S + 60 * at for at in range(first_min, last_min + 1, step_min)][::direction]
    assert misdated(times_s, form=form, sensors="ab") == 0


def test_the_arrival_settles_a_batch_within_one_of_the_hours():
    for start_s in (CHANGE_S - 3000, CHANGE_S + 600):
        assert misdated([start_s, start_s + 600], arrival_s=start_s + 605) == 0
        assert misdated([start_s, start_s + 600]) == 2


def test_a_duplicate_record_does_not_disturb_the_order():
    times_s = sorted([CHANGE_S - 2700, *range(CHANGE_S - 7200, CHANGE_S + 7200, 900)])
    assert misdated(times_s) == 0


@pytest.mark.parametrize("delay_s", [3000, 6000, DAY_S])
def test_a_single_late_time_in_the_repeated_hour_is_left_out(delay_s):
    arrival_s = CHANGE_S - 1800 + delay_s
    payload = {"time": local(CHANGE_S - 1800), "c": 1}
    assert told(payload, event_s=arrival_s, received_s=arrival_s, time_zone="Europe/Berlin") == "!ambiguous"


def test_samples_after_one_repeated_time_share_its_doubt():
    payload = {"time": local(CHANGE_S - 1800), "kw": [1, 2]}
    mapping = {"records": "$.kw[*]", "time": "$.time", "time_step": "'60'", "time_zone": "Europe/Berlin"}
    assert told(payload, **mapping) == "!ambiguous"


def test_a_time_with_a_zone_is_never_in_doubt():
    found = read({"time": "2026-10-25T02:30:00+02:00", "c": 1}, time_zone="Europe/Berlin")
    assert (found.values[1].time_ms, found.problems) == (1000 * (CHANGE_S - 1800), ())


@pytest.mark.parametrize("seed", range(20))
def test_records_in_no_order_lose_only_the_repeated_hour(seed):
    times_s = list(range(CHANGE_S - 7200, CHANGE_S + 7200, 900))
    random.Random(seed).shuffle(times_s)
    assert misdated(times_s) == 8
