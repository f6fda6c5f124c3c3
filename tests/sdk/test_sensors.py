"""Which senders are one sensor, and what is reported about them."""

import random
import re
import shlex
from dataclasses import replace

import pytest
from tidegate.sensors.history import FOR_CLIENTS
from tidegate.sensors.turns import Turns

from tests.sdk.sensor_events import START_MS, EventFactory, mappings_of
from tidegate import Event
from tidegate.frames import to_arrow
from tidegate.sensors import Sensors
from tidegate.sensors.sender import Sender
from tidegate.values import read_values

HOUR_S, DAY_S = 3600, 86_400


def read(events):
    """Return the final labels of the events' sensors, and the doubts."""
    sensors = Sensors()
    senders = [sensors.identify(one, read_values(one)).sender for one in events]
    return [sensors.sensor_of(one).label for one in senders], [one for *_, one in sensors.doubts()]


@pytest.mark.parametrize(("seed", "interval_s"), [(1, 300), (2, 900), (3, 3600)])
def test_a_year_of_random_16_bit_ids_is_one_sensor(seed, interval_s):
    chance, turns = random.Random(seed), Turns("first")
    for step in range(365 * DAY_S // interval_s):
        turns.note(f"ESP8266Client-{chance.getrandbits(16):x}", (1000 * interval_s * step, step), FOR_CLIENTS)
        assert step % 20 or not turns.is_contested
    assert (turns.split, len(turns.runs) < 100) == (None, True)


@pytest.mark.parametrize("size", [3, 24, 25, 60, 2000])
@pytest.mark.parametrize("interval_s", [1, 30 * DAY_S])
def test_a_fleet_of_any_size_is_separate_after_two_rounds(size, interval_s):
    site, names = EventFactory(), [f"meter-{number}" for number in range(size)]
    names += random.Random(size).sample(names[:-1], size - 1) + names[-1:]
    assert read(site.send(name, after_s=interval_s / size) for name in names) == (names, [])


@pytest.mark.parametrize("tests", [1, 2, 8])
@pytest.mark.parametrize("laptop", ["laptop", "auto-{}A7"])
def test_a_technicians_messages_make_no_sensor(tests, laptop):
    site, events = EventFactory(), []
    for _ in range(12):
        events += [site.send("probe", after_s=DAY_S) for _ in range(30)]
        events += [
            site.send(name, after_s=30) for _ in range(tests) for name in (laptop.format(site.sequence), "probe")
        ]
    assert set(read(events)[0]) == {""}


@pytest.mark.parametrize(("hours", "labels"), [(1, {""}), (6, {"hub-2", "laptop"})])
def test_a_newcomer_is_a_sensor_unless_it_leaves_within_hours(hours, labels):
    site = EventFactory()
    events = [site.send(name, after_s=DAY_S) for name in ["hub-1"] * 3 + ["hub-2"] * 3]
    events += [site.send(name, after_s=60) for name in ["laptop", "hub-2"] * 30 * hours]
    assert read(events)[0][:8] == ["hub-2"] * 6 + ["laptop", "hub-2"]
    events += [site.send("hub-2", after_s=HOUR_S) for _ in range(6)]
    assert set(read(events)[0]) == labels


def test_neither_a_replay_nor_the_order_of_partitions_changes_the_verdict():
    site = EventFactory()
    restarts = [site.send(name) for name in ["hub-1a7"] * 3 + ["hub-2b8"] * 3]
    assert read(restarts * 9) == ([""] * 54, [])
    by_partition = sorted((site.send(name) for name in "ab" * 50), key=lambda one: one.device)
    assert read(by_partition)[0] == ["a"] * 50 + ["b"] * 50


def test_a_clock_that_steps_back_hides_no_fleet():
    site = EventFactory()
    events = [site.send("a"), site.send("b", after_s=-1000 * DAY_S), *map(site.send, "abab")]
    assert read(events)[0] == list("ababab")


@pytest.mark.parametrize(
    ("texts", "repeats"),
    [
        (({"sensor": "floor"}, {"sensor": "air"}), 5),
        (({"machine": "running"}, {"machine": "idle"}), 5),
        (({"signal": "weak"}, {"signal": "good"}), 1),
        (
            (
                {"id": "A4:C1:38:5D:10:7E", "model": "TH", "name": "TH_5D107E"},
                {"id": "A4:C1:38:5D:10:7E", "model": "TH"},
            ),
            1,
        ),
        (({"id": "A4:C1:38:5D:10:7E"}, {"id": "A4:C1:38:5D:10:7E", "name": "cellar"}), 1),
        (({}, {"mac": "a4c1385d107e"}), 1),
    ],
)
def test_a_changing_or_optional_text_makes_no_sensor(texts, repeats):
    site = EventFactory()
    events = [site.send(c=1, after_s=60, **one) for one in texts * 15 for _ in range(repeats)]
    assert len(set(read(events)[0])) == 1


@pytest.mark.parametrize(
    "messages",
    [
        [{"id": 1}, {"id": 2}] * 2,
        [{"mac": "a4c1385d107e", "channel": 1}, {"mac": "a4c1385d107e", "channel": 2}] * 2,
        [{"sensor": "left"}, {"sensor": "right"}],
        [{"my data": {"sensor": name, "t": 1}} for name in ("left", "right")],
        [{"items": [{"wer": name, "t": 1}]} for name in ("oven", "fan") * 2],
        [{"client": "kitchen"}, {"client": "cellar"}],
    ],
)
def test_both_mappings_that_a_doubt_prints_settle_it(messages):
    site = EventFactory()
    events = [site.send(topic="it's", c=1, **one) for one in messages]
    _, (doubt,) = read(events)
    several, one = map(shlex.split, re.search(r"`tidegate mapping set (.*)`.* give (.*)\.$", doubt.detail).groups())
    assert several[:2] == ["it's", "--merge"]
    for options, count in ((several[2:], 2), (one, 1)):
        settings = {"source": options[1::2]} if options[1:] else {"per_client": options == ["--per-client"]}
        labels, doubts = read(replace(event, mappings=mappings_of(**settings)) for event in events * 2)
        assert (len(set(labels)), doubts) == (count, [])


def test_an_id_is_in_doubt_beside_random_client_ids_but_not_in_a_fleet():
    site = EventFactory()
    assert read([site.send(f"auto-{n}00", id=n % 2, c=1) for n in range(9)])[1][0].kind == "ambiguous"
    assert read([site.send(f"probe-{n % 2}00", id=n % 2, c=1) for n in range(9)])[1] == []


def test_one_name_for_two_quantities_is_reported():
    site = EventFactory(sensors=[{"name": "room", "site": "shop"}])
    (doubt,) = read([site.send(topic=topic, value=1) for topic in ["celsius", "humidity"] * 2])[1]
    assert "--name '$topic[-1]'" in doubt.detail


@pytest.mark.parametrize("source", ["A4:C1:38:5D:10:7E", "TH,A4:C1:38:5D:10:7E", "TH,A4:C1:38:5D:10:7E,TH_7E"])
def test_any_source_with_its_address_selects_a_whole_beacon(source):
    site, mac = EventFactory(), "A4:C1:38:5D:10:7E"
    optional = [{}, {"name": "TH_7E"}, {"mac": mac}, {"mac": mac, "name": "TH_7E"}] * 3
    events = [site.send(id=mac, model="TH", model_id="LYWSD03", c=1, **one) for one in optional]
    assert read(events) == ([mac] * 12, [])
    assert to_arrow(events, rows="values", fields=[f"{source}/c"]).num_rows == 12
    named = mappings_of(sensors=[{"name": "cellar", "site": "shop", "source": source}])
    assert read(replace(one, mappings=named) for one in events) == (["cellar"] * 12, [])


def test_meters_that_differ_in_id_and_name_are_apart_at_once():
    site = EventFactory()
    meters = [site.send(id=f"9402522{n}", name=name, device="rtl", m3=1) for n, name in enumerate(["hot", "cold"])]
    assert read(meters) == (["rtl,hot", "rtl,cold"], [])


@pytest.mark.parametrize(
    ("names", "count"), [("boiler pump door", 3), ("hub-old hub-new hub-next", 1), ("probe laptop probe phone", 1)]
)
def test_three_unrelated_names_are_a_fleet_at_once(names, count):
    assert len(set(read(map(EventFactory().send, names.split()))[0])) == count


def test_a_state_that_returns_is_no_doubt():
    site = EventFactory()
    assert read(site.send(input=state, c=1) for state in ["open", "closed"] * 4) == ([""] * 8, [])


def test_clients_of_two_sites_on_one_topic_do_not_rename_each_others_sensor():
    events = [
        Event.of({"c": 1}, edge=site, device=f"hub-{site}", sequence=number, received=START_MS + 1000 * number)
        for number, site in enumerate(["north", "south"] * 5, 1)
    ]
    assert read(events) == ([""] * 10, [])


def test_a_reader_that_skips_settled_senders_still_separates_the_sensors_of_a_declared_device():
    """The PostgreSQL sink is such a reader."""
    site, sensors, senders = EventFactory(per_client=True), Sensors(), []
    for event in (site.send(c=1, sensor=name) for name in ["left", "right"] * 3):
        found = read_values(event)
        senders.append(sender := Sender.of(event, found).under(site.mappings))
        if not sensors.history_of(sender).is_settled(sender):
            sensors.identify(event, found)
    assert [sensors.sensor_of(one).label for one in senders] == ["hub/left", "hub/right"] * 3
