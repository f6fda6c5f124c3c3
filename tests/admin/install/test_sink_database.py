"""`--create-database` in a real PostgreSQL that is in SQL_ASCII, has an unusual port, and logs every statement."""

import stat
import tempfile
from pathlib import Path

import pytest

from tests.support.postgres import Postgres, query
from tidegate_admin.install.server.layout import ServerLayout
from tidegate_admin.install.sink import install_sink
from tidegate_admin.recovery.backup.database import targets
from tidegate_admin.recovery.backup.database.programs import Client
from tidegate_wire.errors import TidegateError

pytestmark = [pytest.mark.slow, pytest.mark.peer("postgres")]


@pytest.fixture(scope="module")
def postgres():
    """As in the gateway's containers, the superuser `postgres` is trusted on the socket."""
    with tempfile.TemporaryDirectory() as folder, pytest.MonkeyPatch.context() as patch:
        Path(folder).chmod(0o777)
        (rules := Path(folder, "hba")).write_text("local all postgres trust\nhost all all all scram-sha-256\n")
        patch.setattr(targets, "_SOCKETS", folder)
        patch.setenv(targets.HOST_VARIABLE, "localhost")
        options = ("--fsync=off", "--log_statement=all", "--log_min_duration_statement=0", f"--hba_file={rules}")
        with Postgres("-k", folder, *options, encoding="SQL_ASCII") as postgres:
            query(postgres.dsn(), "CREATE USER postgres SUPERUSER")
            sql("ALTER ROLE tidegate RENAME TO founder", postgres)
            yield postgres


def sql(script, postgres):
    return targets.administrator(str(postgres.port)).execute(script).strip()


def install(root, name="sink-postgres", **given):
    sink = ServerLayout(root).installation(name)
    notices = install_sink(sink, {"core": "127.0.0.1:1", **given}, create_database=True)
    return "\n".join(one.text for one in notices)


def as_sink(root, script, name="sink-postgres"):
    target = targets.Target.of(ServerLayout(root), name)
    return Client(parameters=target.parameters, password=target.password).execute(script).strip()


def test_two_sinks_get_databases_and_share_a_secret_password(postgres, tmp_path):
    printed = install(tmp_path)
    assert f"psql -U postgres -p {postgres.port} sensors -c" in printed
    password = (file := tmp_path / "etc/tidegate/postgres-tidegate.password").read_text()
    assert "created" not in install(tmp_path)
    assert "created the database sensors_archive" in install(tmp_path, "sink-postgres_archive")
    assert (file.read_text(), stat.S_IMODE(file.stat().st_mode)) == (password, 0o600)
    file.unlink()
    assert "now has the password" in install(tmp_path)
    for name in ("sink-postgres", "sink-postgres_archive"):
        assert as_sink(tmp_path, "CREATE TABLE public.own (); SHOW server_encoding", name) == "UTF8"
    public = postgres.log() + printed + file.with_name("sink-postgres.toml").read_text()
    assert [one in public for one in ("CREATE DATABASE", password.strip(), "SCRAM-SHA-256$")] == [True, False, False]


@pytest.mark.parametrize("step", ["ROLE", "DATABASE"])
def test_an_interrupted_command_can_be_repeated(postgres, tmp_path, monkeypatch, step):
    dsn, execute = f"postgresql://{step}%2F%22%C3%BC@127.0.0.1:{postgres.port}/{step}'s", Client.execute

    def interrupted(client, script):
        if f"CREATE {step}" in script:
            raise KeyboardInterrupt
        return execute(client, script)

    monkeypatch.setattr(Client, "execute", interrupted)
    with pytest.raises(KeyboardInterrupt):
        install(tmp_path, dsn=dsn)
    monkeypatch.setattr(Client, "execute", execute)
    install(tmp_path, dsn=dsn)
    assert as_sink(tmp_path, "SELECT user, current_database()") == f"{step}/\"ü|{step}'s"


def test_what_somebody_else_made_stays_as_it_is(postgres, tmp_path):
    sql("CREATE USER ann PASSWORD 'hers'; CREATE DATABASE erp TEMPLATE template0 ENCODING UTF8", postgres)
    state = "SELECT rolname, rolpassword FROM pg_authid; SELECT datname, datdba FROM pg_database"
    before, server = sql(state, postgres), f"127.0.0.1:{postgres.port}"
    for given, error in (
        ({"dsn": f"postgresql://ann@{server}/new"}, "the role ann already exists"),
        ({"dsn": f"postgresql://ann:wrong@{server}/new"}, "the role ann already exists"),
        ({"dsn": f"postgresql://ann:hers@{server}/erp"}, "belongs to postgres"),
        ({"dsn": f"postgresql://new@{server}/postgres"}, "already exists in SQL_ASCII"),
        ({"dsn": f"postgresql://new@{server}/new", "tabel": "x"}, "did you mean table"),
        ({"dsn": f"postgresql://new@{server},{server}/new"}, "needs a PostgreSQL server on this machine"),
        ({"dsn": "postgresql://new@127.0.0.1:1/new"}, "local PostgreSQL at port 1"),
    ):
        with pytest.raises(TidegateError, match=error):
            install(tmp_path, **given)
    assert (sql(state, postgres), list(tmp_path.glob("etc/tidegate/*"))) == (before, [])
    install(tmp_path, dsn=f"postgresql://ann:hers@{server}/new")
    assert as_sink(tmp_path, "CREATE TABLE public.own (); SELECT user") == "ann"


def test_the_declared_host_is_the_local_server(postgres, tmp_path, monkeypatch):
    monkeypatch.setenv(targets.HOST_VARIABLE, "192.0.2.1")
    sink = ServerLayout(tmp_path).installation("sink-postgres")
    install_sink(sink, {"core": "127.0.0.1:1", "dsn": f"postgresql://tidegate@192.0.2.1:{postgres.port}/sensors"})
    target = targets.Target.of(ServerLayout(tmp_path), "sink-postgres")
    assert (target.is_local, target.as_administrator().is_superuser, targets.administrator("1")) == (True, True, None)
