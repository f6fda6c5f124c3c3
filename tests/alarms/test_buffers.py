"""A logger's buffer gives the same alarms in whatever order it comes. Times are in minutes.

The oracle is the same engine, which gets each sample as it is measured.
"""

import random
from itertools import batched
from math import inf

import pytest

from tests.alarms.rig import SILENT, WARM, Rig, at
from tidegate_alarms import holes
from tidegate_wire.sparkplug.codec import encode
from tidegate_wire.sparkplug.message import Metric

RUNNING = {"field": "mode", "state": "run", "off": "stop"}
LOGGER = {"topic": "freezers/+", "name": "rule"}
RULES = {
    "at once": LOGGER | {"field": "celsius", "above": -15},
    "for": WARM,
    "hysteresis": WARM | {"hysteresis": 2},
    "clear_after": WARM | {"clear_after": "7m"},
    "state": LOGGER | {"field": "door", "state": "open", "for": "3m"},
    "rises_by": LOGGER | {"field": "litres", "rises_by": 100, "within": "20m"},
    "unchanged_for": LOGGER | {"field": "level", "unchanged_for": "15m"},
    "own guard": WARM | {"while": RUNNING},
    "other guard": WARM | {"while": RUNNING | {"topic": "motors/+"}, "clear_after": "2m"},
}
ORDERS = {
    "oldest first": lambda chunks, _: chunks,
    "newest first": lambda chunks, _: chunks[::-1],
    "twice": lambda chunks, _: chunks + chunks,
    "shuffled": lambda chunks, chance: chance.sample(chunks, len(chunks)),
}


def reading(minute, **fields):
    return {"ts": at(minute) - 1, **fields}


def spells(chance, choices, count, longest=25):
    values = []
    while len(values) < count:
        values += [chance.choice(choices)] * chance.randint(1, longest)
    return values[:count]


def life(chance, count, calm):
    """Return a reading for each minute. Nothing is wrong in the minutes of `calm`."""
    columns = [spells(chance, one, count) for one in ([-20, -16, -9, -5], [0, 1], [0, 1, 12], [0, 1], [0, 1, 1])]
    readings, litres, level = [], 1000, 0
    for minute, (celsius, is_open, flow, is_stuck, runs) in enumerate(zip(*columns, strict=True)):
        if minute in calm:
            celsius, is_open, flow, is_stuck = -20, False, 1, False  # noqa: PLW2901
        litres, level = litres + flow, level + (not is_stuck)
        door, mode = "open" if is_open else "closed", "run" if runs else "stop"
        readings.append(reading(minute, celsius=celsius, door=door, litres=litres, level=level + 2, mode=mode))
    return readings


def run(rule, readings, messages, restarts=(), every=1):
    """Send the logger's messages, each with its minute. The motor is always online, and the site reports often."""
    rig = Rig(rule)
    events = [(minute + 0.9, "progress") for minute in range(len(readings) + 30, 0, -every)] + [
        (one, "restart") for one in restarts
    ]
    events += [(minute - 0.01, {"mode": one["mode"]}) for minute, one in enumerate(readings)]
    for minute, event in sorted(events + messages, key=lambda one: one[0]):
        if event == "progress":
            rig.advance(minute)
        elif event == "restart":
            rig.restart()
        else:
            is_motor = isinstance(event, dict) and "ts" not in event
            rig.send(minute, event, topic="motors/1" if is_motor else "freezers/1")
    return rig


def scene(seed, order):
    """Return the readings, the messages of a logger that was offline, and the minute of its return."""
    chance = random.Random(seed)
    start = chance.choice([0, 40, 90])
    end = start + chance.choice([5, 60, 200])
    # While the logger is silent, its last value holds. So an incident that is under way would be raised in any case.
    readings = life(chance, end + 110, range(start - 30, start) if start else ())
    overlap = chance.choice([0, 0, 20]) if start else 0
    size = chance.choice([1, 1, 7, 1000])
    chunks = [list(one) if size > 1 else one[0] for one in batched(readings[start - overlap : end], size, strict=False)]
    chunks = ORDERS[order](chunks, chance)
    pause = 0.0001 if order == "shuffled" else chance.choice([0.0001, min(0.7, 60 / len(chunks))])
    messages = [(minute, one) for minute, one in enumerate(readings) if not start <= minute < end]
    first = end + chance.choice([0.001, 0.001, 3.3])
    return readings, messages + [(first + pause * number, one) for number, one in enumerate(chunks)], start, end


