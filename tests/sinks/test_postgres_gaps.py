"""What the PostgreSQL sink reports as missing, and the commands that bring it back."""

import json
import time
from dataclasses import replace
from functools import cache
from itertools import product
from types import SimpleNamespace

import pytest

from tests.sdk.forged_batches import batch as record_batch
from tests.sdk.forged_batches import forged, stream_of
from tests.sinks.postgres_rig import add_trigger, connected, opened, reading, sequences
from tests.sinks.rig import DEADLINE_S, PARTITION, SOURCES, batch_of, copy_to_end, create_stream, event, tidegate
from tests.support.postgres import query, row_count
from tidegate import Event, StreamPartition
from tidegate.checkpoint import Fingerprint
from tidegate.gap import Gap
from tidegate.watermarks.complete_times import CompleteTimes
from tidegate_sinks.postgres.losses.core_losses import store_unknown_periods
from tidegate_sinks.postgres.repair import accept_loss
from tidegate_sinks.postgres.tables.marker import TableLostError
from tidegate_sinks.target import Batch, NothingAcceptedError, OffsetsRewoundError
from tidegate_wire.kafka.offset_jumps import OffsetJump
from tidegate_wire.uplink.status_report import StatusReport

pytestmark = [pytest.mark.slow, pytest.mark.peer("postgres")]

GAPS = "SELECT edge, cause, count FROM readings_gaps ORDER BY 2, 3"
REPLACE = "ALTER TABLE readings RENAME TO model; CREATE TABLE readings (LIKE model INCLUDING ALL)"


def command(name, core, stream, dsn, *options):
    return tidegate("sink", "postgres", name, "--core", core.address, "--stream", stream, "--dsn", dsn, *options)


@cache
def with_edge_streams(core):
    return create_stream(create_stream(core, "tidegate.losses"), "tidegate.edges")


@pytest.mark.parametrize("core", ["own"], indirect=True)  # without other tests' reports of plant-7
def test_expired_and_dropped_events_are_gaps_once_and_an_edge_has_one_complete_time(core, dsn):
    now_ms, stream, other = round(time.time() * 1000), core.new_stream(1), core.new_stream(1)
    core.produce(stream, 10, partitions=1)
    core.delete_before(stream, 0, 2)
    copy_to_end("postgres", core, stream, "--dsn", dsn)
    core.produce(stream, 10, first=14, partitions=1)
    core.delete_before(stream, 0, 15)
    producer = with_edge_streams(core).producer()
    loss = {"edge": "plant-7", "first_sequence": 11, "last_sequence": 13, "reason": "expired: \0", "time_ms": now_ms}
    for payload in ("not a record", json.dumps(loss | {"stream": stream}), json.dumps(loss | {"stream": "elsewhere"})):
        producer.produce("tidegate.losses", payload)
    report = StatusReport(edge="plant-7", online=False, time_ms=now_ms, complete_ms=now_ms, backlog_events=0)
    producer.produce("tidegate.edges", report.encode(), "plant-7")
    assert producer.flush(DEADLINE_S) == 0
    copy_to_end("postgres", core, stream, "--dsn", dsn)
    gaps = [("plant-7", "dropped", 3), ("plant-7", "expired", 2), ("plant-7", "expired", 5)]
    assert (row_count(dsn), query(dsn, GAPS)) == (13, gaps)
    period = "SELECT extract(epoch FROM from_time) * 1000, extract(epoch FROM to_time) * 1000 FROM readings_gaps"
    assert query(dsn, f"{period} WHERE cause = 'dropped'") == [(1_700_000_001_010, now_ms)]
    done = command("reload", core, stream, dsn, "--stream", other)
    assert done.stdout == "Events added: 0. Already stored: 5. Set aside: 0.\n", done.stderr
    assert query(dsn, GAPS) == gaps
    assert query(dsn, "SELECT edge, cardinality(streams), has_gaps FROM readings_complete") == [("plant-7", 2, True)]


