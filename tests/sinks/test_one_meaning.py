"""Readers that start at the same event get the same values, qualities and increases."""

import io
import random
from itertools import accumulate, pairwise

import pyarrow.parquet as pq
import pytest

from tests.sinks.postgres_rig import HOUR_MS, keep_up, opened
from tests.sinks.rig import batch_of
from tests.support.postgres import query
from tests.values.sensor_events import START_MS
from tidegate import Event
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
from tidegate_tui.events.series import SensorSeries
from tidegate_values.mappings import TopicMapping, TopicMappings

pytestmark = [pytest.mark.slow, pytest.mark.peer("postgres")]

ROUNDS = 40
STEP_MS = 600_000
FAILURES = ["offline", "ON", "unavailable", "", None, True, False, -127, -999.9]
MEANINGS = {
    "tenths": {"scale": 0.1, "unit": "°C"},
    "fahrenheit": {"unit": "°C"},
    "declared": {"min": -200, "error_codes": [85]},
    "mode": {"kind": "state"},
    "plug": {"kind": "counter", "max_rate": "120/h"},
    "register": {"kind": "counter", "max_rate": "60/h", "scale": 0.5, "wraps_at": 256, "unit": "kWh"},
}
MAPPINGS = TopicMappings(
    TopicMapping.parse({"topic": topic, "fields": [{"name": "c", **one}]}) for topic, one in MEANINGS.items()
)


def with_failures(chance, readings, failures=FAILURES):
    """Yield what a device sends, and its true number. Some readings after the first fail, often several in a row."""
    failure = ()
    for step, reading in enumerate(readings):
        if step and chance.random() < 0.4:
            failure = () if failure and chance.random() < 0.7 else (chance.choice(failures), None)
        yield failure or reading


def fleet(chance):
    """Return by topic what each sensor sends in each round, and its true number."""

    def some(*choices):
        return chance.choices(choices, k=ROUNDS)

    def numbers(*choices):
        return [(one, one) for one in some(*choices)]

    stories = {
        "freezer": numbers(-18, -18.5, -20),
        "fridge": numbers(0, 1),
        "hub": numbers(0, 1, 4),
        "texts": some(("3.5", 3.5), ("0", 0)),
        "units": some(("21.5 °C", 21.5), ("1 °C", 1), ("70 °F", 70)),
        "tenths": some((-180, -18), (0, 0), (10, 1)),
        "fahrenheit": some(("53.6 °F", 12), ("12 °C", 12), (3, 3)),
    }
    return {topic: list(with_failures(chance, story)) for topic, story in stories.items()} | {
        "unplugged": list(with_failures(chance, numbers(4.5, -18.5), [327.67, 65535])),
        "lamp": list(with_failures(chance, numbers(0, 100, 65535, 65535), [None])),
        "cryostat": [(-110, -110), *numbers(-120, -127, -127, -140)[1:]],
        "declared": list(with_failures(chance, numbers(20, -127), [85, -999, "offline"])),
        "door": list(with_failures(chance, some((True, 1), (False, 0), ("ON", 1)), [None, "unavailable"])),
        "relay": list(with_failures(chance, some((True, 1), ("OFF", 0)), ["offline", "Online", "disconnected"])),
        "will": list(with_failures(chance, some(("Online", 1), ("Offline", 0)), [None, "unknown"])),
        "mode": list(with_failures(chance, some((3, 3), ("OFF", 0), (-127, -127), (True, 1)), ["offline"])),
    }


def meter(chance, wraps_at):
    """Yield what a counter with resets, lost saves, false zeros, spikes and failed probes sends."""
    total = chance.randrange(200)
    for _ in range(ROUNDS):
        total = chance.choices([total + chance.randrange(15), 0, max(total - 30, 0)], [40, 1, 1])[0] % wraps_at
        yield chance.choices([total, 0, 255, chance.choice(FAILURES)], [20, 1, 1, 2])[0], None


def events_of(chance, stories):
    """Return the events of a site, and their true numbers by topic and time."""
    events, truth = [], {}
    for step in range(ROUNDS):
        time_ms = START_MS + step * STEP_MS
        for topic in chance.sample(sorted(stories), len(stories)):
            raw, truth[topic, time_ms] = stories[topic][step]
            device = f"mqttjs_{step // 7 * 7 % 10}be1c07a" if topic == "hub" else topic
            place = {"edge": "shop", "topic": topic, "device": device, "sequence": len(events) + 1}
            events.append(Event.of({"c": raw}, received=time_ms, mappings=MAPPINGS, **place))
    return events, truth


def in_runs(chance, events, count):
    cuts = sorted({0, len(events), *chance.choices(range(len(events)), k=count)})
    return [events[first:last] for first, last in pairwise(cuts)]


def ms(time):
    return round(time.timestamp() * 1000)


def in_frame(events):
    rows = to_arrow(events, rows="values").to_pylist()
    return {(one["topic"], ms(one["time"])): (one["value"], one["quality"]) for one in rows}


def in_parquet(runs):
    column = ValueColumn()
    rows = [one for run in runs for one in pq.read_table(io.BytesIO(encode_file(run, column))).to_pylist()]
    return {(row["topic"], ms(one["time"])): (one["value"], one["quality"]) for row in rows for one in row["values"]}