def incidents(rig, start):
    """Return the times of all alarms. While a logger is silent, its value has not changed, whatever it sends later."""
    last = {one.id: one for one in [*rig.records(), *(one for own in rig.engine.series() for one in own.raised())]}
    found = sorted((one.began_ms, one.raised_ms, one.ended_ms or inf) for one in last.values())
    return [one for one in found if one[0] != at(start - 1) - 1]


@pytest.mark.parametrize("order", ORDERS)
@pytest.mark.parametrize("kind", RULES)
def test_a_buffer_after_the_present_reading_gives_the_alarms_of_live_data(kind, order):
    for seed in range(list(ORDERS).index(order), 12, len(ORDERS)):
        readings, messages, start, end = scene(seed, order)
        rig = run(RULES[kind], readings, messages, restarts=[end + 0.0015, end + 20.5] if seed % 3 == 0 else [])
        found, true = incidents(rig, start), incidents(run(RULES[kind], readings, list(enumerate(readings))), start)
        assert len(found) == len(true), seed
        for own, (began_ms, raised_ms, ended_ms) in zip(found, true, strict=True):
            # An alarm that is cleared during a slow upload has been sent with the beginning that was known by then.
            is_sent_early = at(end) <= ended_ms <= at(messages[-1][0] + 1) and own[0] >= at(end) - 1
            assert own == (*(own[:2] if is_sent_early else (began_ms, raised_ms)), ended_ms), seed
        raises = [one.id for one in rig.records() if one.state == "raised"]
        assert len(raises) == len(set(raises)), seed


def warm_hour(minute):
    return reading(minute, celsius=-5 if 30 <= minute < 90 else -18)


def times(rig, **fields):
    return [tuple(minute and round(minute) for minute in one) for one in rig.alarms(**fields)]


def upload(rig, minute, payloads, **fields):
    for number, payload in enumerate(payloads, 1):
        rig.send(minute + number / 100_000, payload, **fields)


def logger(*rules, until=10):
    rig = Rig(*rules)
    for minute in range(until):
        rig.send(minute, warm_hour(minute))
    return rig


@pytest.mark.parametrize("step", [1, -1])
def test_a_past_incident_is_late_and_leaves_the_current_value_alone(step):
    rig = Rig(WARM)
    upload(rig, 120, [reading(120, celsius=-19), *map(warm_hour, range(119)[::step])])
    rig.advance(120.1)
    assert times(rig) == [(30, 40, 90)]
    assert [(one.late, one.value) for one in rig.records()] == [(True, -5), (True, -18)]
    assert [one.raw for one in rig.engine.series()] == [-19]
    assert rig.open() == []


@pytest.mark.parametrize("step", [1, -1])
def test_an_incident_that_lasts_into_the_present_is_raised_once_and_soon(step):
    rig = logger(WARM)
    upload(rig, 70, map(warm_hour, [70, *range(10, 70)[::step]]))
    assert rig.engine.awaits("shop", at(70.1))
    rig.advance(70.1)
    assert times(rig) == [(30, 40, None)]
    assert rig.open() == ["warm"]
    for minute in range(71, 95):
        rig.send(minute, warm_hour(minute))
    assert times(rig) == [(30, 40, 90)]
    assert len(rig.records()) == 2


def test_a_slow_upload_raises_a_present_alarm_as_soon_as_it_has_lasted_and_corrects_its_beginning():
    rig = logger(WARM)
    for count in range(20):
        upload(rig, 70 + count, map(warm_hour, [70 + count, *range(69 - 3 * count, 66 - 3 * count, -1)]))
        rig.advance(70.5 + count)
        assert len(rig.records()) == (count >= 2)
    rig.send(90, warm_hour(90))
    rig.send(91, warm_hour(91))
    assert times(rig) == [(30, 40, 90)]


@pytest.mark.parametrize(("delay", "ended"), [(0, 90), (5, 120)])
def test_the_clear_of_an_earlier_alarm_waits_only_a_moment_for_its_true_end(delay, ended):
    rig = logger(WARM, until=50)
    rig.send(120, warm_hour(120))
    rig.advance(120 + delay)
    upload(rig, 120 + delay, map(warm_hour, range(50, 120)))
    rig.advance(140)
    assert times(rig) == [(30, 40, ended)]
    assert len(rig.records()) == 2


def test_old_samples_clear_no_present_alarm_and_an_incident_between_them_is_still_sent():
    rig = logger(WARM, until=50)
    rig.send(200, reading(200, celsius=-5))
    upload(rig, 200, [reading(one, celsius=-5 if 100 <= one < 120 or one > 150 else -18) for one in range(50, 200)])
    rig.advance(230)
    assert times(rig) == [(30, 40, None), (100, 110, 120)]
    assert rig.open() == ["warm"]