def test_a_loss_in_the_core_is_a_gap_only_as_far_as_the_table_lacks_its_events(core, dsn):
    stream, now_ms = core.new_stream(1), round(time.time() * 1000)
    producer = with_edge_streams(core).producer()

    def copy_with(*records):
        for first, last, fields in records:
            loss = {"edge": "plant-7", "stream": stream, "first_sequence": first, "last_sequence": last}
            producer.produce("tidegate.losses", json.dumps(loss | {"reason": "", "time_ms": now_ms} | fields))
        report = StatusReport(edge="plant-7", online=True, time_ms=now_ms, complete_ms=now_ms, has_receipts=True)
        producer.produce("tidegate.edges", report.encode(), "plant-7")
        assert producer.flush(DEADLINE_S) == 0
        copy_to_end("postgres", core, stream, "--dsn", dsn)

    period = {"cause": "deleted", "from_ms": 1_700_000_001_000, "to_ms": 1_700_000_002_000}
    core.produce(stream, 10, partitions=1)
    copy_with()
    copy_with((1, 4, period), (8, 20, period | {"kept": 13}))
    columns = "cause, count, extract(epoch FROM from_time), extract(epoch FROM to_time)"
    assert query(dsn, f"SELECT {columns} FROM readings_gaps") == [("lost", 10, 1_700_000_001, 1_700_000_002)]
    core.produce(stream, 10, first=11, partitions=1)
    copy_with((8, 20, {"count": 0, "recovered": 13}))
    assert (query(dsn, GAPS), query(dsn, "SELECT has_gaps FROM readings_complete")) == ([], [(False,)])


def log_of(text, partition=0):
    """A batch from words such as `a3`, the third event of edge a. `-` has expired, and `(a3)` is filtered out."""
    key, events, filtered, gaps = StreamPartition("events", partition), [], [], []
    for offset, word in enumerate(text.split()):
        if word == "-":
            first = gaps.pop().first_offset if gaps and gaps[-1].last_offset == offset - 1 else offset
            gaps.append(Gap(key, first, offset, "expired"))
            continue
        edge, sequence = word.strip("()")[0].encode(), word.strip("()")[1:].encode()
        headers = [("edge", edge), ("topic", b"t"), ("sequence", sequence), ("received", sequence + b"000")]
        place = {"stream": "events", "partition": partition, "offset": offset}
        one = Event(**place, device="d", event_time_ms=partition, payload=b"1", headers=headers)
        (filtered if "(" in word else events).append(one)
    return Batch(events=events, filtered=filtered, gaps=gaps, sources=SOURCES, next_offsets={key: offset + 1})


@pytest.mark.parametrize("errors_ms", [(0, 0), (10**9, 0), (0, 10**9), (-4500, -8600)])
async def test_a_site_that_returns_clears_the_gaps_of_all_restores_and_one_that_is_gone_keeps_them(dsn, errors_ms):
    def says(times, edge, time_ms):
        times.note(StatusReport(edge=edge, online=True, time_ms=time_ms, has_receipts=True), time_ms, time_ms)

    def restored(time_ms, error_ms):
        times = CompleteTimes(["events"], passes_unknown=True)
        times.restored([OffsetJump(1500, time_ms, time_ms + error_ms, 1500)])
        for edge in ("offline", "removed"):
            says(times, edge, 1000)
        times.remove("removed", time_ms + 1, time_ms + 1)
        return times

    async def gaps(times):
        tracker = SimpleNamespace(unknown_periods=times.unknown_periods, lost_periods=lambda: times.lost_periods)
        async with connected(dsn) as connection:
            await store_unknown_periods(connection, tracker, times.in_core(), ["events"])
        return dict(query(dsn, "SELECT edge, count(*) FROM readings_gaps WHERE cause = 'unknown' GROUP BY 1"))

    async with opened(dsn) as target:
        await target.write(log_of("c1 c2"))  # the backup has no report of this site
    assert await gaps(restored(5000, errors_ms[0])) == {"offline": 1, "removed": 1, "c": 1}
    times = restored(9000, errors_ms[1])
    assert await gaps(times) == {"offline": 2, "removed": 2, "c": 2}
    says(times, "offline", 10_000)
    assert await gaps(times) == {"removed": 2, "c": 2}
    times.forget_reports()  # the sink starts again, and compaction has left only the site's last will
    times.note(StatusReport(edge="offline", online=False), 11_000, 11_000)
    assert await gaps(times) == {"removed": 2, "c": 2}


