"""Tests the exponential backoff that all components share."""

import pytest

from tidegate_runtime.backoff import Backoff

RETRY_MS = Backoff(first=50, longest=300)


def test_the_delay_doubles_with_each_retry_up_to_the_longest():
    assert [RETRY_MS.delay(retries) for retries in range(5)] == [50, 100, 200, 300, 300]


def test_each_delay_follows_from_the_last():
    assert [RETRY_MS.after(last_ms) for last_ms in (0, 50, 100, 200, 300)] == [50, 100, 200, 300, 300]


def test_years_of_retries_do_not_overflow():
    assert Backoff(first=0.5, longest=3_600.0).delay(10_000_000) == 3_600


def test_a_limit_below_the_first_delay_applies_from_the_start():
    retry_s = Backoff(first=0.5, longest=0.1)
    assert retry_s.delay(0) == retry_s.after(0) == 0.1


@pytest.mark.parametrize(
    ("chance", "delays_ms"), [(0.0, [1] * 5), (0.5, [26, 26, 51, 101, 151]), (0.9999, [50, 50, 100, 200, 300])]
)
def test_jitter_spans_from_one_to_the_whole_delay(chance, delays_ms):
    assert [RETRY_MS.jittered(failures, lambda: chance) for failures in range(5)] == delays_ms
