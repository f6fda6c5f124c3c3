"""A server's backup holds the sink's database, in a real PostgreSQL. No service of the gateway runs here."""

# ruff: noqa: F811 # the fixtures are imported

import os
import shutil
import signal
from contextlib import suppress
from itertools import count

import pytest

from tests.admin.install.server_files import alerts, folder, new, server  # noqa: F401 # fixtures
from tests.admin.recovery.sinks import install
from tests.support.killing import killed_at_end, killed_midway
from tests.support.postgres import PASSWORD, Postgres, pgbouncer, query, row_count
from tests.support.tmpfs import small_disk
from tidegate_admin.install.server.layout import ServerLayout
from tidegate_admin.recovery.backup.database.dumping import dump_databases
from tidegate_admin.recovery.backup.database.dumps import dumps_for
from tidegate_admin.recovery.backup.database.loading import plan_load
from tidegate_admin.recovery.backup.folder import find_backup
from tidegate_admin.recovery.backup.report import backup_report
from tidegate_admin.trust.contexts.store import ContextFile
from tidegate_wire.errors import TidegateError

pytestmark = [pytest.mark.slow, pytest.mark.peer("postgres")]

LEFT_OUT = "database of sink-postgres"
_NUMBERS = count(1)


@pytest.fixture(scope="module")
def postgres():
    with Postgres("--fsync=off") as postgres:
        yield postgres


class Database:
    """It belongs to an ordinary role, and has a reader."""

    def __init__(self, postgres):
        self.name = f"Sensors-{next(_NUMBERS)}"
        self.admin, self.dsn = postgres.dsn(), postgres.dsn(self.name)
        self.of_owner, self.of_reader = (self.dsn.replace("tidegate:", f"{self.name}{end}:") for end in ("", "r"))
        for role in (self.name, f"{self.name}r"):
            query(self.admin, f"""CREATE USER "{role}" PASSWORD '{PASSWORD}'""")
        self.create(100)
        query(self.dsn, f'GRANT SELECT ON readings TO "{self.name}r"')
        query(self.dsn, f"""ALTER DATABASE "{self.name}" SET timezone = 'Asia/Tokyo'""")

    def create(self, rows=None):
        query(self.admin, f'CREATE DATABASE "{self.name}" OWNER "{self.name}"')
        if rows is not None:
            query(self.of_owner, "CREATE TABLE readings (payload text, receive_time timestamptz DEFAULT now())")
            query(self.of_owner, "CREATE TABLE readings_offsets ()")
            self.add(rows)

    def add(self, rows):
        query(self.dsn, "INSERT INTO readings SELECT md5(random()::text) FROM generate_series(1, %s::int)", rows)

    def drop(self):
        query(self.admin, f'DROP DATABASE "{self.name}" WITH (FORCE)')


@pytest.fixture
def database(postgres, server):
    database = Database(postgres)
    install(server, database.dsn)
    return database


def test_the_database_returns_with_its_roles_grants_and_settings(server, database, folder, new, monkeypatch):
    install(server, database.dsn, "sink-postgres_archive", table="archive")
    assert server.must("server", "backup", folder).stderr.count(f"the PostgreSQL database {database.name}") == 1
    assert ([one for one in folder.rglob("*") if one.stat().st_mode & 0o077], alerts(server, monkeypatch)) == ([], [])
    database.drop()
    query(database.admin, f'DROP ROLE "{database.name}", "{database.name}r"')
    query(database.admin, "ALTER ROLE tidegate CONNECTION LIMIT 77")
    assert "warning" not in new.must("server", "restore", folder).stderr
    assert (row_count(database.of_reader), query(database.dsn, "SHOW timezone")) == (100, [("Asia/Tokyo",)])
    query(database.of_owner, "ALTER TABLE readings ADD unit text; CREATE TABLE further ()")
    assert query(database.admin, "SELECT rolconnlimit FROM pg_roles WHERE rolname = user") == [(77,)]


@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGTERM], ids=lambda number: number.name)
def test_a_killed_pg_dump_leaves_no_dump_and_the_backup_says_so(server, database, folder, number, monkeypatch):
    database.add(50_000)  # the dump fills the pipe, so pg_dump can't finish before the signal
    with killed_midway("pg_dump", number):
        done = server.run("server", "backup", folder)
    assert (f"the dump of {database.name} failed" in done.stderr, [*folder.rglob("database.dump")]) == (True, [])
    assert alerts(server, monkeypatch)


