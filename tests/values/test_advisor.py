"""What the advisor reports, and that the mappings which it prints settle each report."""

import random
import re
import shlex
from dataclasses import replace

import pytest

from tests.values.sensor_events import START_MS, EventFactory
from tidegate import Event
from tidegate_values.mappings import TopicMapping, TopicMappings
from tidegate_values.payloads import read_values
from tidegate_values.sensors import Sensors

HUBS = ["mqttjs_5be1c07a", "mqttjs_c41d9e02"]


def read(events):
    """Return the number of sensors, and the doubts."""
    sensors = Sensors()
    keys = {sensors.identify(one, read_values(one)).key for one in events}
    return len(keys), [one for *_, one in sensors.doubts()]


def under(options, events):
    flag, *_ = options
    settings = {flag[2:]: options[1::2]} if options[1:] else {"per_client": flag == "--per-client"}
    settings |= {"quality": options[1]} if flag == "--quality" else {}
    mappings = TopicMappings([TopicMapping.parse({"topic": "it's", **settings})])
    return [replace(one, mappings=mappings) for one in events]


def commands(doubt):
    printed, other = map(shlex.split, re.search(r"`tidegate mapping set (.*)`.* give (.*)\.$", doubt.detail).groups())
    assert printed[0] == "it's"
    return printed[1:], other


@pytest.mark.parametrize(
    ("messages", "counts"),
    [
        ([{"client": "ESP-1a7"}] * 3 + [{"client": "ESP-2b8"}] * 2, (1, 2)),
        ([{"client": f"ESP-{number}"} for number in range(3)], (1, 3)),
        ([{"client": name} for name in HUBS * 2], (2, 1)),
        ([{"id": 1}, {"id": 2}] * 2, (2, 1)),
        ([{"mac": "a4c1385d107e", "channel": 1}, {"mac": "a4c1385d107e", "channel": 2}] * 2, (2, 1)),
        ([{"items": [{"wer": name, "t": 1}]} for name in ("oven", "fan") * 2], (2, 1)),
        ([{"up": {"x": {"id": number, "t": 1}}, "id": "gw-1"} for number in (1, 2) * 2], (2, 1)),
        ([{"a b": {"probe": {"name": name}}, "d": {}} for name in ("in", "out") * 2], (2, 1)),
        ([{"probe": number} for number in (1, 2) * 2], (2, 1)),
        ([{"rom": name} for name in ("28FF641E8216C3A1", "28FF641E8216C3B7") * 2], (2, 1)),
        ([{"meta": {"node": {"addr": number}}} for number in (1, 2) * 2], (2, 1)),
        ([{"sensor": "left"}, {"sensor": "right"}], (1, 2)),
        ([{"my data": {"sensor": name, "t": 1}} for name in ("left", "right")], (1, 2)),
        ([{"value": 1, "type": name} for name in ("periodic", "alarm", "periodic")], (1, 2)),
        ([{"id": "p-1"}, {"id": "p-1", "name": "cellar"}], (1, 2)),
        ([{"device_id": "x7"}, {}], (1, 2)),
        ([{}, {"device_id": "x7"}], (1, 2)),
        ([{"id": f"pump2-00041{number}"} for number in range(3)], (1, 3)),
    ],
)
def test_both_mappings_that_a_doubt_prints_settle_it(messages, counts):
    site = EventFactory()
    events = [site.send(topic="it's", c=1, **one) for one in messages]
    _, (doubt,) = read(events)
    assert [read(under(options, events * 2)) for options in commands(doubt)] == [(count, []) for count in counts]


def test_a_guessed_quality_is_reported_and_either_mapping_settles_it():
    events = [EventFactory().send(topic="it's", ph=7.75, quality="Bad")]
    _, (doubt,) = read(events)
    for options, number in zip(commands(doubt), (None, 7.75), strict=True):
        (event,) = under(options, events)
        assert (read_values(event).values[0].number, read([event])[1]) == (number, [])


