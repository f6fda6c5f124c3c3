"""PostgreSQL has its tables and its write-ahead log (WAL) on a small disk. The upkeep makes room, and never fills it."""

import json
import os
import tempfile
import time
from contextlib import ExitStack, aclosing
from dataclasses import replace
from pathlib import Path

import pytest
from psycopg import errors

from tests.sinks.postgres_rig import DAY_MS, connected, keep_up, opened, reading
from tests.sinks.rig import batch_of
from tests.support.postgres import Postgres, query, row_count
from tests.support.tmpfs import small_disk
from tidegate_admin.observe.state.disks.relief import relief
from tidegate_runtime.disks.room import disk_of, headroom_bytes
from tidegate_runtime.disks.usage import SinkUsage
from tidegate_sinks.postgres.settings import PostgresSettings
from tidegate_sinks.postgres.storage import PostgresStorage
from tidegate_sinks.postgres.turns import turn

pytestmark = [pytest.mark.slow, pytest.mark.peer("postgres")]
MIB = 1024**2
DISK_BYTES = 256 * MIB
MARGIN_BYTES = headroom_bytes(DISK_BYTES)
RESUME_BYTES = MARGIN_BYTES * 11 // 10
WRITE_WAL = (
    "SELECT pg_logical_emit_message(false, '', repeat('x', 1000000)), pg_sleep(0.01) FROM generate_series(1, {})"
)


class Server:
    def __init__(self, disk, postgres):
        self.disk, self.postgres, self.dsn = disk, postgres, postgres.dsn()

    def leave_free(self, free_bytes):
        (self.disk.path / "ballast").unlink(missing_ok=True)
        with (self.disk.path / "ballast").open("wb") as file:
            os.posix_fallocate(file.fileno(), 0, self.disk.free_bytes - free_bytes)

    async def fill(self, count, payload, *, days=30, dsn=None, **settings):
        """Store events until now, and leave the room at which a sink pauses. The WAL stays as small as it does in days."""
        now_ms, step = round(time.time() * 1000), count // 20
        async with opened(dsn or self.dsn, **settings) as target:
            for first in range(1, count + 1, step):
                times = {n: now_ms - days * DAY_MS * (count - n) // count for n in range(first, first + step)}
                events = [replace(reading(n, 0, at_ms), payload=payload(n)) for n, at_ms in times.items()]
                await target.write(batch_of(events))
                query(self.dsn, "CHECKPOINT")
        await keep_up(dsn or self.dsn, **settings)
        query(self.dsn, "CHECKPOINT")
        self.leave_free(MARGIN_BYTES)

    async def usage(self, dsn=None):
        settings = PostgresSettings(core=["127.0.0.1:1"], dsn=dsn or self.dsn, database_dir=self.disk.path)
        async with aclosing(PostgresStorage(settings)) as storage:
            return SinkUsage(disk_of(self.disk.path), MARGIN_BYTES, tuple(await storage.measure()), 1, RESUME_BYTES)

    def login(self):
        """The DSN of a role that may create the tables, and may not request a checkpoint."""
        query(self.dsn, "CREATE ROLE plain LOGIN PASSWORD 'x'; GRANT CREATE ON SCHEMA public TO plain")
        return f"postgresql://plain:x@127.0.0.1:{self.postgres.port}/postgres"


@pytest.fixture
def server(monkeypatch):
    with ExitStack() as stack:
        (home := Path(stack.enter_context(tempfile.TemporaryDirectory()))).chmod(0o755)
        disk = stack.enter_context(small_disk(home, DISK_BYTES))
        with monkeypatch.context() as patch:
            patch.setattr(tempfile, "tempdir", str(disk.path))
            postgres = stack.enter_context(Postgres())
        yield Server(disk, postgres)
        assert "No space left" not in postgres.log()


def binary(size_bytes):
    return lambda _: b"\xff" + os.urandom(size_bytes)


def many_values(number):
    return json.dumps({f"f{field}": (number + field) % 9 for field in range(40)}).encode()


@pytest.mark.parametrize(
    ("count", "payload", "options", "kind"),
    [
        pytest.param(60_000, binary(1500), {}, "events", id="small events"),
        pytest.param(500, binary(200_000), {"days": 4}, "events", id="large events of four days"),
        pytest.param(4000, binary(25_000), {"partition_tables": True}, "events", id="partitions"),
        pytest.param(10_000, many_values, {}, "values", id="values"),
    ],
)
async def test_the_advised_retention_ends_the_pause(server, count, payload, options, kind):
    await server.fill(count, payload, **options)
    advice = relief(await server.usage(), 0)
    assert kind in advice.days
    settings = {f"{name}_retention_days": days for name, days in advice.days.items()}
    for _ in range(3):
        if server.disk.free_bytes < RESUME_BYTES:
            await keep_up(server.dsn, **settings)
    assert server.disk.free_bytes >= RESUME_BYTES
    assert row_count(server.dsn) >= count // 30


async def test_a_role_that_may_not_request_a_checkpoint_deletes_a_part_after_each(server):
    dsn, counts = server.login(), [1000]
    await server.fill(1000, binary(100_000), dsn=dsn)
    while counts[-1] > 34:
        await keep_up(dsn, events_retention_days=1, database_dir=server.disk.path)
        counts.append(row_count(dsn))
        assert counts[-1] < counts[-2]
        assert server.disk.free_bytes > MARGIN_BYTES / 2
        query(server.dsn, "CHECKPOINT")
    assert len(counts) > 3


async def test_nothing_adds_to_the_wal_that_a_slot_holds_on_a_full_disk(server):
    await server.fill(1000, binary(50_000))
    server.disk.make_room()
    query(server.dsn, "SELECT pg_create_physical_replication_slot('standby', true)")
    query(server.dsn, WRITE_WAL.format(40))
    query(server.dsn, "CHECKPOINT")
    server.leave_free(MARGIN_BYTES * 9 // 20)
    await keep_up(server.dsn, events_retention_days=1)
    assert row_count(server.dsn) == 1000
    assert (await server.usage(server.login())).stores[-1].holder == "the replication slot standby"
    query(server.dsn, "SELECT pg_drop_replication_slot('standby')")
    await keep_up(server.dsn, events_retention_days=1)
    assert row_count(server.dsn) == 34


async def test_a_step_that_writes_more_than_expected_is_cancelled_each_time(server):
    server.leave_free(2 * MARGIN_BYTES)
    async with connected(server.dsn) as connection:
        for _ in range(4):
            with pytest.raises(errors.DiskFull, match="would have filled"):
                async with turn(connection):
                    await connection.execute(WRITE_WAL.format(1000))
    assert server.disk.free_bytes >= MARGIN_BYTES / 2


async def test_the_wal_is_counted_on_its_own_disk(server, tmp_path):
    (tmp_path / "pg_wal").symlink_to(server.disk.path)
    server.leave_free(10 * MIB)
    async with connected(server.dsn) as connection:
        connection.folder = tmp_path
        with pytest.raises(errors.DiskFull, match="no room for the write-ahead log"):
            async with turn(connection, takes_bytes=None):
                pass
