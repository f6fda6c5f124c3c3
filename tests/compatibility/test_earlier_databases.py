"""Databases that the sinks of earlier releases have filled, under the real sink of this checkout."""

import json
import os
import subprocess
import sys
import time
from collections import Counter
from contextlib import contextmanager

import psycopg
import pytest

from tests.compatibility.fixed_columns import columns_in, create_tables_of, fixed_relations
from tests.sinks.postgres_rig import run_advice
from tests.sinks.rig import DEADLINE_S, copy_to_end, running_core, sink, tidegate
from tests.support.commits import V0_4_0, V0_5_0, V0_6_0, every_release
from tests.support.postgres import Postgres, query, row_count
from tests.support.waiting import wait_until
from tidegate_sinks.postgres.tables.locks import UPKEEP_LOCK
from tidegate_sinks.postgres.tables.schema import Schema
from tidegate_wire.sparkplug.codec import encode
from tidegate_wire.sparkplug.message import Metric

pytestmark = [pytest.mark.slow, pytest.mark.peer("postgres")]

PARTITIONED, COMPACT = "--partition-tables", "--compact-history"
LIVE_COUNT = 1_500
"""With the other series, this takes the conversion more than one transaction."""


@pytest.fixture(scope="module")
def postgres():
    with Postgres("--wal_level=logical", "--wal_retrieve_retry_interval=100", "--fsync=off") as server:
        yield server


class Site:
    """Publishes to a core of its own, for one database."""

    def __init__(self, core, dsn):
        self.core, self.dsn, self.stream = core, dsn, core.new_stream(1)
        self.count = self.live_count = 0

    def send(self, messages):
        """Each message has its age in seconds, its topic and its payload."""
        producer, now_ms = self.core.producer(), time.time_ns() // 1_000_000
        for age_s, topic, payload in messages:
            self.count += 1
            time_ms = now_ms - round(1000 * age_s)
            headers = {"edge": "plant-7", "topic": topic, "sequence": str(self.count), "received": str(time_ms)}
            value = payload if isinstance(payload, bytes) else json.dumps(payload)
            producer.produce(self.stream, value, "device", timestamp=time_ms, headers=headers)
        assert producer.flush(DEADLINE_S) == 0

    def send_live(self, count):
        self.live_count += count
        self.send(((count - n) / 1000, "live", {"a": 1, "b": 2, "c": 3}) for n in range(count))

    def run(self, release, *words, check=True):
        command = [sys.executable, "-m", "tidegate", *words, f"--core={self.core.address}"]
        environment = os.environ | {"PYTHONPATH": release.python_path()}
        done = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=300, check=False)
        assert done.returncode == 0 or not check, done.stderr
        return done

    def copy_as(self, release, *options, check=True):
        words = ["sink", "postgres", f"--stream={self.stream}", f"--dsn={self.dsn}", "--until-end", *options]
        return self.run(release, *words, check=check)

    def copy(self, dsn=None):
        return copy_to_end("postgres", self.core, self.stream, f"--dsn={dsn or self.dsn}")

    def sink(self, directory, *options, name="sink"):
        return sink("postgres", self.core, self.stream, directory, f"--dsn={self.dsn}", *options, name=name)

    def wait_for_events(self):
        wait_until(lambda: row_count(self.dsn) == self.count, DEADLINE_S, "the table has all events")

    def has_live_values(self, dsn=None):
        totals = """SELECT (SELECT sum(value) FROM readings_fields WHERE topic = 'live'),
            (SELECT sum(sum) FROM readings_hourly WHERE topic = 'live')"""
        return query(dsn or self.dsn, totals) == [(6 * self.live_count,) * 2]


@pytest.fixture
def site(postgres, tmp_path):
    with running_core(tmp_path) as core:
        yield Site(core, postgres.new_database())


