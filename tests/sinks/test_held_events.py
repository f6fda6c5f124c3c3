"""A default retention waits for real sinks on real nodes, whose clocks skip days."""

import asyncio
import json
import os
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path

import pyarrow.parquet as pq
import pytest
from confluent_kafka import KafkaError, Producer

from tests.cli.commands.stream_checks import Operator
from tests.cli.commands.tidegate import in_process
from tests.sdk.streams import Core
from tests.sinks.postgres_rig import run_advice
from tests.sinks.rig import DEADLINE_S, copy_to_end, create_stream, running_core, sink
from tests.support.clock import JumpingClock
from tests.support.cluster import Cluster
from tests.support.commits import V0_6_0, parts_of
from tests.support.postgres import PASSWORD, Postgres, query, row_count
from tests.support.processes import TidegatePart
from tests.support.tmpfs import small_disk
from tests.support.waiting import wait_until
from tidegate.kafka_admin import KafkaAdmin
from tidegate_admin.cluster.sink_groups import newest_report, read_commits

pytestmark = [pytest.mark.slow, pytest.mark.peer, pytest.mark.timeout(400)]
DAY_S, MIB = 86_400, 1024**2


class Aging:
    """Nodes for which days pass, and the operator's view of them."""

    def __init__(self, directory, size=1):
        self.directory, self.clock, self.days = directory, JumpingClock(directory / "clock"), 0
        # Nothing is compacted, because under libfaketime a compaction's pauses last as long as the days that passed.
        (config := directory / "core.toml").write_text(f'[topic_defaults]\n"min.compaction.lag.ms" = "{2**50}"\n')
        options = ["--group-initial-delay-ms=0", "--group-session-timeout-ms-min=1000", f"--config={config}"]
        self.cluster = Cluster(directory, size, options=options)
        for plan in self.cluster.plans.values():
            plan.env = self.clock.env | {"FAKETIME_DONT_FAKE_MONOTONIC": "0", "FAKETIME_DISABLE_SHM": "1"}
        self.core, self.operator = Core(self.cluster.bootstrap), Operator(self.cluster.bootstrap)

    def fill(self, *streams, options=""):
        for stream in streams:
            self.operator.run(f"stream create {stream} --partitions 1 {options}".strip())
            self.core.produce(stream, 10, partitions=1)

    def events(self):
        return {one["name"]: one["events"] for one in self.operator.json("stream list")["streams"]}

    def skip_days(self, days):
        self.days += days
        self.clock.jump(self.days * DAY_S)

    def expect(self, **events):
        """Wait until retention has emptied streams. Its round has then seen the others too."""
        wait_until(self.events, DEADLINE_S, f"the streams have {events}", every_s=1, holds=events.__eq__)

    def attention(self):
        return json.dumps(json.loads(in_process("status", "--core", self.core.address, "--json").stdout)["attention"])


def report_of(core, group):
    async def read():
        async with KafkaAdmin(core.address) as admin:
            return newest_report(await read_commits(admin, group))

    return asyncio.run(read())


def run_parquet(aging, stream, group):
    """Run a sink until it has reported and has caught up."""
    options = ("--to", aging.directory / group, "--group", group, "--batch-wait-s=0.1")
    with sink("parquet", aging.core, stream, aging.directory, *options, name=group) as process:
        process.wait_ready()
        wait_until(lambda: report_of(aging.core, group), DEADLINE_S, "the sink reports")
        if stream in aging.events():
            wait_until(lambda: aging.operator.json(f"group describe {group}")["lag"] == 0, DEADLINE_S, "it has copied")
        assert process.terminate() == 0


