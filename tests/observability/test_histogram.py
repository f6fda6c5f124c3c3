"""Histograms, and what becomes of them in a scrape."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.observability.scrape import metrics_in, values_in
from tidegate_runtime.observability.endpoint import render, wants_openmetrics
from tidegate_runtime.observability.metric import LATENCY_BOUNDS_S, Histogram, gauge, histogram

SECONDS = histogram("tidegate_test_seconds", "Of a test.")


@pytest.mark.slow
@given(st.lists(st.floats(min_value=0, max_value=100)))
def test_buckets_count_what_lies_at_or_below_their_bound(values: list[float]) -> None:
    counted = Histogram()
    for value in values:
        counted.observe(value)
    scraped = values_in(render("core", [SECONDS.of(counted.distribution())], "").body.decode())
    for bound in LATENCY_BOUNDS_S:
        expected = sum(value <= bound for value in values)
        assert scraped["tidegate_test_seconds_bucket", frozenset({("le", str(bound))})] == expected
    assert scraped["tidegate_test_seconds_count", frozenset()] == len(values)
    assert abs(scraped["tidegate_test_seconds_sum", frozenset()] - sum(values)) < 1e-6


def test_a_distribution_stays_as_it_was_read() -> None:
    counted = Histogram()
    counted.observe(0.1)
    before = counted.distribution()
    counted.observe(0.1)
    assert (sum(before.counts), before.total) == (1, 0.1)


def test_a_metric_without_a_value_yet_is_named_all_the_same() -> None:
    text = render("core", [gauge("tidegate_test_streams", "None yet.", "stream").by({})], "").body.decode()
    assert "tidegate_test_streams" in metrics_in(text)


def test_openmetrics_is_given_to_those_who_ask_for_it() -> None:
    assert wants_openmetrics("application/openmetrics-text;version=1.0.0,text/plain;version=0.0.4;q=0.5,*/*;q=0.1")
    assert wants_openmetrics("text/plain, Application/OpenMetrics-Text ; q=0.2")
    assert not wants_openmetrics("application/openmetrics-text;q=0, text/plain")
    assert not wants_openmetrics("text/plain;version=0.0.4")
    assert not wants_openmetrics("")