def history():
    yield 200_000, "spBv1.0/g/NBIRTH/n", encode([Metric("level", "Int16", 3, alias=1, unit="cm")])
    for step in range(90):
        age_s = 190_000 - 2_000 * step
        yield age_s, "hall", {"celsius": step / 7, "door": "open", **({"volts": 3} if step % 3 else {})}
        yield age_s, "meter", {"energy": 65_000 + 7 * step, "state": "ON" if step % 5 else "OFF"}
        yield age_s, "radio", {"model": "Nexus-TH", "id": step % 2, "temperature_C": step, "humidity": 50}
        yield (
            age_s,
            "senml",
            [{"n": "x", "u": "W", "v": step}, {"n": "x", "u": "W", "v": 1, "t": -5}, {"n": "y", "v": 2}],
        )
        yield age_s, "spBv1.0/g/NDATA/n", encode([Metric("level", "Int16", step, alias=1)])


def rows_of(dsn, columns):
    """Return the rows of each relation, without those of the topic that keeps sending."""
    others = {"readings_values": "series IN (SELECT id FROM readings_series WHERE topic <> 'live')"}
    return {
        name: Counter(
            query(
                dsn, f"SELECT ({', '.join(names)})::text FROM {name} AS r WHERE {others.get(name, "r::text !~ 'live'")}"
            )
        )
        for name, names in columns.items()
    }


def documented_columns(dsn):
    names = fixed_relations() - {"readings_offsets", "readings_seen", "readings_marks"}
    return {name: [f'"{one.split()[0]}"' for one in found] for name, found in columns_in(dsn).items() if name in names}


def assert_same(before, after):
    for name, rows in before.items():
        assert (list(rows - after[name])[:3], list(after[name] - rows)[:3]) == ([], []), name


def is_converted(dsn):
    return "readings_unmerged" in columns_in(dsn) and not row_count(dsn, "readings_unmerged")


@contextmanager
def stalled_conversion(dsn):
    """Yield a function that lets the conversion run up to the last live value, and returns when it waits there."""
    with psycopg.connect(dsn, autocommit=True) as connection:
        lock = Schema("readings").statement(UPKEEP_LOCK).as_string()
        connection.execute(f"SELECT pg_advisory_lock({lock})")

        def stall():
            connection.execute(
                """BEGIN; SELECT FROM readings_samples
                WHERE shape IN (SELECT id FROM readings_series WHERE topic = 'live')
                ORDER BY event_time DESC LIMIT 1 FOR UPDATE"""
            )
            connection.execute(f"SELECT pg_advisory_unlock({lock})")
            waiting = "pg_stat_activity WHERE wait_event = 'transactionid' AND query ~ 'unmerged'"
            wait_until(lambda: row_count(dsn, waiting), DEADLINE_S, "the conversion waits")

        yield stall


@pytest.mark.parametrize(
    ("release", "layout"),
    [
        pytest.param(release, layout, id=release.name + "".join(layout), marks=[] if is_usual else [pytest.mark.long])
        for release, layout, is_usual in [
            (V0_4_0, [], False),
            (V0_5_0, [], False),
            (V0_5_0, [PARTITIONED], False),
            (V0_6_0, [], True),
            (V0_6_0, [PARTITIONED], False),
            (V0_6_0, [COMPACT], False),
            (V0_6_0, [PARTITIONED, COMPACT], False),
        ]
    ],
)
def test_the_views_keep_their_rows_while_events_arrive_and_the_sink_is_killed(site, release, layout, tmp_path):
    dsn = site.dsn
    if release >= V0_6_0:
        fields = ["--field=energy kind=counter max_rate=50/h", "--field=state kind=state"]
        site.run(release, "mapping", "set", "meter", *fields)
    site.send(history())
    site.send_live(LIVE_COUNT)
    site.copy_as(release, *layout)
    query(dsn, "INSERT INTO readings_complete VALUES ('plant-7', %s, now() - interval '1 h', false)", [site.stream])
    before = rows_of(dsn, columns := documented_columns(dsn))
    assert {name for name, rows in before.items() if not rows} <= {
        f"readings_{name}" for name in ("gaps", "rejected", "problems")
    }
    with stalled_conversion(dsn) as stall, site.sink(tmp_path, *layout, name="killed") as killed:
        site.send_live(10)
        site.wait_for_events()
        stall()
        assert row_count(dsn, "readings_unmerged WHERE isfinite(event_time)"), "a part is converted"
        killed.kill()
    assert site.has_live_values()
    with site.sink(tmp_path, *layout):
        wait_until(lambda: site.send_live(1) or is_converted(dsn), DEADLINE_S, "the conversion ends", every_s=0.5)
        site.wait_for_events()
    site.copy()
    assert_same(before, rows_of(dsn, columns))
    assert site.has_live_values()
    assert row_count(dsn, "readings_samples") < 2 * site.count


