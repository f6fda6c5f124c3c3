"""PostgreSQL has its tables and its write-ahead log (WAL) on a small disk, which the upkeep must never fill."""

import os
import tempfile
import time
from contextlib import ExitStack, aclosing
from dataclasses import replace
from pathlib import Path

import psycopg
import pytest
from psycopg import errors

from tests.sinks.postgres_rig import DAY_MS, connected, keep_up, opened, reading
from tests.sinks.rig import batch_of
from tests.support.postgres import Postgres, query, row_count
from tests.support.tmpfs import small_disk
from tidegate_admin.observe.state.disks.relief import relief
from tidegate_runtime.disks.room import disk_of, headroom_bytes
from tidegate_runtime.disks.usage import SinkUsage
from tidegate_sinks.postgres.rows import COLUMNS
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
COPIES = "generate_series(1, %(copies)s) AS n WHERE ntile = %(part)s"
CHANGED = {"id": "id || '.' || n", "payload": "%(payload)b"}
COPY_ROWS = {
    "readings": f"INSERT INTO readings ({', '.join(COLUMNS)}) SELECT {', '.join(CHANGED.get(c, c) for c in COLUMNS)}",
    "readings_samples": "INSERT INTO readings_samples SELECT shape, event_time, n, receive_time, value",
}


class Server:
    def __init__(self, disk, postgres):
        self.disk, self.postgres, self.dsn = disk, postgres, postgres.dsn()

    def leave_free(self, free_bytes):
        (self.disk.path / "ballast").unlink(missing_ok=True)
        with (self.disk.path / "ballast").open("wb") as file:
            os.posix_fallocate(file.fileno(), 0, self.disk.free_bytes - free_bytes)

    async def fill(self, table, count, payload_bytes=0, *, days=30, dsn=None, **settings):
        """Store 300 readings until now, and copy their rows in a table. Then leave the room at which a sink pauses."""
        now_ms, dsn = round(time.time() * 1000), dsn or self.dsn
        async with opened(dsn, **settings) as target:
            events = [reading(n, n, now_ms - days * DAY_MS * (300 - n) // 300) for n in range(1, 301)]
            await target.write(batch_of([replace(one, device=f"d{one.offset % 10}") for one in events]))
        await keep_up(dsn, **settings)
        with psycopg.connect(self.dsn, autocommit=True) as connection:
            connection.execute("SET session_replication_role = replica")  # without the triggers
            connection.execute(f"CREATE TEMP TABLE seed AS SELECT *, ntile(10) OVER (ORDER BY event_time) FROM {table}")
            for part in range(1, 11):  # checkpoints keep the WAL as small as on a disk that fills over days
                parameters = {"part": part, "copies": count // 300 - 1, "payload": os.urandom(payload_bytes)}
                connection.execute(f"{COPY_ROWS[table]} FROM seed, {COPIES} ORDER BY event_time, n", parameters)
                connection.execute("CHECKPOINT")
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


@pytest.mark.parametrize(
    ("table", "count", "payload_bytes", "options"),
    [
        pytest.param("readings", 60_000, 1500, {}, id="small events"),
        pytest.param("readings", 1200, 100_000, {"days": 4}, id="large events of four days"),
        pytest.param("readings", 3900, 25_000, {"partition_tables": True}, id="partitions"),
        pytest.param("readings_samples", 600_000, 0, {}, id="values", marks=pytest.mark.long),
    ],
)
async def test_the_advised_retention_ends_the_pause(server, table, count, payload_bytes, options):
    await server.fill(table, count, payload_bytes, **options)
    advice = relief(await server.usage(), 0)
    assert list(advice.days) == ["events" if table == "readings" else "values"]
    settings = {f"{name}_retention_days": days for name, days in advice.days.items()}
    for _ in range(3):
        if server.disk.free_bytes < RESUME_BYTES:
            await keep_up(server.dsn, **settings)
    assert server.disk.free_bytes >= RESUME_BYTES
    assert row_count(server.dsn, table) >= count // 5


async def test_no_retention_is_advised_if_the_large_payloads_are_new(server):
    await server.fill("readings", 3000, 10)
    server.disk.make_room()
    query(server.dsn, "UPDATE readings SET payload = %s WHERE event_time > now() - interval '5h'", os.urandom(200_000))
    server.leave_free(RESUME_BYTES - MIB)
    assert relief(await server.usage(), 0) is None


async def test_a_role_that_may_not_request_a_checkpoint_deletes_a_part_after_each(server):
    dsn, counts = server.login(), [1200]
    await server.fill("readings", 1200, 100_000, dsn=dsn)
    while counts[-1] > 44:
        await keep_up(dsn, events_retention_days=1, database_dir=server.disk.path)
        counts.append(row_count(dsn))
        assert counts[-1] < counts[-2]
        assert server.disk.free_bytes > MARGIN_BYTES / 2
        query(server.dsn, "CHECKPOINT")
    assert len(counts) > 3


async def test_nothing_adds_to_the_wal_that_a_slot_holds_on_a_full_disk(server):
    await server.fill("readings", 1200, 20_000)
    server.disk.make_room()
    query(server.dsn, "SELECT pg_create_physical_replication_slot('standby', true)")
    query(server.dsn, WRITE_WAL.format(40))
    query(server.dsn, "CHECKPOINT")
    server.leave_free(MARGIN_BYTES * 9 // 20)
    await keep_up(server.dsn, events_retention_days=1)
    assert row_count(server.dsn) == 1200
    assert (await server.usage(server.login())).stores[-1].holder == "the replication slot standby"
    query(server.dsn, "SELECT pg_drop_replication_slot('standby')")
    await keep_up(server.dsn, events_retention_days=1)
    assert row_count(server.dsn) <= 44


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
