"""All readers find the same sensors in the same events, whatever period they read, in any number of runs."""

import io
import random
from collections import defaultdict
from datetime import UTC, datetime
from itertools import chain, pairwise

import pyarrow.parquet as pq
import pytest

from tests.sinks.postgres_rig import opened
from tests.sinks.rig import batch_of
from tests.support.postgres import query
from tests.values.sensor_events import START_MS, EventFactory
from tidegate.frames import to_arrow
from tidegate_admin.mappings.preview import preview
from tidegate_alarms.engine import Engine
from tidegate_alarms.rules import Rule
from tidegate_alarms.snapshot import SNAPSHOT_FORMAT, Snapshot
from tidegate_sinks.parquet.files import encode_file
from tidegate_sinks.parquet.values import ValueColumn
from tidegate_sinks.postgres.remapping.remap import replace_values
from tidegate_sinks.postgres.remapping.remap_scans import Selection
from tidegate_sinks.postgres.settings import PostgresSettings
from tidegate_tui.events.sensors import SensorIndex
from tidegate_values.mappings import TopicMapping, TopicMappings
from tidegate_values.sensors.sender import path_of

pytestmark = [pytest.mark.slow, pytest.mark.peer("postgres")]

ROUNDS = 16
MAC = "A4:C1:38:5D:10:7E"


MOVED_S = 150
NAMES = {"freezer", "fridge", "van"}


def one_round(chance, step):
    """Return a message of each sensor, by its topic and label."""
    hub, esp = f"mqttjs_{step // 5}be1c07a", f"esp-{chance.getrandbits(16):x}"
    word, optional = "floor" if step < 10 else "air", chance.choice(["", "x7"])
    return {
        ("zigbee", "mqttjs_*"): {"client": hub},
        ("zigbee", "auto-*"): {"client": f"auto-{chance.getrandbits(64):016x}"},
        ("random", esp): {"client": esp},
        ("declared", ""): {"client": esp},
        ("thermostat", f"mqttjs_*/{word}"): {"client": hub, "sensor": word},
        ("beacon", f"mqttjs_*/{MAC}"): {"client": hub, "id": MAC, "model": "TH", **chance.choice([{}, {"name": "TH"}])},
        ("optional", f"hub/{optional}".rstrip("/")): {"device_id": optional} if optional else {},
        ("#", "freezer"): {"client": hub, "topic": "old" if step < 12 else "new"},
        ("#", "moved"): {"client": hub, "topic": "probe"},
        **{("fleet", name): {"client": name} for name in chance.sample(["m1", "m2", "m3", "m4"], 2)},
        **{("both", f"{name}-pi/{name}"): {"client": f"{name}-pi", "name": name} for name in ("attic", "cellar")},
        **{("radio", f"mqttjs_*/TH,{number}"): {"client": hub, "model": "TH", "id": number} for number in (41, 42)},
    }