def test_a_stopped_sink_gets_every_event_unless_the_operator_has_set_the_retention(tmp_path):
    aging = Aging(tmp_path)
    with aging.cluster:
        aging.cluster.start()
        aging.fill("copied", "once", "unread")
        aging.fill("chosen", options="--retention 7d")
        for stream in ("copied", "chosen", "later"):
            run_parquet(aging, stream, f"of-{stream}")
        copy_to_end("parquet", aging.core, "once", "--to", tmp_path / "once")
        again = ("--to", tmp_path / "of-copied", "--group=of-copied")
        copy_to_end("parquet", aging.core, "copied", *again)  # a one-off run in a service's group ends no hold
        aging.fill("later")
        for stream in ("copied", "chosen", "once"):
            aging.core.produce(stream, 100, partitions=1, first=11)
        attention = aging.attention()
        assert "of-copied is stopped, or can't start. It holds 100 events (" in attention
        assert "of-later is stopped, or can't start. It holds 10 events (" in attention
        assert "run `tidegate group delete of-copied`" in attention
        assert "Group of-copied will soon lose" not in attention
        asked = in_process("stream", "alter", "later", "--retention=1h", "--core", aging.core.address)
        assert "of the parquet sink (group of-later)" in asked.stderr

        aging.skip_days(8)
        aging.expect(copied=110, later=10, chosen=0, once=0, unread=0)
        run_parquet(aging, "copied", "of-copied")
        assert pq.read_table(tmp_path / "of-copied/copied").num_rows == 110
        aging.operator.run("group delete of-later --yes")
        aging.skip_days(1)
        aging.expect(copied=0, later=0, chosen=0, once=0, unread=0)


def test_replaced_and_uninstalled_sinks_hold_nothing(tmp_path, monkeypatch):
    def service(*words):
        done = in_process("sink", "parquet", *words)
        assert (done.exit_code, "warning" in done.stderr) == (0, False), done.stderr

    def run_service(group):
        arguments = ["sink", "parquet", "--config", str(tmp_path / "root/etc/tidegate/sink-parquet.toml")]
        (state := tmp_path / "sink-parquet").mkdir(exist_ok=True)
        with TidegatePart([*arguments, f"--group={group}"], tmp_path, env={"STATE_DIRECTORY": str(state)}) as process:
            remembered = state / "consumer-group"
            wait_until(lambda: remembered.exists() and remembered.read_text() == group, DEADLINE_S, "the sink holds")
            assert process.terminate() == 0

    monkeypatch.setenv("TIDEGATE_ROOT", str(tmp_path / "root"))
    aging = Aging(tmp_path)
    with aging.cluster:
        aging.cluster.start()
        aging.fill("events")
        aging.fill("control", options="--retention 7d")
        service("install", f"--set=core={aging.core.address}", f"--set=to={tmp_path / 'files'}", "--set=group=second")
        run_service("first")
        run_service("second")  # as after an edit of the settings file
        service("install", "--set=group=third")
        assert [report_of(aging.core, one).holds for one in ("first", "second", "third")] == [False, False, True]
        aging.fill("new")
        aging.skip_days(8)
        aging.expect(events=10, new=10, control=0)
        service("uninstall")
        aging.skip_days(1)
        aging.expect(events=0, new=0, control=0)
        assert "group " not in aging.attention().lower()


@pytest.mark.parametrize(("silent_days", "left"), [(6, 11), (8, 0)])
def test_at_the_upgrade_only_an_abandoned_sink_stops_holding(tmp_path, silent_days, left):
    aging = Aging(tmp_path)
    with aging.cluster:
        with parts_of(V0_6_0.python_path()):
            aging.cluster.start()
        aging.fill("events", "unread")
        arguments = ["sink", "parquet", f"--core={aging.core.address}", "--stream=events", "--group=old"]
        env = {"PYTHONPATH": V0_6_0.python_path()}
        with TidegatePart([*arguments, f"--to={tmp_path / 'files'}", "--batch-wait-s=0.1"], tmp_path, env=env) as old:
            report = wait_until(lambda: report_of(aging.core, "old"), DEADLINE_S, "the sink reports")
            assert (report.holds, old.terminate()) == (False, 0)
        aging.core.produce("events", 1, partitions=1, first=11)
        aging.cluster.stop(1)
        aging.skip_days(silent_days)
        aging.cluster.start()
        aging.skip_days(8)
        aging.expect(events=left, unread=0)


