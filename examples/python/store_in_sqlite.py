"""Stores each event exactly once in the SQLite file readings.db, even if the program is killed.

Run it in the folder that has reports.properties. See `tidegate manual data/exactly-once`.
"""

import sqlite3

from tidegate import BlockingConsumer, Login, StreamPartition

db = sqlite3.connect("readings.db")
db.execute("CREATE TABLE IF NOT EXISTS readings (id PRIMARY KEY, edge, device, payload)")
db.execute("CREATE TABLE IF NOT EXISTS offsets (stream, part, next, PRIMARY KEY (stream, part))")


def stored_offsets(partitions: list[StreamPartition]) -> dict[StreamPartition, str]:
    """Tell the consumer where to continue in each partition."""
    stored = {(stream, part): checkpoint for stream, part, checkpoint in db.execute("SELECT * FROM offsets")}
    return {partition: stored.get(partition, "earliest") for partition in partitions}


login = Login.from_properties("reports.properties")
consumer = BlockingConsumer("events", core=login.core, login=login, group="reports-db", on_assign=stored_offsets)
for events in consumer.batches(1000, wait_s=1):
    rows = [(event.id, event.edge, event.device, event.payload) for event in events]
    offsets = [(*partition, checkpoint) for partition, checkpoint in consumer.checkpoints.items()]
    with db:  # one transaction stores the rows and the checkpoints
        db.executemany("INSERT OR IGNORE INTO readings VALUES (?, ?, ?, ?)", rows)
        db.executemany("INSERT OR REPLACE INTO offsets VALUES (?, ?, ?)", offsets)
    print("stored", len(rows), "events")
