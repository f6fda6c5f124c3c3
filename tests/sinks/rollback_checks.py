"""Checks running sinks through a rollback of the built-in core or of Apache Kafka."""

from contextlib import ExitStack

from tests.sinks.mqtt_rig import broker, subscriber
from tests.sinks.parquet_rig import select
from tests.sinks.postgres_rig import sequences
from tests.sinks.rig import DEADLINE_S, create_stream, sink
from tests.support.postgres import query
from tests.support.waiting import wait_until


def produce(core, *ranges):
    for numbers in ranges:
        core.produce("events", len(numbers), first=numbers[0], partitions=1)


def in_files(folder):
    return {number for (number,) in select(folder)}


def assert_values_once(dsn, count):
    field = "FROM readings_series AS s JOIN {} AS v ON v.series = s.id WHERE field = 'sequence'"
    assert query(dsn, "SELECT count(*) " + field.format("readings_values")) == [(count,)]
    assert query(dsn, "SELECT sum(count) FROM readings_hourly WHERE field = 'sequence'") == [(count,)]


def check_running_sinks(snapshots, directory, dsn):
    """All three sinks keep running through a rollback, and then through the loss of the whole stream."""
    core, folder = create_stream(snapshots.core, "events"), directory / "archive"
    with broker(directory) as port, subscriber(port) as messages, ExitStack() as stack:
        options = {
            "postgres": ("--dsn", dsn),
            "parquet": ("--to", folder, "--batch-wait-s", "0.2"),
            "mqtt": ("--broker", f"mqtt://127.0.0.1:{port}"),
        }
        sinks = [
            stack.enter_context(sink(kind, core, "events", directory, *to, name=kind)) for kind, to in options.items()
        ]

        def wait_for(count):
            def have_all():
                assert all(one.running() for one in sinks), [one.output() for one in sinks]
                return len({one.payload for one in messages[:]}) == len(in_files(folder)) == count

            wait_until(have_all, DEADLINE_S, f"the files and the broker have {count} events")
            wait_until(lambda: sequences(dsn) == [*range(1, count + 1)], DEADLINE_S, "the table has them")

        produce(core, range(1, 101))
        wait_for(100)
        snapshots.take()
        produce(core, range(101, 301))
        wait_for(300)
        assert not any("sink_rewound" in one.output() for one in sinks)
        snapshots.roll_back()
        produce(core, range(301, 401), range(201, 301), range(101, 201))
        wait_for(400)
        core.delete("events")
        wait_until(lambda: "events" not in core.producer().list_topics(timeout=10).topics, DEADLINE_S, "it is deleted")
        produce(create_stream(core, "events"), range(401, 1001), range(1, 401))
        wait_for(1000)
    assert_values_once(dsn, 1000)
