"""A wrong clock is reported, and a late upload is not."""

import pytest

from tests.values.payloads import NOW_S, event_of, read
from tidegate_values.payloads import read_values
from tidegate_values.payloads.clocks import Clocks


def note(clocks, at_s, payload, **more):
    event = event_of(payload, event_s=NOW_S + at_s, received_s=NOW_S + at_s, **more)
    return clocks.note(event, read_values(event))


def problems(times_s, **more):
    clocks = Clocks()
    return [note(clocks, at_s, {"c": 1, "ts": NOW_S + stated_s}, **more) for at_s, stated_s in times_s]


@pytest.mark.parametrize("period_s", [1, 3600])
@pytest.mark.parametrize(("ahead_s", "words"), [(-21_600, "6 h behind"), (3600, "1 h ahead"), (-9720, "2.7 h behind")])
def test_a_steady_offset_is_reported_until_the_suggested_mapping_is_set(period_s, ahead_s, words):
    times_s = [(n * period_s, n * period_s + ahead_s - n % 2) for n in range(13)]
    last = problems(times_s)[-1]
    assert last.needs_attention
    assert words in last.detail
    assert "`tidegate mapping set plant/oven/data --time '$event'`" in last.detail
    assert not any(problems(times_s, time="$event"))


@pytest.mark.parametrize(
    "times_s",
    [
        [(n, 60 * n - 21_600) for n in range(60)],
        [(n, 2 * n - 21_600) for n in range(60)],
        [(n // 6 * 21_600, (n - 6) * 3600) for n in range(60)],
        [(n, -21_600) for n in range(60)],
        [(n, n - 600) for n in range(60)],
    ],
)
def test_late_readings_are_not_reported(times_s):
    assert not any(problems(times_s))


def test_a_batch_has_the_lag_of_its_nearest_sample_and_is_shifted():
    assert read([{"ts": NOW_S - age_s, "c": 1} for age_s in (7200, 5, 3600)]).lag_ms == 0
    clocks = Clocks()
    batches = {at_s: [{"ts": NOW_S + at_s - age_s, "c": 1} for age_s in (7200, 7500)] for at_s in range(0, 3000, 600)}
    assert "--time-offset \"'7200'\"" in [note(clocks, *one) for one in batches.items()][-1].detail
    shifted = read(batches[0], records="$", time="ts", time_offset="'7200'")
    assert (shifted.lag_ms, shifted.values[0].time_ms) == (0, NOW_S * 1000)


@pytest.mark.parametrize(("runs_max", "is_reported"), [(4, True), (2, False)])
def test_sensors_are_followed_apart_within_the_limit(runs_max, is_reported):
    clocks = Clocks(runs_max)
    found = [note(clocks, n, {"device_id": n % 2, "ts": NOW_S + n - 3600 * (1 + n % 2)}) for n in range(20)]
    assert any(found) == is_reported
