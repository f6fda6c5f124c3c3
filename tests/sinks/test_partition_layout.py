"""Where the partitions of a table begin and end."""

import math
import random
from itertools import pairwise

import pytest

from tidegate_sinks.postgres.partitions.layout import (
    PAST_PARTITIONS_MAX,
    Partition,
    around_rows,
    cuts,
    days_ahead,
    holes,
    width_days,
)
from tidegate_sinks.postgres.retention.expiry_plan import kept_whole_from
from tidegate_sinks.postgres.tables.partition_functions import MOVED_BYTES_MAX

TODAY = 20_818
WHOLE = Partition(-math.inf, math.inf, 0, 1)


def written(partitions, days, today, retention_days=None):
    """The partitions after 100 MB of each day have been stored."""
    while cut := next(cuts(partitions, [*days, *days_ahead(today)], today, retention_days), None):
        partitions = sorted({*partitions, *(Partition(*pair, 0, 1) for pair in pairwise(cut[1]))} - {cut[0]})
    assert not list(holes(partitions))
    assert all(one.end_day == other.first_day for one, other in pairwise(partitions))
    return [
        one._replace(size_bytes=10**8) if any(one.first_day <= day < one.end_day for day in days) else one
        for one in partitions
    ]


@pytest.mark.parametrize("first_day", range(TODAY, TODAY + 64, 13))
def test_a_young_table_has_daily_partitions_and_three_years_have_few(first_day):
    partitions = [WHOLE]
    for day in range(first_day, first_day + 1096):
        partitions = written(partitions, [day], day)
    assert [one.width_days for one in partitions if one.size_bytes][:8] == [1] * 8
    assert len(partitions) < 55


@pytest.mark.parametrize("retention_days", [1, 7, 30, 365])
def test_under_a_retention_no_row_is_deleted_and_none_stays_an_eighth_longer(retention_days):
    partitions = [WHOLE]
    for day in range(TODAY, TODAY + 3 * retention_days + 3):
        partitions, cutoff_day = written(partitions, [day], day, retention_days), day + 0.5 - retention_days
        kept = [one for one in partitions if one.end_day > cutoff_day]
        partitions = [WHOLE._replace(end_day=kept[0].first_day), *kept] if len(kept) < len(partitions) else kept
        oldest_day = min(one.first_day for one in partitions if one.size_bytes)
        assert kept_whole_from(partitions, cutoff_day, retention_days) <= oldest_day
        assert cutoff_day - oldest_day <= width_days(retention_days) <= max(1, retention_days / 8)
        assert len(partitions) < 45


def test_wrong_clocks_create_few_partitions_and_today_still_gets_its_own():
    draw, partitions = random.Random(1), [WHOLE]
    for day in range(TODAY - 1, TODAY - 600, -2):
        partitions = written(partitions, [day, draw.randrange(-(10**6), 0)], TODAY)
    assert len(partitions) < PAST_PARTITIONS_MAX + 6
    assert list(cuts(partitions, [TODAY + 1025, 10**8], TODAY, None)) == []
    assert (TODAY + 99, TODAY + 100) in [one[:2] for one in written(partitions, [TODAY + 99], TODAY + 99, 7)]


def test_the_coming_week_is_ready_and_a_longer_delay_or_a_wrong_clock_meets_no_wider_partition_than_64_days():
    partitions = written([WHOLE], [TODAY, TODAY + 400], TODAY)
    widths = {day: one.width_days for one in partitions for day in range(500) if one[0] <= TODAY + day < one[1]}
    assert [widths[day] for day in range(8)] == [1] * 8
    assert max(widths[day] for day in (*range(72), 400)) == 64


@pytest.mark.parametrize(
    ("bytes_by_day", "bounds"),
    [
        ({11: MOVED_BYTES_MAX - 1, 30: 1}, [10, 12, 13, 14, 64, math.inf]),
        ({11: 10**7, 13: 10**7}, [10, 11, 14, 64, math.inf]),
        ({10: 9, 11: 10**7, 20: 10**7, 9000: MOVED_BYTES_MAX // 2}, [10, 11, 21, 64, math.inf]),
        ({10: 10**7, 10**8: 10**7}, [10, math.inf]),
    ],
)
def test_a_cut_goes_around_all_rows_but_a_few(bytes_by_day, bounds):
    assert around_rows([10, 12, 13, 14, 64, math.inf], bytes_by_day) == bounds


def test_a_large_partition_is_not_read():
    assert list(cuts([WHOLE._replace(size_bytes=10**9)], [TODAY], TODAY, None)) == []
