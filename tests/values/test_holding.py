"""How long a value holds, by its field and by its stream."""

import math

import pytest

from tidegate_values.holding import field_hold_ms, stream_hold_ms
from tidegate_values.mapping_fields import FieldMeaning, Meaning

MINUTE_MS, HOUR_MS = 60_000, 3_600_000


def meaning_of(*entries):
    return Meaning([FieldMeaning(name="n", **one) for one in entries])


@pytest.mark.parametrize(
    ("entries", "hours"),
    [
        ([{"unit": "°C"}], None),
        ([{"kind": "state"}], math.inf),
        ([{"kind": "state", "holds_for": "1d2h"}], 26),
        ([{"holds_for": "90 min"}, {"unit": "°C"}], 1.5),
        ([{"holds_for": "1h"}, {"holds_for": "forever"}], math.inf),
    ],
)
def test_a_declared_hold_counts_before_the_kind_and_before_what_the_device_is(entries, hours):
    meaning = meaning_of(*entries)
    assert field_hold_ms(meaning) == (hours and hours * HOUR_MS)
    assert field_hold_ms(meaning, sends_only_changes=True) == (hours or 24) * HOUR_MS


@pytest.mark.parametrize(
    "given", [3600, "3600", "0s", "0.1ms", "-1h", "", "1M", "2 fortnights", True, ["1h"], "1s" * 50]
)
def test_what_is_no_duration_is_refused_with_an_example(given):
    with pytest.raises(ValueError, match=r"is not a duration.*such as 26h"):
        meaning_of({"holds_for": given})


@pytest.mark.parametrize("interval_minutes", [1, 15, 60, 360, 2880])
def test_a_steady_sensor_under_a_deadband_has_no_holes_and_a_dead_one_soon_ends(interval_minutes):
    hold_minutes = stream_hold_ms(interval_minutes * MINUTE_MS) / MINUTE_MS
    for period in range(1, min(interval_minutes, 60) + 1):
        # A message that comes just before the interval ends is left out.
        assert (interval_minutes // period + 1) * period <= hold_minutes
    assert hold_minutes <= min(2 * interval_minutes, interval_minutes + 60)