def fill_as(release, site):
    site.send_live(5)
    site.copy_as(release)


OBSTACLES = {
    "trigger mine": "CREATE TRIGGER mine BEFORE UPDATE ON readings_values FOR EACH ROW "
    "EXECUTE FUNCTION suppress_redundant_updates_trigger()/DROP TRIGGER mine ON readings_values",
    "column mine": "ALTER TABLE readings_values ADD mine text/ALTER TABLE readings_values DROP mine",
    "constraint mine": "ALTER TABLE readings_values ADD CONSTRAINT mine CHECK (value > 0)"
    "/ALTER TABLE readings_values DROP CONSTRAINT mine",
    "row-level security": "ALTER TABLE readings_values ENABLE ROW LEVEL SECURITY"
    "/ALTER TABLE readings_values DISABLE ROW LEVEL SECURITY",
    "materialized view mine": "CREATE MATERIALIZED VIEW mine AS TABLE readings_values/DROP MATERIALIZED VIEW mine",
    "readings_samples": "CREATE TABLE readings_samples (mine int)/DROP TABLE readings_samples",
}
"""What the sink reports, with the statements that add and remove it."""


def test_whatever_blocks_the_upgrade_is_named_and_costs_no_event_and_no_value(site):
    fill_as(V0_6_0, site)
    dsn, columns = site.dsn, columns_in(site.dsn)
    for name, statements in OBSTACLES.items():
        adding, removing = statements.split("/")
        query(dsn, adding)
        site.send_live(2)
        (warning,) = (line for line in site.copy().stderr.splitlines() if "sink_tables_not_upgraded" in line)
        assert name in warning
        assert (row_count(dsn), row_count(dsn, "readings_values")) == (site.count, 15)
        query(dsn, removing)
        assert columns_in(dsn) == columns
    site.copy()
    assert is_converted(dsn)
    assert site.has_live_values()


def test_a_running_sink_stores_events_and_gaps_during_a_long_query_and_upgrades_after_it(site, tmp_path):
    fill_as(V0_6_0, site)
    site.send([(0, "lost", 1)] * 3)
    site.core.delete_before(site.stream, 0, site.count)
    site.count -= 3
    dsn = site.dsn
    query(dsn, "CREATE VIEW mine WITH (security_barrier) AS TABLE readings_values")
    with psycopg.connect(dsn) as notebook:
        notebook.execute("SELECT count(*) FROM readings_values")
        with site.sink(tmp_path, "--values-retention-days=1") as running:
            site.core.produce(site.stream, 1, partitions=1, first=9)
            wait_until(lambda: row_count(dsn) == 6, DEADLINE_S, "the sink stores the event")
            running.wait_for_log("a long query or an open transaction delays", DEADLINE_S)
            assert query(dsn, "SELECT edge, count, cause FROM readings_gaps") == [("plant-7", 3, "expired")]
            attention = wait_until(
                lambda: tidegate("status", f"--core={site.core.address}").stdout,
                DEADLINE_S,
                "status names the obstacle",
                holds=lambda text: "unfinished upgrade" in text,
            )
            assert "a long query" in " ".join(attention.split())
            notebook.rollback()
            wait_until(lambda: row_count(dsn, "readings_fields") == 16, DEADLINE_S, "steady queries let it upgrade")
    assert row_count(dsn, "mine") == 16


def dump_of(postgres, dsn, *options):
    return subprocess.check_output([postgres.programs / "pg_dump", *options, dsn])


def restore(postgres, dump, dsn):
    emptying = b"SET client_min_messages = warning; DROP SCHEMA public CASCADE; CREATE SCHEMA public;\n"
    psql = [postgres.programs / "psql", "-1", "-v", "ON_ERROR_STOP=1", "-f-", dsn]
    subprocess.check_output(psql, input=emptying + dump)


