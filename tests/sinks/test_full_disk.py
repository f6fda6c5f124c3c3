"""Sinks share a small disk with the core. They pause in time, and `status` reports the disk before that."""

import asyncio
import json
import os
import re
import tempfile
import time
from contextlib import ExitStack, aclosing
from pathlib import Path
from urllib.request import ProxyHandler, build_opener

import pyarrow.parquet as pq
import pytest

from tests.sinks.rig import DEADLINE_S, create_stream, running_core, sink, tidegate
from tests.support.postgres import Postgres, query, row_count
from tests.support.tmpfs import small_disk
from tests.support.waiting import wait_until
from tidegate.errors import ConfigError, RefusedError
from tidegate.kafka_admin import KafkaAdmin
from tidegate_runtime.disks.usage import USAGE_SETTING, NodeUsage, usage_in
from tidegate_sinks.disk_watch import DiskWatch
from tidegate_sinks.parquet.settings import ParquetSettings
from tidegate_sinks.parquet.target import ParquetTarget
from tidegate_sinks.postgres import location, storage
from tidegate_sinks.postgres.settings import PostgresSettings

pytestmark = pytest.mark.slow
MIB = 1024**2


def attention(core):
    return json.dumps(json.loads(tidegate("status", "--core", core.address, "--json").stdout)["attention"])


def wait_for(core, words):
    wait_until(lambda: words in attention(core), DEADLINE_S, f"status says {words}")


async def observed_windows(core):
    async with KafkaAdmin(core.address) as admin:
        await admin.describe_cluster()
        text = (await admin.describe_settings(1, USAGE_SETTING))[USAGE_SETTING]
    return len(usage_in(NodeUsage, json.loads(text)).other_bytes_per_day)


def produce(producer, count, age_days=0):
    for _ in range(count):
        payload = json.dumps({"t": 21.5, "note": os.urandom(200).hex()})
        producer.produce("events", payload, "pump", timestamp=round(1000 * (time.time() - age_days * 86_400)))
    assert producer.flush(DEADLINE_S) == 0
    return count


def leave_free(disk, free_bytes):
    with (disk.path / "ballast").open("wb") as file:
        os.posix_fallocate(file.fileno(), 0, disk.free_bytes - free_bytes)


def test_a_parquet_sink_pauses_and_resumes_by_itself(tmp_path):
    with small_disk(tmp_path, 128 * MIB) as disk, running_core(disk.path) as core:
        produce(create_stream(core, "events").producer(), 100)
        leave_free(disk, 20 * MIB)
        options = ("--to", disk.path / "archive", "--batch-wait-s=0.1", "--metrics-listen=127.0.0.1:0")
        with sink("parquet", core, "events", tmp_path, *options) as process:
            url = f"http://{process.wait_ready()['metrics']}/metrics"
            wait_for(core, "is paused, because its disk has only")
            with build_opener(ProxyHandler({})).open(url) as response:
                assert re.search(rb"\ntidegate_sink_paused\{group=.*\} 1", response.read())
            assert "sink_paused" in process.output()
            assert not list(disk.path.rglob("*.parquet"))
            disk.make_room()
            wait_until(lambda: "paused" not in attention(core), DEADLINE_S, "the sink resumes")
            assert process.terminate() == 0
        assert pq.read_table(disk.path / "archive/events").num_rows == 100