@pytest.mark.parametrize("size", [1, 500])
def test_a_buffer_that_is_sent_again_raises_nothing(size):
    rig = logger(WARM, until=5)
    for minute in (120, 180, 3000):
        chunks = [list(one) for one in batched(map(warm_hour, range(120)), size, strict=False)]
        upload(rig, minute, [[warm_hour(minute)], *chunks])
        rig.advance(minute + 30)
        rig.restart()
    assert times(rig) == [(30, 40, 90)]
    assert len(rig.records()) == 2


@pytest.mark.parametrize("has_progress", [True, False])
def test_a_logger_may_always_send_its_last_hour_after_its_present_reading(has_progress):
    rig = Rig(WARM)
    for end in range(60, 1500, 60):
        minutes = [end, *range(end - 59, end)]
        upload(rig, end, [reading(one, celsius=-5 if 100 <= one % 170 < 130 else -18) for one in minutes])
        if has_progress:
            rig.advance(end + 0.5)
    rig.advance(1500)
    assert times(rig) == [(one, one + 10, one + 30) for one in range(100, 1440, 170)]


@pytest.mark.parametrize("kind", ["for", "rises_by", "own guard"])
@pytest.mark.parametrize("step", [1, -1])
def test_a_logger_that_always_uploads_takes_no_more_room_over_time(kind, step):
    rig, sizes, readings = Rig(RULES[kind]), [], life(random.Random(1), 5 * 1440, ())
    for end in range(120, len(readings), 120):
        upload(rig, end, [[readings[end]], *map(list, batched(readings[end - 115 : end : 5][::step], 6, strict=False))])
        rig.advance(end + 0.5)
        sizes.append(len(rig.save()))
    assert max(sizes[48:]) < 1.3 * max(sizes[:48])


@pytest.mark.parametrize("step", [1, -1])
def test_a_buffer_of_days_takes_little_room(step):
    rig, end = logger(WARM), 7 * 1440
    buffer = [reading(one, celsius=(-5 if 30 <= one % 1440 < 90 else -18) + one % 7 / 10) for one in range(10, end)]
    upload(rig, end, [[warm_hour(end)], *map(list, batched(buffer[::step], 500, strict=False))])
    rig.advance(end + 1)
    assert times(rig) == [(day + 30, day + 40, day + 90) for day in range(0, end, 1440)]
    assert len(rig.save()) < 8000


@pytest.mark.parametrize("size", [1, 25])
def test_sparkplugs_historical_metrics_are_a_buffer_at_any_pace(size):
    rig, topic = Rig(WARM | {"topic": "spBv1.0/#"}), "spBv1.0/g/NDATA/n"
    metrics = [Metric("celsius", "Int16", warm_hour(one)["celsius"], at(one), is_historical=True) for one in range(120)]
    rig.send(120, encode([Metric("celsius", "Int16", -19, at(120) - 1)]), topic=topic)
    for number, chunk in enumerate(batched(metrics, size, strict=False)):
        rig.advance(120.5 + number)
        rig.send(121 + number, encode(chunk), topic=topic)
    rig.advance(300)
    assert times(rig) == [(30, 40, 90)]
    assert [one.raw for one in rig.engine.series()] == [-19]


def test_only_the_buffer_may_have_times_of_its_own():
    rig = Rig(WARM)
    for minute in (0, 1, 120):
        rig.send(minute, -18)
    upload(rig, 120, map(warm_hour, range(2, 120)))
    rig.advance(121)
    assert times(rig) == [(30, 40, 90)]


@pytest.mark.parametrize("seed", [1, 5, 9, 13])
def test_a_replay_gives_the_same_ids_whenever_the_progress_comes(seed):
    readings, messages, *_ = scene(seed, "newest first")
    live, replayed = ({one.id for one in run(WARM, readings, messages, every=every).records()} for every in (1, 1000))
    assert live
    assert replayed == live


def test_a_clock_that_is_set_back_into_a_hole_is_no_buffer():
    rig = Rig(WARM)
    rig.send(0, reading(0, celsius=-18))
    for second in range(5, 900, 5):
        rig.send(second / 60, reading(second / 60 - 60, celsius=-5 if second >= 120 else -18))
    assert times(rig) == [(2, 12, None)]


