"""What happens to an event before it is stored: its device and time, report by exception, and the rate limit."""

import asyncio
import gc
import json
import tomllib
import tracemalloc
from datetime import datetime

import pytest
from pydantic import ValidationError
from structlog.testing import capture_logs

from tests.edge.screening_rig import NOW_MS, Rig, message, opened, stream
from tests.support.seeds import seeded
from tidegate_edge.configuration.desired import mistake_in
from tidegate_edge.devices import broker_store, screening, withheld
from tidegate_edge.devices.router import Router
from tidegate_edge.devices.table import DeviceTable
from tidegate_edge.errors import EventLogClosed
from tidegate_edge.event_log.event import EventEncoder
from tidegate_wire.mqtt.messages import Burst, find_bursts
from tidegate_wire.uplink.event import LOSS_STREAM, batch_bytes, property_name


def test_a_slow_drift_passes_because_values_are_compared_with_the_last_that_passed():
    rig = Rig(deadband={"t": 0.2})
    values = [20.0, 20.1, 20.19, 20.2, 20.3, 20.01, 20.0]
    assert [t for n, t in enumerate(values) if rig.passes({"t": t, "uptime": n})] == [20.0, 20.2, 20.0]
    assert rig.screening.filtered == {"events": 4}


@pytest.mark.parametrize(
    ("first", "second", "passes"),
    [
        ({"a": 1, "b": 1}, {"b": 1.0, "a": 1}, False),
        ({"a": 1, "b": 1}, {"a": 1, "b": 1.001}, True),
        ({"a": 1, "b": 1}, {"a": 1}, True),
        ({"a": 1}, {"a": 1, "b": None}, True),
        ({"a": "on"}, {"a": "on"}, False),
        ({"a": "on"}, {"a": "off"}, True),
        ({"a": "20.1"}, {"a": " 24"}, False),
        ({"a": "20"}, {"a": "2.5e1"}, True),
        ({"a": "20"}, {"a": "nan"}, True),
        ({"b": "1.1"}, {"b": "1.10"}, True),
        ({"c": -200}, {"c": -203.9}, False),
        ({"c": -200}, {"c": "-204"}, True),
        ({"c": 0}, {"c": 0.001}, True),
        ({"c": 0}, {"c": 0}, False),
        ({"a": True}, {"a": False}, True),
        ({"a": 1}, {"a": True}, True),
        ({"a": {"x": 1, "y": 2}}, {"a": {"y": 2, "x": 1}}, False),
        ({"b": 2**63}, {"b": 2**63 + 1}, True),
        ({"a": 10**400}, {"a": 1.5}, True),
        ({"a": "\ud800"}, {"a": "\ud800"}, False),
        (b'{"a": 1}\0', b'\xef\xbb\xbf{"a": 1}', False),
    ],
)
def test_what_counts_as_a_change(first, second, passes):
    rig = Rig(deadband={"a": 5, "b": 0, "c": "2%"})
    assert (rig.passes(first), rig.passes(second)) == (True, passes)


@pytest.mark.parametrize(
    "payload",
    [b"ON", b"\xff\xd8", b"", b'{"t": NaN}', b'{"t": 1e999}', b'{"t": 1', b"[" * 100_000, b'{"other": 1}', b"7"],
    ids=lambda payload: repr(payload[:12]),
)
def test_what_cannot_be_compared_passes_and_so_does_the_value_after_it(payload):
    rig = Rig(deadband={"t": 1}, interval_s_min=10)
    assert [rig.passes({"t": 1}), rig.passes(payload), rig.passes(payload), rig.passes({"t": 1})] == [True] * 4


def test_paths_reach_nested_fields_arrays_dotted_keys_and_bare_values():
    nested = Rig(**tomllib.loads("deadband = { ENERGY.Power = 5, e.0.v = 1 }"))
    powers = [{"ENERGY": {"Power": 100}}, {"ENERGY.Power": 104}, {"ENERGY": {"Power": 105}}]
    assert list(map(nested.passes, powers)) == [True, False, True]
    assert [nested.passes({"e": [{"v": v}]}) for v in (1, 1.5, 2)] == [True, False, True]
    assert list(map(Rig(deadband={".": 1}).passes, [21.5, 22, 22.5])) == [True, False, True]