def in_preview(events):
    values = ((one.event.topic, row.value) for one in preview(events, MAPPINGS) for row in one.rows)
    return {(topic, one.time_ms): (one.number, one.quality) for topic, one in values}


def in_monitor(events):
    index, found, histories = SensorIndex(), {}, {}
    for event in events:
        index.add([event])
        row = index.sensors()[-1]
        quality = next((one for one in ("uncertain", "bad") if str(row.value).startswith(one)), "good")
        number = row.history[-1] if row.history != histories.get(row.key, ()) else None
        histories[row.key] = row.history
        found[row.key.topic, row.time_ms] = number, quality
    return found


def in_alarms(runs, **condition):
    """Return the number that a rule judges after each event. The service restarts after each run."""
    rule = Rule(name="r", topic="#", field="c", **condition)
    state, found = {}, {}
    for run in runs:
        engine = Engine([rule], forget_after_ms=10**10, series_max=99)
        engine.use(MAPPINGS)
        engine.load(state)
        for event in run:
            engine.take([event], event.receive_time_ms)
            (series,) = (one for one in engine.series() if one.topic == event.topic and one.name)
            found[event.topic, series.time_ms] = None if series.gap else series.step(rule, 0).number
        state = SNAPSHOT_FORMAT.validate_json(Snapshot(1, "", [], engine.state()).to_json()).sites
    return found


def in_sql(dsn):
    rows = query(dsn, "SELECT topic, event_time, value, quality FROM readings_fields")
    found = {(topic, ms(time)): (value, quality) for topic, time, value, quality in rows}
    assert len(found) == len(rows)
    return found


async def write(dsn, chance, events):
    """The sink restarts a few times, and takes batches of any size."""
    for run in in_runs(chance, events, 4):
        async with opened(dsn) as target:
            for batch in in_runs(chance, run, chance.choice([0, 5, 30])):
                await target.write(batch_of(batch))


async def remap(dsn):
    settings = PostgresSettings(core=["127.0.0.1:1"], dsn=dsn)
    await replace_values(settings, MAPPINGS, Selection(), is_dry_run=False, show=lambda *_: None)


@pytest.mark.parametrize("seed", range(8))
async def test_every_reader_gets_the_same_values_and_qualities(dsn, seed, monkeypatch):
    chance = random.Random(seed)
    events, truth = events_of(chance, fleet(chance))
    assert {key: number for key, (number, _) in in_frame(events).items()} == truth

    events = events[chance.randrange(len(events) // 2) :]
    expected = in_frame(events)
    assert in_parquet(in_runs(chance, events, 5)) == in_preview(events) == in_monitor(events) == expected
    assert in_alarms(in_runs(chance, events, 12), above=1e9) == {key: number for key, (number, _) in expected.items()}

    await write(dsn, chance, events)
    stored = {key: one for key, one in expected.items() if one != (None, "good")}  # a text before any number
    assert in_sql(dsn) == stored

    monkeypatch.setattr("tidegate_sinks.postgres.remapping.remap.PAGE_EVENTS", chance.choice([7, 2000]))
    await remap(dsn)
    assert in_sql(dsn) == stored
    async with opened(dsn) as target:  # a replay
        await target.write(batch_of(events[chance.randrange(len(events)) :]))
    assert in_sql(dsn) == stored


@pytest.mark.parametrize("seed", range(8))
async def test_every_reader_gets_the_same_increases(dsn, seed):
    chance = random.Random(seed)
    events, _ = events_of(chance, {"plug": list(meter(chance, 10**9)), "register": list(meter(chance, 256))})
    events = events[chance.randrange(len(events) // 3) :]
    frame = to_arrow(events, rows="values").to_pylist()
    increases = [row.increase for one in preview(events, MAPPINGS) for row in one.rows]
    for increase, row in zip(increases, frame, strict=True):
        assert row["increase"] == increase or (increase, row["increase"]) == (None, 0)  # a reading that is left out
    await write(dsn, chance, events)
    await keep_up(dsn, MAPPINGS)
    assert in_sql(dsn) == in_frame(events)
    rises = in_alarms(in_runs(chance, events, 6), rises_by=1e9, within="30d")
    (index := SensorIndex()).add(events)

    for key in (one.key for one in index.sensors()):
        rows = [one for one in frame if one["topic"] == key.topic and one["value"] is not None]
        totals = list(accumulate(one["increase"] or 0 for one in rows))
        plot = SensorSeries(key, [STEP_MS], kind="counter")
        for event in events:
            plot.add(event)
        assert [one.last for one in plot.track().points] == totals

        # An alarm can't wait for later readings, so only its last rise is the same. That is None after a jump.
        rise = rises[key.topic, ms(rows[-1]["time"])]
        assert rise == totals[-1] or rise is rows[-1]["increase"] is None

        hours = query(dsn, "SELECT hour, increase FROM readings_hourly_counters WHERE topic = %s", key.topic)
        assert {ms(hour) for hour, _ in hours} == {ms(one["time"]) // HOUR_MS * HOUR_MS for one in rows}
        for hour, increase in hours:
            own = [at for at, one in enumerate(rows) if 0 <= ms(one["time"]) - ms(hour) < HOUR_MS]
            if increase is None:  # a step of the hour, or the one before it, has no number
                assert any(one["increase"] is None for one in rows[max(own[0] - 1, 0) : own[-1] + 1])
            else:
                assert increase == sum(rows[at]["increase"] or 0 for at in own)