def test_an_old_sample_that_was_judged_ends_no_silence():
    rig = logger(SILENT | {"field": "celsius"})
    rig.advance(60)
    rig.send(70, warm_hour(4))
    rig.send(100, warm_hour(3))
    rig.advance(110)
    assert times(rig) == [(9, 39, None)]


def test_a_clock_that_is_set_back_makes_no_silence():
    rig = Rig(SILENT | {"field": "celsius"})
    for minute in range(0, 400, 20):
        rig.advance(minute - 1)
        rig.send(minute, reading(minute - 60 * (minute >= 200), celsius=-18))
    assert times(rig) == []


def not_judged(rig):
    """Return the periods that were reported, and check that nothing else was."""
    assert {one.field for one in rig.records()} <= {"celsius was not judged"}
    return [(began, ended) for began, _, ended in times(rig)]


def test_samples_in_a_forgotten_hole_are_reported():
    rig = logger(WARM)
    for start in range(120, 2000, 300):
        for minute in range(start, start + 10):
            rig.send(minute, warm_hour(minute))
    upload(rig, 1930, map(warm_hour, range(10, 120)))
    rig.advance(2000)
    assert not_judged(rig) == [(30, 89)]


def test_samples_beyond_the_limit_are_reported(monkeypatch):
    monkeypatch.setattr(holes, "SAMPLES_MAX", 11)
    rig = logger(WARM)
    upload(rig, 120, map(warm_hour, [120, *range(10, 120)]))
    rig.advance(150)
    assert not_judged(rig) == [(20, 119)]


def test_samples_whose_guard_is_not_known_are_reported():
    rig = Rig(RULES["other guard"])
    rig.send(119, {"mode": "run"}, topic="motors/1")
    upload(rig, 120, map(warm_hour, [120, *range(120)]))
    rig.advance(150)
    assert not_judged(rig) == [(30, 89)]


def motor(minute):
    return reading(minute, mode="run" if 50 <= minute < 80 else "stop")


@pytest.mark.parametrize("delay", [0, 30])
@pytest.mark.parametrize("is_guard_first", [True, False])
def test_a_guard_on_another_topic_may_have_a_buffer_too(is_guard_first, delay):
    rig = Rig(RULES["other guard"])
    topics = [("freezers/1", warm_hour), ("motors/1", motor)][:: -1 if is_guard_first else 1]
    for minute in [*range(10), 120]:
        for topic, measure in topics:
            rig.send(minute, measure(minute), topic=topic)
    for number, (topic, measure) in enumerate(topics):
        upload(rig, 120.01 + number * delay, map(measure, range(10, 120)), topic=topic)
        rig.advance(120.01 + (number + 0.9) * delay)
    rig.advance(200)
    assert times(rig) == [(50, 60, 80)]


@pytest.mark.parametrize("progress", [0.1, 25, 500])
@pytest.mark.parametrize(("stop", "warm", "expected"), [(100, 200, (30, 40, 100)), (999, 130, (30, 40, 130))])
def test_a_guarded_incident_has_its_true_times_however_late_the_progress_comes(stop, warm, expected, progress):
    def measure(minute):
        return reading(minute, celsius=-5 if 30 <= minute < warm else -18, mode="run" if minute < stop else "stop")

    rig = Rig(RULES["own guard"])
    for minute in range(10):
        rig.send(minute, measure(minute))
    upload(rig, 120, map(measure, [120, *range(10, 120)]))
    for minute in range(121, 300):
        if minute > 120 + progress:
            rig.advance(minute - 0.5)
        rig.send(minute, measure(minute))
    rig.advance(300)
    assert [(one.began_ms, one.raised_ms) for one in rig.records()] == [(at(30) - 1, at(40) - 1)] * 2
    assert times(rig) == [expected]


def test_a_guards_buffer_that_follows_the_values_is_reported():
    rig = Rig(RULES["other guard"])
    for minute in range(121):
        rig.send(minute, warm_hour(minute))
        if not 10 <= minute < 120:
            rig.send(minute, motor(minute), topic="motors/1")
        rig.advance(minute + 0.0001)
    upload(rig, 120.01, map(motor, range(10, 120)), topic="motors/1")
    rig.advance(150)
    assert not_judged(rig) == [(10, 120)]


def test_a_buffer_in_order_is_judged_by_the_guard_of_its_time():
    rig = logger(RULES["other guard"])
    for minute in range(10, 120):
        rig.send(minute - 0.01, {"mode": motor(minute)["mode"]}, topic="motors/1")
        rig.advance(minute)
    upload(rig, 120, map(warm_hour, range(10, 121)))
    rig.advance(121)
    assert times(rig) == [(50, 60, 80)]