def test_records_with_ever_new_names_are_reported_until_they_return():
    site = EventFactory()
    events = [site.send(items=[{"type": "air", "motionId": number, "value": 1}]) for number in (1, 2, 3, 1, 2, 3)]
    assert ([one.kind for one in read(events[:3])[1]], read(events)[1]) == (["records"], [])


@pytest.mark.parametrize("size", [2, 3, 25, 2000])
@pytest.mark.parametrize("burst", [1, 4])
def test_a_fleet_is_no_doubt_once_a_device_has_returned(size, burst):
    site, names = EventFactory(), [f"meter-{number}" for number in range(size)]
    again = random.Random(size).sample(names[:-1], size - 1)
    assert read(site.send(name) for name in names + again for _ in range(burst)) == (size, [])


def test_a_technicians_message_is_no_doubt():
    for site in (EventFactory(), EventFactory(per_client=False)):
        events = [site.send(name) for name in ["probe"] * 3 + ["laptop"] + ["probe"] * 3]
        assert [read(events[:end])[1] for end in (4, 7)] == [[], []]


def test_a_fleet_on_one_topic_is_reported_under_the_gateways_declaration():
    _, (doubt,) = read(map(EventFactory(per_client=False).send, "abab"))
    assert " --per-client`" in doubt.detail


def test_ids_that_a_new_mapping_has_joined_are_not_reported_as_apart():
    site = EventFactory()
    events = [site.send("ESP-1a7"), site.send("ESP-2b8")]
    site.mappings = EventFactory(per_client=False).mappings
    assert read([*events, site.send("ESP-2b8"), site.send("ESP-3c9")])[1] == []


def test_neither_a_replay_nor_the_order_of_partitions_makes_a_doubt():
    site = EventFactory()
    restarts = [site.send(name) for name in HUBS for _ in range(3)]
    assert read(restarts * 9) == (1, [])
    assert read(sorted((site.send(name) for name in "ab" * 50), key=lambda one: one.device)) == (2, [])


@pytest.mark.parametrize(
    "messages",
    [
        [{"input": state} for state in ["open", "closed"] * 4],
        [{"model": model, "id": number} for number, model in enumerate(["TH", "Rain", "Car", "Door"])],
        [{"device_id": name} for name in ("kitchen", "cellar", "attic", "garage")],
        [{"Wifi": {"BSSId": name}, "rxInfo": [{"gatewayId": name, "rssi": -80}]} for name in ("a1", "b2") * 4],
        [{"data": {"id": number}} for number in range(200)],
        [{"sensor": number, "raw": f"0a1f0a1f0a1{number % 2}"} for number in (0, 1) * 4 + (512, 513) * 4],
        [{"Value": 5, "StatusCode": 2150694912}, {"value": 5, "status": "BadNoCommunication"}],
    ],
)
def test_usual_payloads_are_no_doubt(messages):
    site = EventFactory()
    assert read(site.send(c=1, **one) for one in messages)[1] == []


def test_one_name_for_two_quantities_is_reported():
    site = EventFactory(sensors=[{"name": "room", "site": "shop"}])
    (doubt,) = read([site.send(topic=topic, value=1) for topic in ["celsius", "humidity"] * 2])[1]
    assert "--name '$topic[-1]'" in doubt.detail


def test_the_clients_of_two_sites_do_not_follow_each_other():
    messages = [("north", "a"), ("north", "b"), ("north", "a"), ("south", "c"), ("south", "d"), ("south", "c")]
    sensors = Sensors()
    for number, (site, client) in enumerate(messages, 1):
        event = Event.of({"c": 1}, edge=site, device=client, sequence=number, received=START_MS + 1000 * number)
        sensors.identify(event, read_values(event))
        assert sensors.doubts() == []


def test_the_advisors_memory_is_bounded():
    site, sensors = EventFactory(), Sensors()
    sensors.advisor.size_max = 50
    for number in range(500):
        event = site.send(f"esp-{number}", topic=f"t{number // 3}", id=f"m-{number}", c=1)
        assert sensors.identify(event, read_values(event)).label == f"esp-{number}/m-{number}"
    assert 40 < max(len(one) for one in (vars(sensors) | vars(sensors.advisor)).values() if isinstance(one, dict)) <= 50
