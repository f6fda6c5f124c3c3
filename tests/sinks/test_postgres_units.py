"""A counter whose unit the payload states, in PostgreSQL."""

import pytest

from tests.sinks.feed import HOUR_S, Feed, set_complete
from tests.sinks.postgres_rig import keep_up, opened
from tests.support.postgres import query

pytestmark = [pytest.mark.slow, pytest.mark.peer("postgres")]


@pytest.mark.parametrize("failure", ["ERR", "offline", None])
async def test_a_converted_counter_rolls_over_in_the_devices_unit_also_before_a_failed_reading(dsn, failure):
    entry = {"name": "n", "kind": "counter", "unit": "kWh", "wraps_at": 65_536, "max_rate": "5/h"}
    async with opened(dsn) as target:
        feed = Feed(target, entry)
        await feed.write((600 * at, f"{(64_500 + 400 * at) % 65_536} Wh") for at in range(6))
        await feed.write([(3300, failure)])
    await keep_up(dsn)
    set_complete(dsn, HOUR_S)
    assert query(dsn, "SELECT increase, unit FROM readings_daily_counters") == [(pytest.approx(2), "kWh")]