def test_intervals_thin_out_changes_and_let_the_next_real_event_through():
    rig = Rig(deadband={"t": 1}, interval_s_min=10, interval_s_max=900)
    readings = [(0, 1), (9, 5), (10, 5), (20, 5), (909, 5), (910, 5), (5000, 5)]
    assert [at_s for at_s, t in readings if rig.passes({"t": t}, at_s)] == [0, 10, 910, 5000]
    alone = Rig(interval_s_min=10)
    assert [at_s for at_s in range(25) if alone.passes(b"not JSON", at_s)] == [0, 10, 20]


def test_readings_that_a_device_uploads_at_once_are_thinned_by_their_own_times():
    rig = Rig(time_field="at", interval_s_min=10)
    assert [n for n in range(0, 25, 5) if rig.passes({"at": 1_700_000_000 + n})] == [0, 10, 20]


def test_each_device_and_topic_has_its_own_last_value():
    rig = Rig(deadband={"t": 1})
    senders = [("a", "x"), ("a", "y"), ("b", "x")]
    assert [rig.passes({"t": 1}, client=c, topic=t) for c, t in senders * 2] == [True] * 3 + [False] * 3


@pytest.mark.parametrize("between", [message({"t": 1}, is_will=True), message(b"", retain=True)])
def test_a_will_or_a_cleared_topic_passes_and_so_does_the_value_after_it(between):
    rig = Rig(deadband={"t": 1}, interval_s_min=10)
    assert len(rig.screen(message({"t": 1}), between, message({"t": 1})).passed) == 3


def test_sparkplug_is_neither_filtered_nor_limited():
    rig = Rig(interval_s_min=10, device_events_per_s_max=1, device_burst_s=1)
    assert all(rig.passes(b"\x08\x01", topic="spBv1.0/g/NDATA/n") for _ in range(5))


def test_a_reader_who_holds_the_last_value_is_never_off_by_the_deadband():
    chance, rig = seeded(), Rig(deadband={"t": 0.5}, device_topic="z/{device}")
    actual, held, sent, stored = dict.fromkeys("abc", 0.0), {}, 0, 0
    for _ in range(300):
        devices, payloads = chance.choices("abc", k=chance.choice([1, 3, 20])), []
        for device in devices:
            actual[device] += chance.uniform(-0.2, 0.2)
            payloads.append(json.dumps({"t": actual[device]}).encode())
        burst = Burst("hub", [f"z/{device}" for device in devices], payloads, range(len(devices)))
        if chance.random() < 0.2:  # the commit fails, and the client sends the messages again
            rig.screen(burst)
            rig.screening.roll_back()
        passed = rig.screen(burst).passed
        rig.screening.commit()
        held |= {event.device: json.loads(event.payload)["t"] for event in passed}
        sent, stored = sent + len(devices), stored + len(passed)
        assert all(abs(actual[device] - held[device]) < 0.5 for device in devices)
    assert stored + rig.screening.withheld.filtered("events") == sent > 2 * stored


@pytest.mark.parametrize(("values", "qos"), [([1], 0), ([1, 5], 0), ([1, 5], 1)], ids=["baselines", "held", "saved"])
def test_endless_device_names_stay_within_the_memory_and_lose_no_held_event(monkeypatch, values, qos):
    monkeypatch.setattr(screening, "MEMORY_BYTES_MAX", 300_000)
    rig, stored = Rig(deadband={"t": 1}, interval_s_min=1e6, device_field="id"), 0
    gc.collect()  # this empties Python's free lists, whose blocks would count or not by the order of the tests
    tracemalloc.start()
    try:
        for number in range(1_200):
            sent = [message({"id": f"{number:100}", "t": t}, qos=qos, packet_id=qos) for t in values]
            stored += len(rig.screen(*sent).passed)
            rig.screening.changes()
            rig.screening.commit()
        gc.collect()
        assert tracemalloc.get_traced_memory()[0] < 400_000
    finally:
        tracemalloc.stop()
    assert stored + len(rig.screen(at_s=2e6).passed) == 1_200 * len(values)
    assert rig.passes({"id": f"{0:100}", "t": values[-1]}, at_s=2e6)


