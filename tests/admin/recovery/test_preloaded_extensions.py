"""A drill and a restore of a database whose extensions must be preloaded, with the real pg_cron and pgaudit."""

# ruff: noqa: F811 # the fixtures are imported

import json
import os
import tempfile
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.admin.install.server_files import folder, new, server  # noqa: F401 # fixtures
from tests.admin.recovery.sinks import install
from tests.machines.roots import run, unpacked_root
from tests.support.postgres import Postgres, query, row_count
from tests.support.server import PATIENCE_S, Machine
from tests.support.waiting import wait_until
from tidegate_admin.recovery.backup.folder import digest_of

pytestmark = [pytest.mark.slow, pytest.mark.peer("postgres"), pytest.mark.timeout(900)]

EXTENSIONS = ("pg_stat_statements", "pg_cron", "pgaudit")
LIBRARIES = "auto_explain, pg_stat_statements, $libdir/pg_cron, pgaudit"
both_formats = pytest.mark.parametrize("is_recorded", [True, False], ids=["recorded", "as-in-0.5.0"])


def configure(postgres, libraries, *, cron_database="sensors"):
    options = [f"--shared_preload_libraries={libraries}", f"--cron.database_name={cron_database}"]
    postgres.restart("--fsync=off", "--cron.use_background_workers=on", *options)


@contextmanager
def database_with_extensions():
    with Postgres() as postgres:
        postgres.require_extensions(*EXTENSIONS)
        query(postgres.dsn(), "CREATE DATABASE sensors")
        configure(postgres, LIBRARIES)
        for name in EXTENSIONS:
            query(postgres.dsn("sensors"), f"CREATE EXTENSION {name}")
        yield postgres


@pytest.fixture
def postgres(server):
    with database_with_extensions() as postgres:
        dsn = postgres.dsn("sensors")
        query(dsn, "CREATE TABLE readings AS SELECT now() AS receive_time FROM generate_series(1, 100)")
        query(dsn, "CREATE TABLE readings_offsets (); SELECT cron.schedule('nightly', '0 3 * * *', 'ANALYZE')")
        install(server, dsn)
        yield postgres


def change_record(backups, change):
    (file,) = backups.glob("*/*/database.json")
    values = json.loads(file.read_bytes())
    del values["sha256"]
    change(values)
    file.write_text(json.dumps(values | {"sha256": digest_of(values)}))


def forget_preloading(values):
    values.pop("preloaded", None)
    values.pop("database_settings", None)


def lose_database(postgres):
    query(postgres.dsn(), "DROP DATABASE sensors WITH (FORCE)")


def refusal(machine, backups, postgres):
    done = machine.run("server", "restore", backups)
    databases = query(postgres.dsn(), "SELECT FROM pg_database WHERE datname LIKE 'sensors%'")
    assert (done.returncode, machine.installed(), databases) == (4, {}, []), done.stderr
    return done.stderr


def has_scheduler(postgres):
    return bool(query(postgres.dsn(), "SELECT 1 FROM pg_stat_activity WHERE backend_type = 'pg_cron launcher'"))


@both_formats
def test_a_restore_changes_nothing_until_the_server_is_prepared_as_it_says(server, postgres, folder, new, is_recorded):
    server.must("server", "backup", folder)
    if not is_recorded:
        change_record(folder, forget_preloading)
    lose_database(postgres)
    configure(postgres, "passwordcheck", cron_database="postgres")
    printed = refusal(new, folder, postgres)
    libraries = (
        "passwordcheck, pg_stat_statements, pg_cron, pgaudit" if is_recorded else "passwordcheck, pg_cron, pgaudit"
    )
    assert f"shared_preload_libraries = '{libraries}'" in printed
    assert ("cron.database_name = 'sensors'" in printed) == is_recorded

    configure(postgres, libraries, cron_database="postgres")
    printed = refusal(new, folder, postgres)
    assert ("cron.database_name = 'sensors'" in printed, "shared_preload_libraries" in printed) == (True, False)

    configure(postgres, libraries)
    printed = new.must("server", "restore", folder).stderr
    assert ("warning" in printed, "auto_explain" in printed) == (False, is_recorded), printed
    dsn = postgres.dsn("sensors")
    assert (row_count(dsn), query(dsn, "SELECT jobname FROM cron.job")) == (100, [("nightly",)])
    wait_until(lambda: has_scheduler(postgres), PATIENCE_S, "pg_cron runs")


