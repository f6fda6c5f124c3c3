"""The PostgreSQL sink on a table to which its user has added triggers, indexes or policies."""

import pytest

from tests.sinks.postgres_rig import add_trigger, keep_up, opened, sequences
from tests.sinks.rig import PARTITION, SOURCES, batch_of, event
from tests.support.postgres import PASSWORD, query, row_count
from tidegate_sinks.postgres.repair import rewind
from tidegate_sinks.postgres.tables.marker import TableLostError
from tidegate_sinks.target import NothingAcceptedError

pytestmark = pytest.mark.peer("postgres")

EVENTS = [event(0, b"1"), event(1, b"2"), event(2, b"4")]
TOTALS = "SELECT sum(count), sum(sum) FROM readings_hourly"


async def reload(dsn, events=EVENTS):
    """Do what `tidegate sink postgres reload` does, with one event in each batch."""
    async with opened(dsn) as target:
        await target.repair(rewind)
        await target.start_offsets([PARTITION], SOURCES)
        for one in events:
            await target.write(batch_of([one]))
    assert await keep_up(dsn)


@pytest.mark.parametrize(
    ("action", "count", "total"),
    [
        ("new.event_time = new.event_time - interval '1 s'", 3, 7),
        ("new.device = upper(new.device)", 3, 7),
        ("INSERT INTO child VALUES (new.*); RETURN NULL", 3, 7),
        ("RETURN NULL", 1, 1),
    ],
    ids=["changes the time", "renames the device", "moves to a child table", "drops"],
)
async def test_the_values_are_those_of_the_rows_that_a_trigger_leaves_also_after_a_reload(dsn, action, count, total):
    async with opened(dsn) as target:
        query(dsn, "CREATE TABLE child () INHERITS (readings)")
        add_trigger(dsn, "new.sequence > 1", action=action)
        await target.write(batch_of(EVENTS))
    assert (target.counts.written, query(dsn, TOTALS)) == (count, [(count, total)])
    await reload(dsn)
    assert (row_count(dsn), query(dsn, TOTALS)) == (count, [(count, total)])


async def test_an_emptied_table_is_noticed_if_a_trigger_changes_the_times(dsn):
    async with opened(dsn) as target:
        add_trigger(dsn, "true", action="new.event_time = new.event_time - interval '1 s'")
        await target.write(batch_of(EVENTS))
        query(dsn, "TRUNCATE readings")
        with pytest.raises(TableLostError):
            await target.write(batch_of([event(3)]))


async def test_a_reload_does_not_set_stored_events_aside_because_of_a_newer_constraint(dsn):
    async with opened(dsn) as target:
        await target.write(batch_of(EVENTS))
    query(dsn, "ALTER TABLE readings ADD CHECK (json <> '2') NOT VALID")
    await reload(dsn)
    assert row_count(dsn, "readings_rejected") == 0


@pytest.mark.parametrize("constraint", ["UNIQUE (device, payload)", "EXCLUDE USING hash (json WITH =)"])
async def test_a_duplicate_in_a_users_index_is_set_aside_without_a_later_event(dsn, constraint):
    events = [*EVENTS, event(3, b"1")]
    async with opened(dsn) as target:
        query(dsn, f"ALTER TABLE readings ADD {constraint}")
        await target.write(batch_of(events))
    await reload(dsn, events)
    assert (sequences(dsn), query(dsn, "SELECT first_sequence FROM readings_gaps")) == ([1, 2, 3], [(4,)])


async def test_a_sequence_that_gives_used_keys_is_not_blamed_on_an_event(dsn):
    async with opened(dsn) as target:
        query(dsn, "ALTER TABLE readings ADD number serial UNIQUE")
        await target.write(batch_of([event(offset) for offset in range(50)]))
        query(dsn, "ALTER SEQUENCE readings_number_seq RESTART")
        with pytest.raises(NothingAcceptedError):
            await target.write(batch_of([event(50)]))


async def test_a_reload_refills_the_last_values_and_never_makes_one_older(dsn):
    async with opened(dsn) as target:
        await target.write(batch_of(EVENTS))
    query(dsn, "TRUNCATE readings_last")
    for events in (EVENTS, EVENTS[:1]):
        await reload(dsn, events)
        assert query(dsn, "SELECT sequence FROM readings_last") == [(3,)]


async def test_the_sink_writes_to_a_table_with_row_level_security(dsn):
    async with opened(dsn):
        query(dsn, f"CREATE ROLE tenant LOGIN PASSWORD '{PASSWORD}' IN ROLE pg_read_all_data, pg_write_all_data")
        query(dsn, "ALTER TABLE readings ENABLE ROW LEVEL SECURITY; CREATE POLICY every_row ON readings USING (true)")
    async with opened(dsn.replace("//tidegate:", "//tenant:")) as target:
        await target.write(batch_of(EVENTS))
    assert query(dsn, TOTALS) == [(3, 7)]
