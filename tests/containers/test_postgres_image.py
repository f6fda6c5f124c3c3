"""The image `postgres`: its first start, its logins, and its starts after a kill and on the wrong data."""

from tests.containers.engine import DEADLINE_S, NAMES
from tests.support.waiting import wait_until

SOCKET = "--volume=socket:/var/run/postgresql"


def run(engine):
    return ("run", *engine.READ_ONLY, "--cap-drop=ALL", "--volume=data:/var/lib/postgresql")


def start(engine):
    engine.docker(*run(engine), SOCKET, "--detach", "--name=postgres", "--publish=5432:5432", "tidegate-postgres")
    engine.wait_until_healthy("postgres")


def psql(engine, query, login="user=postgres"):
    """Return the result or the error of a query from a container of the image `server`."""
    client = ("docker", "run", "--rm", SOCKET, "--entrypoint=psql", "tidegate-server")
    done = engine.run(*client, f"--dbname=dbname=postgres {login}", "-wqAtc", query, check=False)
    return (done.stdout + done.stderr).strip()


def on_volume(engine, script):
    return engine.docker(
        *run(engine), "--entrypoint=sh", "tidegate-postgres", "-ec", f"cd /var/lib/postgresql; {script}"
    )


def refusal(engine):
    done = engine.run("docker", *run(engine), "tidegate-postgres", check=False)
    assert done.returncode == 2
    return done.stderr


def test_the_database_survives_a_kill_and_trusts_only_the_superuser_on_the_socket(engine):
    on_volume(engine, "mkdir data.new; echo interrupted >data.new/PG_VERSION")
    start(engine)
    assert psql(engine, "SELECT current_setting('server_encoding'), current_setting('data_checksums')") == "UTF8|on"
    assert psql(engine, "CREATE USER sink PASSWORD 'secret'") == ""
    assert "another container runs PostgreSQL" in refusal(engine)

    engine.docker("kill", "postgres")
    engine.docker("rm", "--force", "postgres")
    assert "postmaster.pid" in on_volume(engine, "chmod g+rwxs data; ls data")
    start(engine)
    query = "SET jit_above_cost = 0; SELECT timezone('Europe/Berlin', to_timestamp(0))"
    assert psql(engine, query, f"host={NAMES[0]} user=sink password=secret") == "1970-01-01 01:00:00"
    assert "no password supplied" in psql(engine, query, "user=sink")
    assert "no password supplied" in psql(engine, query, f"host={NAMES[0]} user=postgres")

    engine.docker("exec", "--detach", "postgres", "psql", "-c", "SELECT pg_sleep(1000)")
    sleepers = "SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'PgSleep'"
    wait_until(lambda: psql(engine, sleepers) == "1", DEADLINE_S, "a client is connected")
    engine.docker("stop", f"--time={DEADLINE_S}", "postgres")
    assert engine.inspect("postgres")["State"]["ExitCode"] == 0


def test_data_that_the_server_cannot_open_is_refused_and_kept(engine):
    on_volume(engine, "mkdir data; echo precious >data/file")
    assert "is not empty, but has no file PG_VERSION" in refusal(engine)
    on_volume(engine, "echo 13 >data/PG_VERSION")
    assert "holds data of PostgreSQL 13" in refusal(engine)
    assert on_volume(engine, "cat data/*").split() == ["13", "precious"]