def test_no_dump_counts_whichever_of_its_programs_is_killed(server, database, tmp_path):
    layout = ServerLayout(server.root)
    for first in count(1):
        (backup := tmp_path / f"backup-{first}").mkdir()
        with killed_at_end(
            lambda call, words, first=first: call == first or (call > first and words[0].endswith("pg_dump"))
        ) as killed:
            coverage = dump_databases(layout, ["sink-postgres"], backup, 10**9)["sink-postgres"]
        assert (coverage.is_failure, any(backup.iterdir())) == (bool(killed), not killed), killed
        if not killed:
            break
    assert first > 5


def test_no_restore_succeeds_whichever_of_its_programs_is_killed(server, database, folder):
    query(database.dsn, "CREATE MATERIALIZED VIEW report AS SELECT count(*) FROM readings")
    server.must("server", "backup", folder)
    layout, (dump,) = ServerLayout(server.root), dumps_for(find_backup(folder))
    programs = set()
    for number in count(1):
        with killed_at_end(lambda call, _, number=number: call == number) as killed, suppress(TidegateError):
            plan_load(layout, dump, ["sink-postgres"], replace=True).run()
            assert not killed, "the restore has succeeded"
            break
        assert killed, "the restore has failed by itself"
        programs.update(killed)
        assert row_count(database.dsn) == 100, f"the database is gone after call {number}"
    assert (programs, query(database.dsn, "TABLE report")) == ({"psql", "pg_restore"}, [(100,)])


def test_the_readings_of_a_sink_that_was_uninstalled_since_return_too(server, database, folder, new):
    server.must("server", "backup", folder)
    server.must("sink", "postgres", "uninstall")
    database.drop()
    new.must("server", "restore", folder)
    assert (row_count(database.dsn), ServerLayout(new.root).installed()) == (100, ["bridge"])


def test_a_users_view_costs_no_reading_and_a_failed_load_keeps_the_present_database(server, database, folder):
    restore = ("server", "restore", folder, "--only-database", "--replace")
    body = "BEGIN RETURN (SELECT count(*) FROM readings); END"
    query(database.dsn, f"CREATE FUNCTION total() RETURNS int LANGUAGE plpgsql AS '{body}'")
    query(database.dsn, "CREATE MATERIALIZED VIEW report AS SELECT total()")
    query(database.dsn, "CREATE MATERIALIZED VIEW broken AS SELECT 1 / (total() - 101)")
    database.add(1)
    server.must("server", "backup", folder)
    assert "public.broken" in server.must(*restore).stderr
    assert query(database.dsn, "TABLE report") == [(101,)]

    query(database.dsn, "CREATE TABLE own (n int CHECK (total() > 0)); INSERT INTO own VALUES (1); TRUNCATE readings")
    assert "has lost rows of readings since" in server.must("server", "backup", folder, "--keep=1").stderr
    database.add(7)
    assert ("it stays as it was" in server.run(*restore).stderr, row_count(database.dsn)) == (True, 7)


def test_the_backup_from_before_a_table_was_emptied_stays_until_its_events_are_back(
    server, database, folder, monkeypatch
):
    def back_up():
        return "has lost rows" in server.must("server", "backup", folder, "--keep=1").stderr, len([*folder.glob("*Z")])

    assert back_up() == (False, 1)
    complete = find_backup(folder).path
    query(database.dsn, "TRUNCATE readings")
    assert (back_up(), alerts(server, monkeypatch)) == ((True, 2), [])
    (note,) = backup_report(ContextFile.of_machine().read().contexts["localhost"]).notes(0)
    assert str(complete) in note
    server.must("server", "restore", complete, "--only-database", "--replace")
    assert (back_up(), row_count(database.dsn)) == ((False, 1), 100)


def test_a_backup_stays_while_a_table_lacks_rows_that_have_not_expired(server, database, folder):
    def back_up():
        printed = server.must("server", "backup", folder, "--keep=1").stderr
        return printed.partition("has lost rows of ")[2].partition(" since")[0], len([*folder.glob("*Z")])

    columns = {"readings": "receive_time", "readings_values": "receive_time", "readings_hours": "first_received"}
    for table, column in columns.items():
        query(database.dsn, f"CREATE TABLE IF NOT EXISTS {table} ({column} timestamptz)")
        query(database.dsn, f"INSERT INTO {table} ({column}) SELECT now() - interval '1h' * generate_series(0, 720)")
    assert back_up() == ("", 1)
    for (table, column), days in zip(columns.items(), (5, 10, 15), strict=True):
        query(database.dsn, f"DELETE FROM {table} WHERE {column} < now() - interval '{24 * days} hours'")
    assert back_up() == ("readings, readings_values, readings_hours", 2)
    install(server, database.dsn, events_retention_days="5", values_retention_days="10", hourly_retention_days="15")
    assert back_up() == ("", 1)


