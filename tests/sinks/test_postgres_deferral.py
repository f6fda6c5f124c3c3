"""The PostgreSQL sink stores the events whose mappings it can't get, and derives their values later."""

from dataclasses import replace

import pytest

from tests.sinks.feed import HOUR_S, Feed, set_complete
from tests.sinks.postgres_rig import keep_up, notices, opened
from tests.sinks.rig import batch_of
from tests.support.postgres import query, row_count
from tidegate_sinks.postgres import upkeep
from tidegate_values.mappings import TopicMapping, TopicMappings

pytestmark = [pytest.mark.slow, pytest.mark.peer("postgres")]

SCALED = TopicMappings([TopicMapping.parse({"topic": "t", "fields": [{"name": "*", "scale": 0.1}]})])
BROKEN = TopicMappings(unknown={"t": "its record is from a newer Tidegate"})
VALUES = "SELECT topic, value FROM readings_fields ORDER BY 1, 2"


async def test_no_hour_is_final_until_the_values_are_derived_with_the_mapping(dsn):
    def final_hours():
        return query(dsn, "SELECT topic, sum::float8 FROM readings_hourly WHERE final AND count > 0 ORDER BY 1")

    async with opened(dsn) as target:
        await keep_up(dsn)
        feed = Feed(target)
        events = [feed.event(1, 200), feed.event(2, 7, "other"), feed.event(3, 0)]
        # As CBOR, the byte "1" is -18. The table of events has no column for the content type.
        events[2] = replace(
            events[2], payload=b"1", headers=[*events[2].headers, ("content-type", b"application/cbor")]
        )
        await target.write(batch_of([replace(one, mappings=BROKEN) for one in events]))
    set_complete(dsn, 9 * HOUR_S)
    await keep_up(dsn, BROKEN)
    assert (row_count(dsn, "readings"), query(dsn, VALUES), final_hours()) == (3, [("other", 7)], [])
    await keep_up(dsn, SCALED)
    assert query(dsn, VALUES) == [("other", 7), ("t", -1.8), ("t", 20)]
    assert (sorted(final_hours()), await notices(dsn)) == ([("other", 7), ("t", -1.8), ("t", 20)], [])


async def test_events_that_still_lack_their_mapping_hold_no_others_up(dsn, monkeypatch):
    monkeypatch.setattr(upkeep, "PAGE_EVENTS", 2)
    async with opened(dsn) as target:
        feed, unreadable = Feed(target), TopicMappings(unknown={"#": "the login lacks a right"})
        events = [*(feed.event(second, 10) for second in range(5)), feed.event(9, 7, "other")]
        await target.write(batch_of([replace(one, mappings=unreadable) for one in events]))
    await keep_up(dsn, BROKEN)
    assert (query(dsn, VALUES), row_count(dsn, "readings_pending")) == ([("other", 7)], 5)
    await keep_up(dsn, SCALED)
    assert (query(dsn, VALUES), row_count(dsn, "readings_pending")) == ([("other", 7), *[("t", 1)] * 5], 0)