def test_a_device_gets_its_burst_and_then_its_rate_and_others_are_not_affected():
    rig = Rig(device_events_per_s_max=10, device_burst_s=3)
    assert sum(rig.passes(1) for _ in range(100)) == 30
    assert rig.passes(1, client="other")
    assert sum(rig.passes(1, n / 100) for n in range(1, 1001)) == pytest.approx(100, abs=1)


def test_an_event_larger_than_the_burst_passes_and_is_paid_for_afterwards():
    rig = Rig(device_bytes_per_s_max=100, device_burst_s=1)
    assert [rig.passes(bytes(999), at_s) for at_s in (0, 5, 9.5)] == [True, False, True]


def test_the_value_after_one_that_the_rate_limit_dropped_passes():
    rig = Rig(deadband={"t": 1}, device_events_per_s_max=1, device_burst_s=1)
    assert [rig.passes({"t": t}, at_s) for at_s, t in [(0, 1), (0, 5), (2, 5), (2, 9), (4, 5)]] == [
        True,
        False,
        True,
        False,
        True,
    ]


def test_many_devices_over_their_limit_are_counted_in_bounded_memory():
    rig = Rig(device_events_per_s_max=1, device_burst_s=1)
    rig.screen(*[message(1, client=str(number // 2)) for number in range(1000)])
    losses = [loss for _, loss in rig.screening.withheld.take_losses()]
    assert (len(losses), sum(loss.messages for loss in losses)) == (withheld.DEVICES_MAX + 1, 500)


@pytest.mark.parametrize(
    ("pattern", "topic", "device"),
    [
        ("zigbee2mqtt/{device}", "zigbee2mqtt/Küche", "Küche"),
        ("zigbee2mqtt/{device}", "zigbee2mqtt/lamp/availability", "lamp"),
        ("application/+/device/{device}/#", "application/7/device/a84041/event/up", "a84041"),
        ("a.b/plug-{device}", "a.b/plug-12/power", "12"),
        ("z/{device...}", "z/kitchen/fridge", "kitchen/fridge"),
        (["z/{device...}/availability", "z/{device...}"], "z/kitchen/fridge/availability", "kitchen/fridge"),
        ("rtl/+/{device}/{device}", "rtl/devices/Nexus/17/temperature_C", "Nexus/17"),
        ("z/{device...}", "z/" + "x/" * 200, None),
        ("a.b/{device}", "axb/lamp", None),
        ("{device}/state", "lamp/states", None),
        ("z/{device}", "z/", None),
        ("z/{device}", "z/" + "x" * 257, None),
    ],
)
def test_the_device_comes_from_the_topic_and_the_client_id_stays_in_a_header(pattern, topic, device):
    event = Rig(device_topic=pattern).event(1, topic=topic, client="hub")
    assert (event.device, event.headers) == ((device, (("mqtt-client", "hub"),)) if device else ("hub", None))


def test_sensors_that_share_a_topic_are_told_apart_by_fields_and_pass_without_them():
    rig = Rig(device_field=["model", "id"], deadband={"t": 1})
    senders = [{"model": "Nexus", "id": 1}, {"model": "Nexus", "id": "2"}, {"model": "Nexus"}, {"id": "\ud800"}]
    passed = rig.screen(*[message({**sender, "t": 20}) for sender in senders * 2]).passed
    assert [event.device for event in passed] == ["Nexus/1", "Nexus/2", "Nexus", "c", "Nexus", "c"]
    assert Rig(device_topic="{device}", device_field="id").event({"id": 7}, topic="attic").device == "attic/7"


def test_the_size_of_an_event_covers_the_longest_device_name():
    rig, topic = Rig(device_topic="{device}"), "x" * 256
    (body,) = EventEncoder("e").encode([2**62], [rig.event(1, topic=topic)]).bodies
    assert len(body) + 61 + 16 <= batch_bytes("e", message(1, topic)) + rig.screening.added_bytes_max


def test_a_device_is_connected_while_its_client_is_and_a_filtered_event_shows_that_it_lives():
    table, rig = DeviceTable(), Rig(device_topic="z/{device}", interval_s_min=10)
    screened = rig.screen(*[message(1, "z/lamp", "hub")] * 2)
    table.note(table.heard_in(screened.heard), screened.clients)
    assert [(one.name, one.connected, one.events) for one in table.latest(5, {"hub"})] == [("lamp", True, 2)]
    assert not table.latest(5, set())[0].connected


@pytest.mark.parametrize(
    "value",
    [
        1_700_000_000.5,
        1_700_000_000_500,
        1_700_000_000_500_000,
        1_700_000_000_500_000_000,
        "1700000000.5",
        "1700000000500",
        "2023-11-14T22:13:20.5Z",
        "2023-11-14T23:13:20.500000000+01:00",
        "2023-11-14 22:13:20.5",
    ],
)
def test_the_event_time_comes_from_the_payload(value):
    event = Rig(time_field="meta.at").event({"meta": {"at": value}})
    assert (event.event_time_ms, event.receive_time_ms) == (1_700_000_000_500, NOW_MS)


@pytest.mark.parametrize(
    "value",
    [
        0,
        -5,
        3600,
        True,
        None,
        [],
        "",
        "soon",
        "2000-01-01T00:05:00Z",
        "0001-01-01T00:00+23:00",
        4e9,
        10**400,
        float("nan"),
        float("inf"),
        "\ud800",
    ],
    ids=lambda value: ascii(value)[:20],
)
def test_an_absurd_or_missing_time_falls_back_to_the_arrival_and_is_counted(value):
    rig = Rig(time_field="at")
    assert {rig.event(payload).event_time_ms for payload in ({"at": value}, {}, b"text")} == {NOW_MS}
    assert rig.screening.unusable_times == {"events": 3}


@pytest.mark.parametrize(
    ("local", "arrival", "meant"),
    [
        ("2026-07-01T12:00", "2026-07-01T10:00Z", "2026-07-01T10:00Z"),
        ("2026-07-01T12:00Z", "2026-07-01T12:00Z", "2026-07-01T12:00Z"),
        ("2026-10-25T02:30", "2026-10-25T00:29Z", "2026-10-25T00:30Z"),  # the hour that repeats
        ("2026-10-25T02:30", "2026-10-25T01:10Z", "2026-10-25T00:30Z"),
        ("2026-10-25T02:30", "2026-10-25T01:29Z", "2026-10-25T01:30Z"),
        ("2026-03-29T02:30", "2026-03-29T00:30Z", "2026-03-29T00:30Z"),  # the hour that is skipped
        ("2026-03-29T02:30", "2026-03-29T01:30Z", "2026-03-29T01:30Z"),
    ],
)
def test_a_time_without_an_offset_is_read_in_the_time_zone(local, arrival, meant):
    arrival_ms, meant_ms = (1000 * datetime.fromisoformat(one).timestamp() for one in (arrival, meant))
    arrivals = message({"at": local}), message({}, user_properties=(("time", local),))
    screened = Rig(time_field="at", time_zone="Europe/Berlin").screen(*arrivals, at_s=(arrival_ms - NOW_MS) / 1000)
    assert [event.event_time_ms for event in screened.passed] == [meant_ms] * 2


@pytest.mark.parametrize(("hours", "words"), [(-8, "8 h behind"), (5.75, "5.75 h ahead"), (-0.5, ""), (-1.2, "")])
def test_a_device_whose_times_are_off_by_a_time_zone_is_reported_until_they_are_right(hours, words):
    rig = Rig(time_field="at")
    with capture_logs() as logs:
        rig.screen(*[message({"at": NOW_MS + 3_600_000 * hours - 900})] * 3)
    assert [(one["event"], one["hours"]) for one in logs] == [("device_time_off", hours)] * bool(words)
    assert [words in text for text in rig.screening.check.report(0).troubles] == [True] * bool(words)
    rig.screen(message({"at": NOW_MS}))
    assert not rig.screening.check.report(0).troubles


def test_an_edge_whose_clock_is_wrong_does_not_reject_a_time_for_being_ahead():
    (event,) = Rig(time_field="at").screen(message({"at": 1_900_000_000}), clock="unset").passed
    assert event.event_time_ms == 1_900_000_000_000


def test_headers_mark_a_retained_message_a_will_and_an_expiry_and_no_device_can_forge_them():
    assert Rig().event(1, retain=True).headers == (("mqtt-retain", "1"),)
    assert Rig().event(1, message_expiry_interval_s=0).headers == (("mqtt-expiry-s", "0"),)
    fields = {"retain": True, "is_will": True, "user_properties": (("mqtt-will", "x"), ("content-type", "y"))}
    own = (("user.mqtt-will", "x"), ("content-type", "y"))
    assert Rig().event(1, **fields).headers == (("mqtt-retain", "1"), ("mqtt-will", "1"), *own)
    assert Rig(mqtt_headers=False).event(1, **fields).headers == own
    assert property_name("user.mqtt-will") == "mqtt-will"


def test_a_resent_message_keeps_its_mark_and_takes_no_live_readings_place():
    fields = {"retain": True, "is_resent": True}
    assert Rig().event(1, **fields).headers == (("mqtt-retain", "1"), ("mqtt-resent", "1"))
    assert Rig(mqtt_headers=False).event(1, **fields).headers == (("mqtt-resent", "1"),)
    assert Rig().event(1, user_properties=(("mqtt-resent", "1"),)).headers == (("user.mqtt-resent", "1"),)
    assert batch_bytes("e", message(1, retain=True)) == batch_bytes("e", message(1, **fields))
    rig = Rig(deadband={"t": 1}, interval_s_max=60)
    assert [rig.passes({"t": 4}), rig.passes({"t": 4}, 61, **fields), rig.passes({"t": 4}, 62)] == [True] * 3


def test_a_stream_without_these_settings_is_not_screened():
    assert not Rig(priority=9).screening.policies


@pytest.mark.parametrize(
    ("settings", "words"),
    [
        ({"device_topic": "z/+"}, "must contain {device}"),
        ({"device_topic": ["z/{device}", "{device...}/{device...}"]}, "only once"),
        ({"deadband": {"t": "2 percent"}}, "not a threshold"),
        ({"time_zone": "CEST"}, "not a known time zone"),
        ({"time_zone": "../etc"}, "not a known time zone"),
        ({"time_zone": "Europe"}, "not a known time zone"),
        ({"device_topic": "#/{device}"}, "last level"),
        ({"device_topic": "{site}/{device}"}, "placeholder"),
        ({"deadband": {"t": -1}}, "greater than or equal to 0"),
        ({"deadband": {"t": float("nan")}}, "finite"),
        ({"interval_s_min": 10, "interval_s_max": 5}, "greater than its interval_s_max"),
        ({"device_events_per_s_max": 0}, "greater than 0"),
    ],
)
def test_a_wrong_setting_is_explained_also_in_desired_configuration(settings, words):
    with pytest.raises(ValidationError, match=words):
        stream(**settings)
    assert words in mistake_in("streams", [{"name": "s", "topics": ["a"], **settings}])


async def test_the_counts_of_acknowledged_messages_survive_a_crash_and_become_one_loss_record(tmp_path):
    policy = {"deadband": {".": 1}, "device_events_per_s_max": 0.001, "device_burst_s": 1}
    async with opened(tmp_path, **policy) as (store, log):
        for value in (1, 1, 1, 5, 6, 7):
            await store.append([message(value, qos=1, packet_id=1)], [])
    for _ in range(2):
        async with opened(tmp_path) as (store, log):
            await store.close()
            assert (log.stats.streams["events"].events, store.screening.withheld.filtered("events")) == (1, 2)
            payloads = await log.read(LOSS_STREAM, 0, 99, lambda rows: rows.payloads, rows_max=9, bytes_max=9999)
            (record,) = map(json.loads, payloads)
            assert (record["stream"], record["device"], record["count"]) == ("events", "c", 3)
            assert record["reason"].startswith("rate limit")


async def test_filtered_qos_0_messages_cause_no_commit_and_are_counted_at_the_stop(tmp_path):
    async with opened(tmp_path, deadband={".": 1}) as (store, log):
        await store.append([message(1)], [])
        before = log.stats
        for _ in range(10):
            await store.append([message(1)], [])
        assert log.stats is before
        await store.close()
    async with opened(tmp_path) as (store, log):
        assert store.screening.withheld.filtered("events") == 10


async def test_a_value_whose_commit_failed_passes_when_it_is_sent_again(tmp_path):
    async with opened(tmp_path, deadband={".": 1}) as (store, _):
        await store.append([message(1)], [])
    failed = await asyncio.gather(
        *[store.append([message(5), message(5)], []) for _ in range(2)], return_exceptions=True
    )
    assert [type(error) for error in failed] == [EventLogClosed] * 2
    assert store.screening.withheld.filtered("events") == 0


async def test_settings_that_never_match_are_reported_and_a_match_is_remembered(tmp_path):
    policy = {"deadband": {"t": 1, "tmep": 1}, "always_pass": ["action"], "device_topic": "z/{device}"}
    async with opened(tmp_path, **policy) as (store, _):
        await store.append([message({"t": 1, "action": "single"})], [])
        assert not store.policy_report().troubles
    async with opened(tmp_path, **policy) as (store, _):
        with capture_logs() as logs:
            await store.append([message({"t": 1})] * 30, [])
        assert [one["setting"] for one in logs] == ["device_topic 'z/{device}'", "deadband 'tmep'"]
        await store.append([message({"t": 1}, "z/lamp")], [])
        assert store.policy_report().troubles == ["deadband 'tmep' of the stream events has never matched"]


async def test_each_setting_for_rare_events_is_only_a_note_until_it_has_matched_once(tmp_path, monkeypatch):
    monkeypatch.setattr(broker_store, "PATIENCE_S", 0)
    policy = {"topics": ("t", "fire/#", "flood"), "always_pass": ["action"], "compare_all_except": ["rssi"]}
    policy["device_topic"] = ["fire/{device}", "{device}"]
    async with opened(tmp_path, **policy) as (store, _):
        with capture_logs() as logs:
            await store.append([message({"t": 1})] * 10, [])
            troubles, notes = store.policy_report()
        unmatched = ["device_topic 'fire/{device}'", "always_pass 'action'", "compare_all_except 'rssi'"]
        unmatched += ["topics 'fire/#'", "topics 'flood'"]
        assert (troubles, [note.split(" of ")[0] for note in notes]) == ([], unmatched)
        assert [(one["log_level"], one["setting"]) for one in logs] == [("info", one) for one in unmatched]
        await store.append([message({"action": "single", "rssi": 1}, "fire/a")], [])
        await store.close()
    async with opened(tmp_path, **policy) as (store, _):
        await store.append([message({"t": 1})] * 10, [])
        assert store.policy_report() == ([], ["topics 'flood' of the stream events has not matched an event yet"])


def test_a_second_of_messages_in_one_group_keeps_its_times_and_is_no_burst_to_a_rate_limit():
    messages = [message(number, received_s=100 + number / 32) for number in range(33)]
    events = Router([], "events").events(find_bursts(messages), NOW_MS, 101)
    passed = Rig(device_events_per_s_max=40, device_burst_s=0.1).screening.apply(events, 101).passed
    assert [NOW_MS - one.event_time_ms for one in reversed(passed)] == [1000 * number // 32 for number in range(33)]
