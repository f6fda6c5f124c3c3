"""The loader that a user would write in place of the PostgreSQL sink: one wide row with a key for each event.

It keeps no payload and no summaries. `sink` runs it as a program, with a core's address, a stream and a DSN.
"""

import json
import sys
from datetime import UTC, datetime
from typing import Any

import psycopg
from confluent_kafka import Consumer, TopicPartition

PROGRESS = "SELECT count FROM progress"
"""Returns the number of events that are stored."""

_TABLES = """
    CREATE TABLE wide (
        time timestamptz, edge text, device text, a float8, b float8, c float8, d float8,
        PRIMARY KEY (edge, device, time)
    );
    CREATE TABLE progress AS SELECT 0 AS count
"""


def load(core: str, stream: str, dsn: str) -> None:
    consumer = Consumer({"bootstrap.servers": core, "group.id": "plain", "enable.auto.commit": False, "log_level": 0})
    partitions = consumer.list_topics(stream, 120).topics[stream].partitions
    consumer.assign([TopicPartition(stream, partition, 0) for partition in partitions])
    with psycopg.connect(dsn) as connection:
        connection.execute(_TABLES)
        connection.commit()
        while True:
            messages: list[Any] = [one for one in consumer.consume(10_000, 0.2) if not one.error()]
            if not messages:
                continue
            with connection.cursor().copy("COPY wide FROM STDIN (FORMAT binary)") as copy:
                copy.set_types(["timestamptz", "text", "text", *["float8"] * 4])
                for message in messages:
                    time = datetime.fromtimestamp(message.timestamp()[1] / 1000, UTC)
                    edge, device = dict(message.headers())["edge"].decode(), message.key().decode()
                    copy.write_row((time, edge, device, *map(float, json.loads(message.value()).values())))
            connection.execute("UPDATE progress SET count = count + %s", [len(messages)])
            connection.commit()


if __name__ == "__main__":
    load(*sys.argv[1:])