def test_a_dump_from_before_the_upgrade_brings_no_erased_reading_back(postgres, site):
    dsn = site.dsn
    site.send([(9, "secret", 1)])
    site.copy_as(V0_6_0)
    dump = dump_of(postgres, dsn)
    site.send([(8, "secret", 2)])
    site.copy()
    options = [
        f"--core={site.core.address}",
        f"--dsn={dsn}",
        "--site=plant-7",
        "--device=device",
        "--all-time",
        "--yes",
    ]
    assert tidegate("sink", "postgres", "erase", *options).returncode == 0
    site.send_live(3)
    restore(postgres, dump, dsn)
    query(dsn, "ALTER TABLE readings_values ADD mine text")
    assert "sink_erase_fails" in site.copy().stderr
    assert query(dsn, "SELECT sequence FROM readings ORDER BY 1") == [(1,), (3,), (4,), (5,)]
    query(dsn, "ALTER TABLE readings_values DROP mine")
    site.copy()
    assert (row_count(dsn), row_count(dsn, "readings_values"), site.has_live_values()) == (3, 9, True)


def test_a_dump_of_the_tables_with_the_prefix_has_all_values(postgres, site):
    site.send(history())
    fill_as(V0_6_0, site)
    site.copy()
    site.dsn, original = postgres.new_database(), site.dsn
    before = rows_of(original, columns := documented_columns(original))
    # Such a dump has no functions, so the triggers fail, and the sink adds them again.
    psql = [postgres.programs / "psql", "-f-", site.dsn]
    subprocess.run(psql, input=dump_of(postgres, original, "-t", "readings*"), capture_output=True, check=True)
    assert_same(before, rows_of(site.dsn, columns))
    site.send_live(1)
    site.copy()
    assert_same(before, rows_of(site.dsn, columns))
    assert site.has_live_values()


@every_release(since=V0_4_0)
def test_an_earlier_sink_refuses_converted_tables_and_changes_nothing(postgres, site, release):
    def contents():
        return [line for line in dump_of(postgres, site.dsn).splitlines() if b"restrict" not in line]

    fill_as(release, site)
    site.copy()
    site.send_live(1)
    before = contents()
    assert "so upgrade this sink too" in site.copy_as(release, check=False).stderr
    for words in (["remap"], ["reload"], ["erase", "--site=plant-7", "--all-time", "--yes"]):
        assert site.run(release, "sink", "postgres", *words, f"--dsn={site.dsn}", check=False).returncode, words
    assert contents() == before


def test_the_manuals_steps_upgrade_a_publisher_and_its_subscriber(postgres, site):
    dsn, replica = site.dsn, postgres.new_database()
    site.run(V0_6_0, "mapping", "set", "meter", "--field=energy kind=counter max_rate=50/h", "--field=state kind=state")
    site.send(history())
    fill_as(V0_6_0, site)
    create_tables_of(V0_6_0, replica)
    slot = dsn.rpartition("/")[2]
    query(dsn, "CREATE PUBLICATION mine FOR ALL TABLES WITH (publish_via_partition_root = true)")
    query(dsn, "SELECT pg_create_logical_replication_slot(%s, 'pgoutput')", slot)
    query(replica, f"CREATE SUBSCRIPTION {slot} CONNECTION '{dsn}' PUBLICATION mine WITH (create_slot = false)")

    def wait_for_replica():
        ((position,),) = query(dsn, "SELECT pg_current_wal_lsn()::text")
        caught_up = f"pg_stat_replication WHERE application_name = '{slot}' AND replay_lsn >= '{position}'"
        copying = "pg_subscription_rel WHERE srsubstate NOT IN ('s', 'r')"
        wait_until(
            lambda: row_count(dsn, caught_up) and not row_count(replica, copying), DEADLINE_S, "it has caught up"
        )

    site.send_live(3)
    advice = site.copy().stderr
    assert "logical replication" in advice
    wait_for_replica()
    query(replica, Schema("readings").script(writer=None, readers=(), deletes_events=False))
    run_advice(advice, postgres, dsn)
    site.send_live(3)
    site.copy()
    query(replica, f"ALTER SUBSCRIPTION {slot} REFRESH PUBLICATION")
    wait_for_replica()
    assert is_converted(dsn)
    assert_same(rows_of(dsn, columns := documented_columns(dsn)), rows_of(replica, columns))
    assert site.has_live_values(replica)
    query(replica, f"DROP SUBSCRIPTION {slot}")