@pytest.mark.long
def test_the_notice_comes_before_the_pause_and_survives_restarts(tmp_path, monkeypatch):
    with ExitStack() as stack:
        (home := Path(stack.enter_context(tempfile.TemporaryDirectory()))).chmod(0o755)
        disk = stack.enter_context(small_disk(home, 256 * MIB))
        with monkeypatch.context() as patch:
            patch.setattr(tempfile, "tempdir", str(disk.path))
            dsn = stack.enter_context(Postgres()).dsn()
        options = ("events", tmp_path, "--dsn", dsn)
        with running_core(disk.path) as core, sink("postgres", create_stream(core, "events"), *options) as process:
            producer, sent, began_s = core.producer(), 0, time.monotonic()
            while "PostgreSQL grows" not in (notice := attention(core)):
                assert "sink_paused" not in process.output()
                sent += produce(producer, round(300 * (time.monotonic() - began_s)) - sent, age_days=30)
                time.sleep(0.5)
            assert re.search(r"The disk of node 1 will be full in \d+ minute", notice)
            sent += produce(producer, 1)  # a retention counts from the newest stored event
            wait_until(lambda: row_count(dsn) == sent, DEADLINE_S, "the sink has caught up")
            leave_free(disk, 45 * MIB)
            produce(producer, 100)
            process.wait_for_log("sink_paused", DEADLINE_S)
            assert process.terminate() == 0
        remedy = [f"--{one.replace('_', '-')}" for one in re.findall(r"--set (\w+=\d+)", notice)]
        assert "--yes`" in notice
        confirm = ("sink", "postgres", "retention", "--core", core.address, "--dsn", dsn, *remedy, "--yes")
        assert tidegate(*confirm).returncode == 0
        with running_core(disk.path, core.address), sink("postgres", core, *options, *remedy, name="again") as process:
            assert asyncio.run(observed_windows(core))
            process.wait_ready()
            fresh = 101
            while "PostgreSQL grows" not in attention(core):  # a paused sink can't measure that again
                fresh += produce(producer, 200)
            old = "SELECT 1 FROM readings WHERE event_time < now() - interval '2 days' LIMIT 1"
            wait_until(lambda: not query(dsn, old), DEADLINE_S, "retention has deleted the old events")
            disk.make_room()
            wait_until(lambda: row_count(dsn) == fresh, DEADLINE_S, "the sink resumes")


def test_status_reports_a_database_that_is_down_while_the_sink_is_paused_or_starting(core, tmp_path):
    with small_disk(tmp_path, 128 * MIB) as disk, Postgres() as server:
        options = ("events", tmp_path, "--dsn", server.dsn(), "--database-dir", disk.path)
        produce(create_stream(core, "events").producer(), 1)
        with sink("postgres", core, *options) as process:
            wait_until(lambda: row_count(server.dsn()), DEADLINE_S, "the event is stored")
            disk.fill()
            produce(core.producer(), 1)
            wait_for(core, "No retention of a day or more frees that much")
            server.kill()
            wait_for(core, "its database is down, and has only 0 B free on its disk: connection failed")
            server.start()
            wait_until(lambda: "is stuck" not in attention(core), DEADLINE_S, "status reports no outage")
            assert process.terminate() == 0
        server.kill()
        with sink("postgres", core, *options, name="again"):
            wait_for(core, "its database is down, and last had only 0 B free")


def test_a_role_without_privileges_finds_debians_disk_and_measures_partitions(tmp_path, monkeypatch):
    async def examine(**settings):
        settings = PostgresSettings(core=["127.0.0.1:1"], dsn=dsn, **settings)
        async with aclosing(storage.PostgresStorage(settings)) as found:
            return await found.locate(), await found.measure()

    monkeypatch.setattr(location, "DEBIAN_CLUSTERS", tmp_path)
    with Postgres("--cluster_name=15/main") as server:
        query(server.dsn(), "CREATE ROLE plain LOGIN PASSWORD 'x'")
        query(server.dsn(), "CREATE TABLE readings (n int) PARTITION BY RANGE (n)")
        query(server.dsn(), "CREATE TABLE part PARTITION OF readings DEFAULT; INSERT INTO readings VALUES (1)")
        dsn = f"postgresql://plain:x@127.0.0.1:{server.port}/postgres"
        assert asyncio.run(examine())[0] is None
        assert asyncio.run(examine(database_dir=tmp_path))[0] == tmp_path
        with pytest.raises(ConfigError, match="database_dir"):
            asyncio.run(examine(database_dir=tmp_path / "missing"))
        (cluster := tmp_path / "15/main").mkdir(parents=True)
        (cluster / "postgresql.conf").write_text(f"data_directory = '{cluster}'\t\t# use data in another directory\n")
        folder, stores = asyncio.run(examine(events_retention_days=1))
        assert (folder, stores[0][:3]) == (cluster, ("events", 8192, 86_400_000))


async def test_a_scheduled_job_without_room_fails_instead_of_hanging(tmp_path, monkeypatch):
    monkeypatch.setattr("tidegate_sinks.disk_watch.PATIENCE_S", 0)
    watch = DiskWatch(ParquetTarget(ParquetSettings(core=["127.0.0.1:1"], to=str(tmp_path))), 2**60)
    await watch.open()
    with pytest.raises(RefusedError, match="nearly full"):
        await watch.wait_for_room(1, gives_up=True)
