"""Tests the token bucket that all components share."""

import pytest

from tidegate_runtime.token_bucket import TokenBucket


@pytest.fixture
def bucket():
    bucket = TokenBucket(burst=3, rate=0.5)
    bucket.refill(100)
    return bucket


def test_a_new_bucket_is_full():
    assert TokenBucket(burst=3, rate=0.5).refill(0) == 3


def test_tokens_return_at_the_rate_up_to_the_burst(bucket):
    bucket.take(3)
    assert [bucket.refill(now_s) for now_s in (100, 101, 104, 10_000)] == [0, 0.5, 2, 3]


def test_a_debt_is_paid_before_the_next_token(bucket):
    bucket.take(7)
    assert [bucket.wait(now_s) for now_s in (100, 109, 110, 200)] == [10, 1, 0, 0]


def test_only_the_debt_beyond_the_limit_is_forgiven(bucket):
    bucket.take(4, debt_max=2)
    assert bucket.tokens == -1
    bucket.take(100, debt_max=2)
    assert bucket.tokens == -2


def test_looking_ahead_changes_nothing(bucket):
    bucket.take(3)
    assert (bucket.tokens_at(1_000), bucket.tokens, bucket.refill(102)) == (3, 0, 1)