def test_a_sink_that_waits_for_its_tables_after_the_upgrade_loses_nothing(postgres, dsn, tmp_path):
    query(dsn, Path(__file__).with_name("tables_of_0_3_0.sql").read_text())
    query(dsn, f"CREATE USER waiting PASSWORD '{PASSWORD}'; GRANT ALL ON ALL TABLES IN SCHEMA public TO waiting")
    aging, stored = Aging(tmp_path), row_count(dsn)
    arguments = ["sink", "postgres", f"--core={aging.core.address}", "--stream=*", "--group=copy"]
    arguments.append(f"--dsn={dsn.replace('tidegate:', 'waiting:')}")
    with aging.cluster:
        with parts_of(V0_6_0.python_path()):
            aging.cluster.start()
        aging.fill("copied")
        with TidegatePart(arguments, tmp_path, name="old", env={"PYTHONPATH": V0_6_0.python_path()}) as old:
            wait_until(lambda: row_count(dsn) == stored + 10, DEADLINE_S, "0.6.0 writes to the earlier tables")
            report = wait_until(lambda: report_of(aging.core, "copy"), DEADLINE_S, "the sink reports")
            assert (report.holds, old.terminate()) == (False, 0)
        aging.cluster.stop(1)
        aging.cluster.start()
        with TidegatePart(arguments, tmp_path, name="new"):
            aging.core.produce("copied", 5, partitions=1, first=11)
            aging.fill("later")
            attention = wait_until(aging.attention, DEADLINE_S, "status", every_s=1, holds=lambda text: "psql" in text)
            assert "group copy waits, and stores nothing: the tables of readings need an upgrade" in attention
            assert ("It holds 15 events" in attention, "is stopped" in attention) == (True, False)
            assert report_of(aging.core, "copy").holds

            aging.fill("control", options="--retention 7d")
            aging.skip_days(100)
            aging.expect(copied=15, later=10, control=0)
            assert row_count(dsn) == stored + 10
            run_advice(attention, postgres, dsn)
            wait_until(lambda: row_count(dsn) == stored + 25, DEADLINE_S, "the sink continues by itself")
            wait_until(lambda: "psql" not in aging.attention(), DEADLINE_S, "status no longer asks", every_s=1)


def test_every_node_knows_the_holds_of_other_coordinators(tmp_path):
    aging = Aging(tmp_path, 3)
    with aging.cluster:
        aging.cluster.start()
        for stream in ("held", "unread"):
            aging.cluster.create_topic(stream, 3)
            aging.core.produce(stream, 9, partitions=3)
        run_parquet(aging, "held", "archive")
        aging.core.produce("held", 9, partitions=3, first=10)
        aging.skip_days(8)
        aging.expect(held=18, unread=0)


def test_a_full_core_refuses_events_and_leaves_postgres_room_to_drain_it(tmp_path, monkeypatch):
    def deliver(count):
        """Return how many events were stored. They are nearly random, so that they are large in the core too."""
        errors = []
        for _ in range(count):
            producer.produce("events", os.urandom(50_000), "pump", on_delivery=lambda error, _: errors.append(error))
        assert producer.flush(DEADLINE_S) == 0
        assert {one.code() for one in errors if one} <= {KafkaError.KAFKA_STORAGE_ERROR, KafkaError._MSG_TIMED_OUT}
        return sum(one is None for one in errors)

    with ExitStack() as stack:
        (home := Path(stack.enter_context(tempfile.TemporaryDirectory()))).chmod(0o755)
        disk = stack.enter_context(small_disk(home, 320 * MIB))
        with monkeypatch.context() as patch:
            patch.setattr(tempfile, "tempdir", str(disk.path))
            dsn = stack.enter_context(Postgres()).dsn()
        core = create_stream(stack.enter_context(running_core(disk.path)), "events")
        producer = Producer({"bootstrap.servers": core.address, "retries": 0})
        options = ("events", tmp_path, "--dsn", dsn, "--group=copy")
        with sink("postgres", core, *options) as process:
            stored = deliver(1)
            wait_until(lambda: row_count(dsn) if report_of(core, "copy") else 0, DEADLINE_S, "the sink copies")
            assert process.terminate() == 0
        with (disk.path / "ballast").open("wb") as file:
            os.posix_fallocate(file.fileno(), 0, disk.free_bytes - 135 * MIB)
        while (count := deliver(10)) == 10:
            stored += count
            time.sleep(0.5)  # the pace of a fleet, so that the node measures in between
        assert disk.free_bytes > 120 * MIB  # the sink pauses at 64 MiB, and the node alone would stop at 10 MiB
        assert "It holds" in in_process("status", "--core", core.address).stdout
        with sink("postgres", core, *options, name="again") as process:
            wait_until(lambda: row_count(dsn) == stored + count, DEADLINE_S, "the sink drains the stream")
            wait_until(lambda: deliver(1), DEADLINE_S, "the node accepts events again", every_s=1)