def test_one_refusal_has_all_that_a_bare_server_lacks(server, postgres, folder, new):
    server.must("server", "backup", folder)
    change_record(folder, lambda values: values["extensions"].update(absent="1.0", other="2.0"))
    lose_database(postgres)
    configure(postgres, "", cron_database="postgres")
    printed = refusal(new, folder, postgres)
    for words in ("absent 1.0", "other 2.0", "pg_cron, pgaudit'", "cron.database_name", "--without-database"):
        assert words in printed


def test_an_extension_that_can_be_created_without_its_library_delays_no_reading(server, postgres, folder, new):
    server.must("server", "backup", folder)
    lose_database(postgres)
    configure(postgres, "pg_cron, pgaudit")
    printed = new.must("server", "restore", folder).stderr
    assert "shared_preload_libraries = 'pg_cron, pgaudit, pg_stat_statements'" in printed
    assert row_count(postgres.dsn("sensors")) == 100


def test_the_scheduler_of_a_replaced_database_runs_again_or_is_reported(server, postgres, folder):
    server.must("server", "backup", folder)
    query(dsn := postgres.dsn("sensors"), "DELETE FROM readings")
    printed = server.must("server", "restore", folder, "--only-database", "--replace").stderr
    assert (row_count(dsn), row_count(dsn, "cron.job")) == (100, 1)
    assert has_scheduler(postgres) != ("pg_cron launcher" in printed), printed


@pytest.mark.long
@pytest.mark.skipif(os.geteuid() != 0, reason="running another Debian's PostgreSQL needs root")
def test_the_jobs_return_on_debian_13_whose_pg_cron_demands_another_schema(server, postgres, folder, new):
    server.must("server", "backup", folder)
    postgres.kill()
    packages = ["postgresql-17-cron", "postgresql-17-pgaudit", "util-linux", "dash", "libc-bin"]
    later = Postgres("--jit=off", system=unpacked_root(13, run("dpkg", "--print-architecture"), packages))
    later.port = postgres.port
    with later:
        assert "cron.database_name = 'sensors'" in refusal(new, folder, later)
        configure(later, LIBRARIES)
        new.must("server", "restore", folder)
        assert (row_count(later.dsn("sensors")), row_count(later.dsn("sensors"), "cron.job")) == (100, 1)


@pytest.mark.skipif(os.geteuid() != 0, reason="a drill needs root")
@both_formats
def test_a_drill_restores_the_extensions_and_starts_no_background_worker(tmp_path, is_recorded):
    with (
        database_with_extensions() as postgres,
        Machine(tmp_path / "server") as server,
        tempfile.TemporaryDirectory() as outside,
    ):
        dsn, backups = postgres.dsn("sensors"), tmp_path / "backups"
        server.must(*server.server_install())
        server.must("sink", "postgres", "install", f"--set=dsn={dsn}")
        wait_until(lambda: query(dsn, "SELECT to_regclass('readings')")[0][0], PATIENCE_S, "the sink has its table")
        # A restore refreshes this view last, so the view reports what the drill's server runs with the jobs in place.
        (report := Path(outside, "workers")).parent.chmod(0o777)
        workers = "SELECT backend_type FROM pg_stat_activity WHERE backend_type ~ 'cron'"
        copy = f"PERFORM pg_sleep(2); COPY ({workers}) TO '{report}'"
        query(dsn, f"CREATE FUNCTION report() RETURNS int LANGUAGE plpgsql AS $$BEGIN {copy}; RETURN 1; END$$")
        query(dsn, "CREATE MATERIALIZED VIEW workers AS SELECT report()")
        query(dsn, "SELECT cron.schedule('* * * * *', 'SELECT 1')")
        assert "pg_cron launcher" in report.read_text()
        report.unlink()
        server.must("server", "backup", backups)
        if not is_recorded:
            change_record(backups, forget_preloading)
        printed = server.must("server", "restore", backups, "--drill").stderr
        assert ("has continued in the restored database" in printed, "warning" in printed) == (True, False), printed
        assert report.read_text() == ""
