"""A sensor follows from one event and the mappings."""

from dataclasses import replace
from datetime import UTC, datetime

import pytest

from tests.support.commits import CHECKOUT
from tests.values.sensor_events import START_MS, EventFactory, mappings_of
from tidegate import Event
from tidegate.errors import ConfigError
from tidegate.frames import to_arrow, to_pandas
from tidegate_values.mappings import TopicMapping, TopicMappings
from tidegate_values.payloads import read_values, values_of
from tidegate_values.sensors import Sensors
from tidegate_values.sensors.sender import RANDOM_IDS

MAC = "A4:C1:38:5D:10:7E"


def labels(events):
    sensors = Sensors()
    return [sensors.identify(one, read_values(one)).label for one in events]


def after(seconds):
    return datetime.fromtimestamp(START_MS / 1000 + seconds, UTC).isoformat()


def test_each_client_id_is_a_sensor_from_its_first_message():
    names = [f"meter-{number:04}" for number in range(20)]
    assert labels(map(EventFactory().send, names)) == names


def test_each_librarys_random_ids_are_one_device():
    ids = {
        "auto-*": ["auto-0123456789abcdef", "auto-fedcba9876543210"],
        "mqttjs_*": ["mqttjs_5be1c07a", "mqttjs_c41d9e02"],
        "nodered*": ["nodered_0123456789abcdef", "noderedfedcba9876543210"],
        "mosq-*": ["mosq-Zx81kQ0pLm3Nv7Ty2B", "mosq/a7Hd92LkQw0Zx81kQ0"],
        "Telegraf-Output-*": ["Telegraf-Output-x7Kq2", "Telegraf-Output-00aZ9"],
    }
    manual = (CHECKOUT / "docs/reference/sensor-identity.md").read_text()
    assert ids.keys() == RANDOM_IDS.keys()
    for device, some in ids.items():
        assert labels(map(EventFactory().send, some)) == [device] * 2
        assert f"| `{device}` |" in manual


@pytest.mark.parametrize(
    "client", ["ESP8266Client-4b1f", "ESP32_4b1f2c", "DVES_4B1F2C", "shellyplug-s-4B1F2C", "mqttjs_cellar", "auto-1"]
)
def test_an_id_from_a_chip_or_a_person_is_never_random(client):
    assert labels([EventFactory().send(client)]) == [client]


def test_a_mapping_makes_an_exception_to_the_gateways_declaration():
    site = EventFactory()
    declared = [
        {"topic": "#", "per_client": False},
        {"topic": "described", "fields": [{"name": "c", "unit": "°C"}]},
        {"topic": "fleet", "per_client": True},
    ]
    site.mappings = TopicMappings(map(TopicMapping.parse, declared))
    topics = ["plain", "described", "$SYS/load", "fleet"]
    assert labels(site.send("mqttjs_5be1c07a", topic=topic) for topic in topics) == ["", "", "", "mqttjs_5be1c07a"]


def test_a_device_that_a_stream_declares_stays_apart_under_any_declaration():
    event = EventFactory(per_client=False).send("mqttjs_5be1c07a")
    assert labels([replace(event, headers=[*event.headers, ("mqtt-client", b"hub")])]) == ["mqttjs_5be1c07a"]


def test_words_and_optional_ids_keep_sensors_apart_until_a_mapping_joins_them():
    site = EventFactory()
    events = [site.send(c=1, **one) for one in ({"sensor": "left"}, {"sensor": "right"}, {"device_id": "x7"}, {})]
    assert labels(events) == ["hub/left", "hub/right", "hub/x7", "hub"]
    assert labels(replace(one, mappings=mappings_of(source="$none")) for one in events) == ["hub"] * 4


@pytest.mark.parametrize("source", [MAC, f"TH,{MAC}", f"TH,{MAC},TH_7E"])
def test_any_source_with_its_address_selects_a_whole_beacon(source):
    site = EventFactory()
    optional = [{}, {"name": "TH_7E"}, {"mac": MAC}, {"mac": MAC, "name": "TH_7E"}] * 3
    events = [site.send(id=MAC, model="TH", model_id="LYWSD03", c=1, **one) for one in optional]
    assert labels(events) == [f"hub/{MAC}"] * 12
    assert to_arrow(events, rows="values", fields=[f"{source}/c"]).num_rows == 12
    named = mappings_of(sensors=[{"name": "cellar", "site": "shop", "source": source}])
    assert labels(replace(one, mappings=named) for one in events) == ["cellar"] * 12


def test_a_sensor_is_identified_and_found_by_its_sender():
    sensors, event = Sensors(), EventFactory().send("mqttjs_5be1c07a", id="p-1", c=1)
    sensor = sensors.identify(event, read_values(event), None)
    assert (sensor.key, sensor.device, sensor.source) == (("shop", "t", "mqttjs_*/p-1"), "mqttjs_5be1c07a", "p-1")
    assert sensors.sensor_of(sensor.sender) == sensor