def mappings():
    names = [{"name": "freezer", "topic": topic} for topic in ("old", "new")] + [{"name": "fridge", "topic": "probe"}]
    names.append({"name": "van", "topic": "probe", "since": datetime.fromtimestamp(START_MS // 1000 + MOVED_S, UTC)})
    declared = [
        {"topic": "#", "sensors": [one | {"site": "shop"} for one in names]},
        {"topic": "declared", "per_client": False},
    ]
    return TopicMappings(map(TopicMapping.parse, declared))


def grouped(rows):
    groups = defaultdict(set)
    for *key, number in rows:
        groups[tuple(key)].add(number)
    return dict(groups)


def labelled(rows):
    return grouped(("#" if label in NAMES else topic, label, number) for topic, label, number in rows)


def watched(runs, **rule):
    """Return the last number of each sensor of an alarm service that restarts after each run."""
    state = {}
    for run in runs:
        engine = Engine(
            [Rule.model_validate({"name": "r", "topic": "#", **rule})], forget_after_ms=10**9, series_max=999
        )
        engine.use(run[0].mappings)
        engine.load(state)
        engine.take(run, run[-1].receive_time_ms)
        state = SNAPSHOT_FORMAT.validate_json(SNAPSHOT_FORMAT.dump_json(Snapshot(1, "", [], engine.state()))).sites
    return {one.key[:2]: one.number for one in engine.series()}


@pytest.mark.parametrize("seed", range(12))
async def test_every_reader_finds_the_true_sensors(dsn, seed):
    chance = random.Random(seed)
    site, sent = EventFactory(), []
    site.mappings = mappings()
    for step in range(ROUNDS):
        for (topic, label), message in sorted(one_round(chance, step).items(), key=lambda _: chance.random()):
            event = site.send(**{"topic": topic, **message}, c=site.sequence + 1)
            name = "van" if event.sequence >= MOVED_S else "fridge"
            sent.append(((topic, name if label == "moved" else label), event))

    def any_period():
        """Return the events of a new period, divided into runs, and the numbers of each sensor among them."""
        start, end = sorted(chance.sample(range(len(sent) + 1), 2))
        events = [event for _, event in sent[start:end]]
        cuts = sorted({0, len(events), *chance.choices(range(len(events)), k=chance.choice([0, 2, 12]))})
        truth = grouped((*key, event.sequence) for key, event in sent[start:end])
        return [events[first:last] for first, last in pairwise(cuts)], truth

    runs, truth = any_period()
    rows = [one for run in runs for one in to_arrow(run, rows="values", fields=["c"]).to_pylist()]
    assert labelled((one["topic"], one["sensor"], one["value"]) for one in rows) == truth

    runs, truth = any_period()
    rows = [one for run in runs for one in pq.read_table(io.BytesIO(encode_file(run, ValueColumn()))).to_pylist()]
    assert labelled((one["topic"], one["values"][-1]["sensor"], one["values"][-1]["value"]) for one in rows) == truth

    runs, truth = any_period()
    previews = [one for run in runs for one in preview(run, site.mappings)]
    assert (
        labelled((one.event.topic, one.rows[-1].sensor.label, one.rows[-1].value.number) for one in previews) == truth
    )

    (runs, truth), index = any_period(), SensorIndex()
    index.add(chain(*runs))
    listed = [(one.key.topic, path_of(one.key.device, one.key.source), one.value) for one in index.sensors()]
    newest = {key: max(numbers) for key, numbers in truth.items()}
    assert {one[:2]: one[2] for one, row in zip(listed, index.sensors(), strict=True) if row.key.field == "c"} == newest

    runs, truth = any_period()
    assert watched(runs, field="c", above=0) == {key: max(numbers) for key, numbers in truth.items()}
    assert watched(runs, silent_for="1h").keys() == truth.keys()

    runs, truth = any_period()
    for run in runs:
        async with opened(dsn) as target:
            size = chance.choice([1, 5, 200])
            for start in range(0, len(run), size):
                await target.write(batch_of(run[start : start + size]))
    names = "CASE WHEN device IN ('freezer', 'fridge', 'van') THEN '#' ELSE topic END, device, source"
    values = f"SELECT {names}, value FROM readings_fields WHERE plain_field = 'c'"
    stored = grouped(query(dsn, values))
    assert sorted(map(sorted, stored.values())) == sorted(map(sorted, truth.values()))
    assert {device for _, device, _ in stored} <= {one.device for one in chain(*runs)} | NAMES
    current = query(dsn, f"SELECT {names}, value FROM readings_current WHERE plain_field = 'c'")
    assert grouped(current) == {key: {max(numbers)} for key, numbers in stored.items()}
    sums = query(dsn, f"SELECT {names}, sum(sum) FROM readings_hourly WHERE plain_field = 'c' GROUP BY 1, 2, 3")
    assert grouped(sums) == {key: {sum(numbers)} for key, numbers in stored.items()}

    settings = PostgresSettings(core=["127.0.0.1:1"], dsn=dsn)
    counts = await replace_values(settings, site.mappings, Selection(), is_dry_run=False, show=lambda *_: None)
    assert (counts.values_added, counts.values_removed, grouped(query(dsn, values))) == (0, 0, stored)

    for (topic, device, source), numbers in stored.items():  # the names in SQL select the sensor elsewhere
        if topic in ("zigbee", "fleet", "both", "radio", "beacon", "#"):
            field, events = f"{source or device}/c", chain(*runs)
            assert list(watched(runs, topic=topic, field=field, above=0).values()) == [max(numbers)]
            assert set(to_arrow(events, rows="values", topics=[topic], fields=[field])["value"].to_pylist()) == numbers