async def test_expired_events_are_counted_for_the_sites_whose_sequences_skip_them(dsn):
    cases = {
        "- - - a3 b2": {"a": 2, "b": 1},
        "a1 b1 c1 - - - a4 c2": {"a": 2, None: 1},  # b has sent nothing since
        "a1 b1 - - b3 - - a4 b5": {"a": 2, "b": 2},
        "a1 (a2) - (a4) a5": {"a": 1},
        "a1 - - b3": {"b": 2},
        "a1 - a9": {None: 1},  # the loss record has not arrived yet
        "a7 - - a2": {None: 2},  # the edge was replaced
        "a1 a5 - a7": {"a": 1},
    }
    async with opened(dsn) as target:
        for partition, ((text, expected), first_words) in enumerate(product(cases.items(), (1, 3, 100))):
            query(dsn, "DELETE FROM readings_losses; DELETE FROM readings_seen; DELETE FROM readings_last")
            await target.write(log_of(" ".join(text.split()[:first_words]), partition))
            await target.write(log_of(text, partition))
            assert dict(query(dsn, "SELECT edge, sum(count) FROM readings_gaps GROUP BY 1")) == expected, text


async def test_a_site_gets_no_count_for_events_that_may_be_in_another_partition(dsn):
    async with opened(dsn) as target:
        await target.write(log_of("a1 - - a4"))
        period = "extract(epoch FROM from_time), extract(epoch FROM to_time), first_sequence, last_sequence"
        assert query(dsn, f"SELECT edge, count, {period} FROM readings_gaps") == [("a", 2, 1, 4, 2, 3)]
        await target.write(log_of("a2", partition=1))
    assert query(dsn, GAPS) == [(None, "expired", 2)]


async def test_a_filtered_last_event_is_not_taken_for_a_sign_of_a_restored_core(dsn):
    async with opened(dsn) as target:
        await target.write(batch := log_of("a1 (a2)"))
        checkpoint = await target.checkpoint(PARTITION, SOURCES["events"], 2)
    assert checkpoint.fingerprints == (Fingerprint.of(1, batch.filtered[0].id),)


async def test_a_batch_that_cannot_be_decoded_is_a_gap_of_its_site(core, dsn):
    def numbered(sequence):
        return record_batch(1, headers=[(b"edge", b"plant-7"), (b"sequence", sequence), (b"received", b"1")])

    stream = await stream_of(core, numbered(b"1"), forged(0), numbered(b"5"), forged(0))
    copy_to_end("postgres", core, stream, "--dsn", dsn, "--skip-unreadable")
    assert (sequences(dsn), set(query(dsn, GAPS))) == ([1, 5], {("plant-7", "unreadable", 3), (None, "unreadable", 3)})


def test_a_dropped_table_stops_the_sink_until_one_command_loads_it_again(core, dsn):
    stream = core.new_stream()
    core.produce(stream, 20)
    copy_to_end("postgres", core, stream, "--dsn", dsn)
    query(dsn, "DROP TABLE readings CASCADE; INSERT INTO readings_complete VALUES ('plant-7', '{}', now())")
    stopped = tidegate("sink", "postgres", "--core", core.address, "--stream", stream, "--dsn", dsn, "--until-end")
    assert (stopped.returncode, "sink postgres reload" in stopped.stderr) == (5, True)
    assert row_count(dsn, "readings_complete") == 0
    assert command("reload", core, stream, dsn).returncode == 0
    assert sequences(dsn) == list(range(1, 21))
    assert (query(dsn, "SELECT sum(count) FROM readings_hourly"), query(dsn, GAPS)) == ([(20,)], [])


