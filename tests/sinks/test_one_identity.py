"""All readers find the same sensors in the same events, wherever they start."""

import io
import random
from collections import defaultdict

import pyarrow.parquet as pq
import pytest

from tests.sdk.sensor_events import EventFactory
from tests.sinks.postgres_rig import opened
from tests.sinks.rig import batch_of
from tests.support.postgres import query
from tidegate.frames import to_arrow
from tidegate_admin.mappings.preview import preview
from tidegate_alarms.engine import Engine
from tidegate_alarms.rules import Rule
from tidegate_sinks.parquet.files import encode_file
from tidegate_sinks.parquet.values import ValueColumn
from tidegate_tui.events.sensors import SensorIndex

pytestmark = [pytest.mark.slow, pytest.mark.peer("postgres")]

ROUNDS = 16
MAC = "A4:C1:38:5D:10:7E"


def one_round(chance, step):
    """Return the message of each sensor, by its topic and label."""
    hub = f"mqttjs_{step // 5}be1c07a"
    return {
        ("zigbee", ""): {"client": hub},
        ("random", ""): {"client": f"esp-{chance.getrandbits(16):x}"},
        ("tested", ""): {"client": "laptop" if step in (9, 11) else "probe"},
        ("thermostat", ""): {"client": hub, "sensor": "floor" if step < 10 else "air"},
        ("beacon", MAC): {"client": hub, "id": MAC, "model": "TH", **chance.choice([{}, {"name": "TH_107E"}])},
        ("optional", "x7"): {"device_id": "x7"} if step % 3 else {},
        ("#", "freezer"): {"client": hub, "topic": "old" if step < 12 else "new"},
        **{("fleet", name): {"client": name} for name in ("m1", "m2", "m3")},
        **{("words", name): {"client": hub, "sensor": name} for name in ("left", "right")},
        **{("both", f"{name}-pi/{name}"): {"client": f"{name}-pi", "name": name} for name in ("attic", "cellar")},
        **{("radio", f"TH,{number}"): {"client": hub, "model": "TH", "id": number} for number in (41, 42)},
    }


def grouped(rows):
    groups = defaultdict(set)
    for *key, number in rows:
        groups[tuple(key)].add(number)
    return dict(groups)


def labelled(rows):
    return grouped(("#" if label == "freezer" else topic, label, number) for topic, label, number in rows)


def watched(events, **rule):
    engine = Engine([Rule.model_validate({"name": "r", "topic": "#", **rule})], forget_after_ms=10**9, series_max=1000)
    engine.take(events, events[-1].receive_time_ms)
    return {one.key[:2]: one.number for one in engine.series()}


@pytest.mark.parametrize("seed", range(8))
async def test_every_reader_finds_the_true_sensors(dsn, seed):
    chance = random.Random(seed)
    site = EventFactory(sensors=[{"name": "freezer", "site": "shop", "topic": topic} for topic in ("old", "new")])
    sent = [
        (key, site.send(**{"topic": key[0], **message}, c=site.sequence + 1))
        for step in range(ROUNDS)
        for key, message in sorted(one_round(chance, step).items(), key=lambda _: chance.random())
    ]

    def from_anywhere():
        """Return the events from a new starting point, and the numbers of each sensor among them."""
        some = sent[chance.randrange(len(sent) // 2) :]
        return [event for _, event in some], grouped((*key, event.sequence) for key, event in some)

    events, truth = from_anywhere()
    rows = to_arrow(events, rows="values", fields=["c"]).to_pylist()
    assert labelled((one["topic"], one["sensor"], one["value"]) for one in rows) == truth

    events, truth = from_anywhere()
    rows = pq.read_table(io.BytesIO(encode_file(events, ValueColumn()))).to_pylist()
    assert labelled((one["topic"], one["values"][-1]["sensor"], one["values"][-1]["value"]) for one in rows) == truth

    events, truth = from_anywhere()
    previews = preview(events, site.mappings)
    assert labelled((one.event.topic, one.labels[-1], one.values[-1].number) for one in previews) == truth

    newest, index = {key: max(numbers) for key, numbers in truth.items()}, SensorIndex()
    index.add(from_anywhere()[0])
    assert sorted(one.value for one in index.sensors() if one.key.field == "c") == sorted(newest.values())
    assert watched(from_anywhere()[0], field="c", above=0) == newest
    assert watched(from_anywhere()[0], silent_for="1h").keys() == newest.keys()

    events, truth = from_anywhere()
    remaining = list(events)
    while remaining:
        async with opened(dsn) as target:
            for size in (chance.choice([1, 5, 20]) for _ in range(8) if remaining):
                await target.write(batch_of(remaining[:size]))
                del remaining[:size]
    names = "CASE WHEN device = 'freezer' THEN '#' ELSE topic END, device, source"
    stored = grouped(query(dsn, f"SELECT {names}, value FROM readings_fields WHERE plain_field = 'c'"))
    assert sorted(map(sorted, stored.values())) == sorted(map(sorted, truth.values()))
    current = query(dsn, f"SELECT {names}, value FROM readings_current WHERE plain_field = 'c'")
    assert grouped(current) == {key: {max(numbers)} for key, numbers in stored.items()}
    sums = query(dsn, f"SELECT {names}, sum(sum) FROM readings_hourly WHERE plain_field = 'c' GROUP BY 1, 2, 3")
    assert grouped(sums) == {key: {sum(numbers)} for key, numbers in stored.items()}

    for (topic, device, source), numbers in stored.items():
        if topic in ("fleet", "words", "both", "radio", "#"):
            field = f"{source or device}/c"
            assert list(watched(events, topic=topic, field=field, above=0).values()) == [max(numbers)]
            assert set(to_arrow(events, rows="values", topics=[topic], fields=[field])["value"].to_pylist()) == numbers
