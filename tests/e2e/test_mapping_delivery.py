"""Running readers get a gateway's first mapping at once, and give no values while they may not read the mappings."""

import re
import time

import pyarrow.parquet as pq
import pytest

from tests.alarms.receivers import webhook
from tests.e2e.two_customers import login_of, send, server
from tests.support.postgres import Postgres, query
from tests.support.processes import TidegatePart
from tests.support.server import PATIENCE_S
from tests.support.waiting import wait_until
from tidegate import BlockingConsumer
from tidegate.frames import to_arrow
from tidegate_values.payloads import read_values, values_of

__all__ = ["server"]

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600), pytest.mark.peer("postgres")]

ALARMS = """
client_properties = "{properties}"
status_after = "3s"
[[alarm]]
name = "warm"
topic = "freezers/+"
field = "c"
above = 5
[[notify]]
url = "{url}"
messages_per_hour_max = 3600
"""
"""Each device sends 100, which the mapping turns into 10."""
SOURCES = dict.fromkeys(("sql", "alarms"), "tidegate.mappings") | {
    name: f"tidegate.mappings.{name}" for name in ("files", "app")
}


def test_no_reader_gives_a_number_without_its_mapping(server, tmp_path):  # one run of all readers
    def start(name, *words):
        return server.stack.enter_context(TidegatePart(list(map(str, words)), tmp_path, name=name))

    def sink(name, kind, *options):
        login = "--client-properties", server.home / f"{name}.properties", "--group", name
        return start(
            name, "sink", kind, *login, "--stream=acme.events", "--topic=freezers/+", "--batch-wait-s=0.2", *options
        )

    def in_sql():
        return dict(query(dsn, "SELECT topic, value FROM readings_fields"))

    def in_files():
        rows = (row for file in (tmp_path / "files").rglob("*.parquet") for row in pq.read_table(file).to_pylist())
        return {row["topic"]: [one["value"] for one in row["values"]] for row in rows}

    def in_alarms():
        return {one["topic"]: one["value"] for one in hook.records() if one["rule"] == "warm"}

    def wait_for_values(numbers):
        def found():
            return [in_sql(), in_alarms(), in_files()]

        wait_until(
            found, PATIENCE_S, "each reader has the values", holds=lambda all_: min(map(len, all_)) >= len(numbers)
        )
        assert found() == [numbers, numbers, {key: [numbers[key]] for key in numbers}]

    def status():
        return " ".join(server.run("status").stdout.split())

    for name, source in SOURCES.items():
        server.must(
            "reader",
            "add",
            name,
            *(["--stream=*", "--completeness"] if source == "tidegate.mappings" else ["--stream=acme.*"]),
        )
    server.must("acl", "add", "alarms", "--role=alarms")
    dsn, hook = server.stack.enter_context(Postgres()).new_database(), server.stack.enter_context(webhook())
    (tmp_path / "alarms.toml").write_text(ALARMS.format(properties=server.home / "alarms.properties", url=hook.url))
    send(server, "acme-1", "freezers/before")
    sink("sql", "postgres", "--dsn", dsn).wait_for_log("sink_started", PATIENCE_S)
    sink("files", "parquet", "--to", tmp_path / "files", "--values")
    start("alarms", "alarms", "--config", tmp_path / "alarms.toml")
    wait_for_values(numbers := {"freezers/before": 100})

    login = login_of(server, "app")
    with BlockingConsumer("acme.events", core=login.core, login=login) as consumer:
        events = (event for event in consumer if event.topic.startswith("freezers/"))
        assert values_of(next(events))[0].number == 100
        server.must("mapping", "set", "freezers/+", "--since=now", "--field=c scale=0.1")
        send(server, "acme-1", "freezers/first")
        assert values_of(next(events))[0].number == 10
    wait_for_values(numbers := numbers | {"freezers/first": 10})

    for name, source in SOURCES.items():
        server.must("acl", "remove", name, "--allow=read", f"--stream={source}")
    wait_until(lambda: status().count("lacks mappings") == 2, PATIENCE_S, "both sinks report the missing right")
    judges_nothing = re.compile("no other alarm is sent .the gateway's mappings can't be read.*reader repair")
    wait_until(lambda: any(judges_nothing.search(one["text"]) for one in hook.records()), PATIENCE_S, "a notice")
    send(server, "acme-1", "freezers/withheld")
    *_, event = BlockingConsumer("acme.events", core=login.core, login=login, until_end=True)
    assert (event.json(), values_of(event), to_arrow([event], rows="values").num_rows) == ({"c": 100}, [], 0)
    assert "tidegate reader repair" in read_values(event).problems[0].detail
    *_, event = BlockingConsumer("acme.events", core=login.core, login=login, until_end=True, mappings="ignored")
    assert values_of(event)[0].number == 100
    wait_until(lambda: query(dsn, "SELECT count(*) FROM readings") == [(3,)], PATIENCE_S, "the event is stored")
    time.sleep(3)  # longer than the interval of the sink's upkeep
    wait_for_values(numbers)
    assert status().count("tidegate reader repair") >= 2

    server.must("reader", "repair")
    wait_for_values(numbers | {"freezers/withheld": 10})
    wait_until(lambda: "mappings" not in status(), PATIENCE_S, "status reports nothing more")