@pytest.mark.parametrize(
    "statement",
    ["TRUNCATE readings", "DELETE FROM readings", f"{REPLACE}; INSERT INTO readings SELECT * FROM model LIMIT 1"],
    ids=["truncated", "deleted", "replaced by an older copy"],
)
async def test_a_running_sink_notices_a_lost_table_and_continues_once_that_is_accepted(dsn, statement):
    async with opened(dsn) as target:
        await target.write(batch_of([event(0), event(1)]))
        query(dsn, statement)
        with pytest.raises(TableLostError):
            await target.write(batch_of([event(2)]))
        await target.repair(accept_loss)
        await target.write(batch_of([event(2)]))
    assert (sequences(dsn)[-1], query(dsn, GAPS)) == (3, [(None, "deleted", None)])


async def test_maintenance_that_keeps_the_rows_is_no_lost_table(dsn):
    statements = [
        "DELETE FROM readings WHERE sequence = 2",
        "VACUUM FULL readings",
        f"{REPLACE}; INSERT INTO readings SELECT * FROM model",
    ]
    async with opened(dsn) as target:
        await target.write(batch_of([event(0), event(1)]))
        for offset, statement in enumerate(statements, 2):
            query(dsn, statement)
            await target.write(batch_of([event(offset)]))
    assert sequences(dsn) == [1, 3, 4, 5]


async def test_an_idle_sink_notices_that_the_database_lost_its_last_commits(dsn, monkeypatch):
    monkeypatch.setattr("tidegate_sinks.postgres.writing.target.IDLE_CHECK_INTERVAL_S", -1)
    async with opened(dsn) as target:
        await target.write(batch := batch_of([event(0), event(1)]))
        query(dsn, "UPDATE readings_offsets SET next_offset = 1")
        with pytest.raises(OffsetsRewoundError):
            await target.write(replace(batch, events=()))


async def test_events_that_were_set_aside_are_gaps_until_a_retry_stores_them(core, dsn):
    async with opened(dsn) as target:
        add_trigger(dsn, "new.sequence = 2", action="RAISE SQLSTATE 'AB123'")
        query(dsn, "ALTER TABLE readings_samples ADD CONSTRAINT plausible CHECK (value < 100)")
        await target.write(batch_of([event(0, b"1"), event(1, b"2"), event(2, b"300"), event(3, b"4")]))
    assert query(dsn, GAPS) == [("plant-7", "rejected", 1)] * 2
    query(dsn, "DROP FUNCTION refuse CASCADE")
    done = command("retry", core, "events", dsn)
    assert (done.returncode, done.stdout) == (4, "Events stored: 1. Still set aside: 1.\n")
    assert query(dsn, "SELECT first_sequence, reason ~ 'plausible' FROM readings_gaps") == [(3, True)]
    assert query(dsn, "SELECT id, json FROM readings WHERE sequence = 2") == [(event(1).id, 2)]
    assert query(dsn, "SELECT count, sum FROM readings_hourly") == [(3, 7)]
    assert query(dsn, "SELECT sequence FROM readings_last") == [(4,)]


async def test_a_missing_partition_for_a_backlog_is_waited_for(dsn):
    now_ms = round(time.time() * 1000)
    async with opened(dsn):
        query(dsn, f"{REPLACE} PARTITION BY RANGE (event_time)")
    query(dsn, "CREATE TABLE new PARTITION OF readings FOR VALUES FROM ('yesterday') TO (MAXVALUE)")
    events = [reading(0, 1, now_ms - 9 * 86_400_000), reading(1, 2, now_ms)]
    async with opened(dsn) as target:
        with pytest.raises(NothingAcceptedError, match="no partition"):
            await target.write(batch_of(events))
        query(dsn, "CREATE TABLE other PARTITION OF readings DEFAULT")
        await target.write(batch_of(events))
    assert (sequences(dsn), query(dsn, GAPS)) == ([1, 2], [])