def test_a_role_that_is_no_superuser_restores_into_an_empty_database(server, database, folder, new):
    install(server, database.of_owner)
    server.must("server", "backup", folder)
    database.drop()
    failed = new.run("server", "restore", folder)
    assert (failed.returncode, "--only-database" in failed.stderr) == (4, True)
    database.create()
    assert "grant other roles' rights again" in new.must("server", "restore", folder, "--only-database").stderr
    assert row_count(database.of_owner) == 100


def test_a_database_with_readings_is_only_set_aside_on_request(server, database, folder, new, postgres):
    server.must("server", "backup", folder, "--keep=1")
    complete = find_backup(folder).path
    database.add(5)
    assert "has survived" in server.must("server", "restore", folder, "--replace").stderr
    assert row_count(database.dsn) == 105

    database.drop()
    database.create(0)
    assert ("it is not empty either" in new.run("server", "restore", folder).stderr, new.installed()) == (True, {})
    database.add(3)
    assert "already has readings" in new.must("server", "restore", folder).stderr
    assert "--keep leaves that backup alone" in server.must("server", "backup", folder, "--keep=1").stderr
    assert server.run("server", "restore", complete, "--only-database").returncode == 4
    server.must("server", "restore", complete, "--only-database", "--replace")
    assert (row_count(database.dsn), row_count(postgres.dsn(f"{database.name}_replaced_1"))) == (100, 3)


def test_a_restore_without_postgresql_or_with_a_damaged_dump_changes_nothing(server, database, folder, new, postgres):
    def refusal(*options):
        done = new.run("server", "restore", folder, *options)
        assert (done.returncode > 1, new.installed()) == (True, {}), done.stderr
        return done.stderr

    server.must("server", "backup", folder)
    database.drop()
    postgres.kill()
    try:
        assert "apt install postgresql" in refusal()
    finally:
        postgres.start()
    (archive,) = folder.glob("*/*/database.dump")
    archive.write_bytes(archive.read_bytes()[:-10])
    assert all("database.dump is missing or damaged" in refusal(*options) for options in ((), ["--check"]))
    shutil.rmtree(archive.parent)
    assert "no longer has the database" in refusal("--check")
    new.must("server", "restore", folder, "--without-database")


def test_dumps_give_way_to_each_other_and_never_fill_the_disk(server, database, new, tmp_path, monkeypatch):
    with small_disk(tmp_path, 8_000_000) as disk:
        folder = disk.path / "backups"
        database.add(50_000)  # about 1 MB
        for _ in range(3):
            server.must("server", "backup", folder, "--keep=3")
        oldest, *_ = backups = sorted(folder.glob("*Z"))
        assert [(one / "database-1").exists() for one in backups] == [False, True, True]
        assert f"{backups[1]}/database-1" in server.must("server", "restore", oldest, "--check").stderr

        database.add(150_000)
        for _ in range(2):
            assert "that the backups' disk can spare" in server.must("server", "backup", folder, "--keep=2").stderr
        assert (alerts(server, monkeypatch), disk.free_bytes > 6_000_000) == ([LEFT_OUT], True)
        database.drop()
        assert "before this backup" in new.must("server", "restore", folder).stderr
        assert row_count(database.dsn) == 50_100


def test_a_database_that_is_left_out_is_named_until_it_is_declared(server, folder, monkeypatch):
    def named():
        server.must("context", "list")
        found = alerts(server, monkeypatch)
        return found, " ".join(backup_report(ContextFile.of_machine().read().contexts["localhost"]).notes(0))

    server.must("server", "backup", folder)
    install(server, remote := "postgresql://tidegate:secret@192.0.2.1/sensors")  # nothing connects to it
    assert "not been dumped yet" in named()[1]
    printed = server.must("server", "backup", folder).stderr
    assert ("sensors at 192.0.2.1 is on another machine" in printed, "secret" in printed) == (True, False)
    assert (named()[0], "--set backed_up_elsewhere=true" in named()[1]) == ([], True)
    install(server, f"host={server.home} dbname=sensors")
    server.must("server", "backup", folder)
    assert named() == ([LEFT_OUT], "")
    if os.geteuid() == 0:
        assert "could not be dumped" in server.run("server", "restore", folder, "--drill").stderr
    install(server, remote, backed_up_elsewhere="true")
    assert named() == ([], "")
    assert "PostgreSQL" not in server.must("server", "backup", folder).stderr


@pytest.mark.peer("pgbouncer")
def test_a_dump_goes_past_a_pooler_and_leaves_its_sessions_alone(server, database, new, postgres, tmp_path):
    with pgbouncer(postgres, database.dsn, tmp_path) as pooled:
        install(server, pooled)
        server.must("server", "backup", tmp_path / "backups")
        assert row_count(pooled) == 100
    database.drop()
    new.must("server", "restore", tmp_path / "backups")
    assert row_count(database.dsn) == 100
