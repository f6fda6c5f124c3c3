"""Which partitions a retention drops and which rows it deletes, without a database."""

import math
import random
from datetime import UTC, datetime
from itertools import pairwise

import pytest

from tidegate_sinks.postgres.partitions.layout import Partition, Table
from tidegate_sinks.postgres.retention.expiry_plan import (
    Drop,
    ExpiryPlan,
    Observers,
    SummaryPlan,
    overdue_cutoff_s,
    plan_drop,
    plan_expiry,
    plan_summaries,
)
from tidegate_sinks.postgres.tables.partition_functions import MOVED_BYTES_MAX

DAY_S = 86_400
NOBODY = Observers(is_replicated=False, reacts_to_deletes=False, has_row_security=False)


def table_of(*bounds, kind="partitioned"):
    return Table(1, kind, [Partition(*pair, 1000, oid) for oid, pair in enumerate(pairwise(bounds), 2)], math.nan)


TABLE = table_of(-math.inf, 68, 70, 72, 74, math.inf)


def plan(today, table=TABLE, observers=NOBODY, *, days=30, is_locked=False):
    return plan_expiry(table, observers, retention_days=days, now_s=today * DAY_S, is_locked=is_locked)


@pytest.mark.parametrize("seed", range(5))
def test_no_row_goes_before_its_time_and_none_stays_much_longer(seed):
    chance = random.Random(seed)
    for _ in range(100):
        table = table_of(-math.inf, *sorted(chance.sample(range(50, 110), chance.randrange(50))), math.inf)
        today, days = chance.uniform(90, 110), chance.choice([0.1, 1, 7, 30])
        observers = Observers(*(chance.random() < 0.1 for _ in range(3)))
        planned = plan(today, table, observers, days=days, is_locked=chance.random() < 0.5)
        assert all(partition.end_day <= today - days for partition in planned.dropped)
        assert planned.deleted_end_s - 0.001 <= planned.cutoff_s == pytest.approx((today - days) * DAY_S)
        assert planned.drop_cutoff is None or planned.drop_cutoff.timestamp() == pytest.approx(planned.cutoff_s)
        waited_days = today - days - planned.deleted_end_s / DAY_S
        assert waited_days <= min(days, max(1, days / 8)) + 0.25
        assert overdue_cutoff_s(table.partitions, days, today * DAY_S) <= planned.deleted_end_s


def test_expired_rows_wait_for_their_partition():
    cutoff = datetime(1970, 3, 13, 12, tzinfo=UTC)
    assert plan(101.5) == ExpiryPlan(TABLE.partitions[:2], cutoff, 71.5 * DAY_S, 70 * DAY_S)


def test_a_partition_goes_when_its_end_has_expired():
    assert (plan(101.999).dropped, plan(102).dropped) == (TABLE.partitions[:2], TABLE.partitions[:3])
    assert plan(102).deleted_end_s == 72 * DAY_S


@pytest.mark.parametrize(("bounds", "days"), [((64, 128), 30), ((70, 73), 30), ((71, 72), 0.5)])
def test_rows_do_not_wait_for_a_partition_that_is_too_wide_for_their_retention(bounds, days):
    assert plan(71.5 + days, table_of(*bounds), days=days).deleted_end_s == 71.5 * DAY_S


@pytest.mark.parametrize("observer", Observers._fields)
def test_a_drop_takes_no_row_whose_delete_would_be_seen(observer):
    planned = plan(101.5, observers=NOBODY._replace(**{observer: True}))
    assert planned == ExpiryPlan(TABLE.partitions[:2], None, 71.5 * DAY_S, 71.5 * DAY_S)


@pytest.mark.parametrize(("days", "waited_days"), [(30, 0.25), (1, 0.125)])
def test_the_rows_of_a_locked_partition_are_deleted_after_a_short_wait(days, waited_days):
    table, due_day = table_of(70, 71, 72), 71 + days + waited_days
    assert plan(due_day - 0.001, table, days=days, is_locked=True).deleted_end_s == 70 * DAY_S
    assert plan(due_day, table, days=days, is_locked=True).deleted_end_s == 71 * DAY_S


def test_a_row_is_overdue_half_a_day_after_it_or_its_partition_has_expired():
    assert overdue_cutoff_s([], 30, 102 * DAY_S) == 71.5 * DAY_S
    assert overdue_cutoff_s(TABLE.partitions, 30, 102.499 * DAY_S) == 70 * DAY_S
    assert overdue_cutoff_s(TABLE.partitions, 30, 102.5 * DAY_S) == 72 * DAY_S


@pytest.mark.parametrize(
    ("earlier_bytes", "own_bytes", "first_day", "kept_bytes_max"),
    [
        (MOVED_BYTES_MAX, MOVED_BYTES_MAX, 60, None),
        (MOVED_BYTES_MAX, MOVED_BYTES_MAX + 1, 60, MOVED_BYTES_MAX // 2),
        (MOVED_BYTES_MAX + 1, MOVED_BYTES_MAX + 1, 68, MOVED_BYTES_MAX // 2),
    ],
)
def test_a_drop_merges_only_a_small_predecessor_and_copies_little(earlier_bytes, own_bytes, first_day, kept_bytes_max):
    earlier, own = Partition(60, 68, earlier_bytes), Partition(68, 70, own_bytes)
    table = Table(1, "partitioned", [Partition(-math.inf, 60), earlier, own, Partition(70, math.inf)], math.nan)
    replaced = [earlier, own] if first_day == 60 else [own]
    assert plan_drop(table, own) == Drop(replaced, [first_day, 70], kept_bytes_max)


def test_the_partition_that_earlier_drops_have_left_stays():
    assert plan_drop(TABLE, TABLE.partitions[0]) is None


def test_a_chunk_of_a_hypertable_goes_alone():
    table = table_of(68, 70, 72, kind="hypertable")
    assert plan_drop(table, table.partitions[1]) == Drop([table.partitions[1]], [], None)


@pytest.mark.parametrize(
    ("days", "deletes_series", "gaps_day"),
    [
        ({}, False, None),
        ({"events": 5}, False, None),
        ({"values": 5}, True, None),
        ({"events": 5, "values": 7}, True, 90),
        ({"events": 30, "values": 7}, True, 70),
        ({"events": 5, "values": 40}, True, 60),
    ],
)
def test_series_and_gaps_stay_while_any_row_may_need_them(days, deletes_series, gaps_day):
    planned = plan_summaries({"hourly": 10, **days}, 100 * DAY_S)
    assert planned == SummaryPlan(90 * DAY_S, deletes_series, gaps_day and gaps_day * DAY_S)