def test_a_declared_source_is_in_the_field_of_any_frame():
    event = EventFactory(source="id").send(id=1, c=4)
    assert to_arrow([event], rows="values", fields=["c"])["field"].to_pylist() == ["1/c"]


def test_a_moved_probe_has_each_name_for_its_own_period():
    names = [{"name": "fridge", "site": "shop"}, {"name": "freezer", "site": "shop", "since": after(100)}]
    fields = [{"name": "c", "sensor": "freezer", "offset": 0.5}]
    site, start_s = EventFactory(sensors=names, fields=fields), START_MS // 1000
    upload = [{"ts": start_s + at, "c": c} for at, c in ((99, 4), (100, -18), (160, -19))]
    events = [site.send(c=5), Event.of(upload, edge="shop", time=START_MS + 200_000, mappings=site.mappings)]
    rows = to_arrow(events, rows="values", fields=["c"]).to_pylist()
    assert [(one["device"], one["sensor"], one["value"]) for one in rows] == [
        ("fridge", "fridge", 5),
        ("fridge", "fridge", 4),
        ("freezer", "freezer", -17.5),
        ("freezer", "freezer", -18.5),
    ]


def test_a_meaning_applies_from_its_start_at_its_site_and_adds_to_the_earlier_ones():
    fields = [
        {"name": "kwh", "unit": "kWh"},
        {"name": "k*", "since": after(10), "scale": 10},
        {"name": "kwh", "since": after(20), "scale": 100},
        {"name": "kwh", "site": "depot", "scale": 2},
    ]
    mappings = mappings_of(fields=fields)

    def read(site, ms):
        (value,) = values_of(Event.of({"kwh": 1}, edge=site, time=START_MS + ms, mappings=mappings))
        return value.number, value.unit

    assert [read("shop", ms) for ms in (20_000, 9_999, 10_000, 19_999)] == [(n, "kWh") for n in (100, 1, 10, 10)]
    assert [read("depot", ms) for ms in (0, 20_000)] == [(2, "kWh")] * 2


@pytest.mark.parametrize(
    ("entry", "complaint"),
    [
        ({"since": "2027-01-04 09:30", "scale": 2}, "with a zone"),
        ({"since": "2027-01-04T09:30Z"}, "no settings"),
        ({"wraps_at": 65536}, "kind=counter"),
        ({"kind": "counter", "wraps_to": 5}, "more than wraps_to"),
        ({"kind": "counter", "max_rate": 50}, "not a rate"),
        ({"kind": "counter", "max_rate": "-5/h"}, "not a rate"),
        ({"kind": "total"}, "counter"),
    ],
)
def test_a_wrong_entry_is_refused(entry, complaint):
    with pytest.raises(ConfigError, match=complaint):
        mappings_of(fields=[{"name": "c", **entry}])


def test_a_counter_beyond_its_wrap_is_a_problem_and_keeps_its_number():
    site = EventFactory(fields=[{"name": "n", "kind": "counter", "wraps_at": 1000, "scale": 10, "error_codes": 9999}])
    read = [read_values(site.send(n=n)) for n in (999, 9999, 1001)]
    assert [(one.values[0].number, len(one.problems)) for one in read] == [(9990, 0), (None, 0), (10010, 1)]


def test_a_frame_knows_states_and_counters():
    site = EventFactory(
        fields=[
            {"name": "mode", "kind": "state"},
            {"name": "n", "kind": "counter", "wraps_at": 1000, "max_rate": "2/s"},
        ]
    )
    messages = [(3, 800), ("ON", 900), ("TRIPPED", 0), (True, 100)]
    events = [site.send(name, mode=mode, n=n, c=1, after_s=60) for mode, n in messages for name in "ab"]
    rows = [one for one in to_arrow(events[::-1], rows="values").to_pylist()[::-1] if one["sensor"] == "a"]
    columns = {name: [one for one in rows if one["field"] == name] for name in ("mode", "n", "c")}
    assert [one["text"] for one in columns["mode"]] == ["3", "ON", "TRIPPED", "true"]
    assert [one["increase"] for one in columns["n"]] == [None, 100, 100, 100]
    assert [some[0]["kind"] for some in columns.values()] == ["state", "counter", "measurement"]


def test_a_frames_period_with_an_unknown_step_has_no_sum():
    site = EventFactory(fields=[{"name": "n", "kind": "counter", "max_rate": "1/min"}])
    frame = to_pandas([site.send(n=n, after_s=600) for n in (500, 501, 502, 480, 481, 483, 486)], rows="values")[1:]
    sums = frame.groupby((frame.index - 1) // 2)["increase"].sum(skipna=False)
    assert sums.fillna(-1).tolist() == [2, -1, 5]
