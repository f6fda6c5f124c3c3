"""Tests `tidegate dev` with its database and the user's files, in unusual places and with mistakes."""

import os
import signal
import socket
import subprocess
import sys
from pathlib import Path

import psutil
import psycopg
import pytest

from tests.cli.commands.tidegate import in_process
from tests.e2e.dev_environment import Dev
from tests.support.ports import free_port
from tests.support.waiting import wait_until

pytestmark = pytest.mark.slow

RULE = '[[alarm]]\nname = "low"\ntopic = "tanks/+"\nbelow = 20\n'


def count(dev, what="count(*) FROM readings"):
    """Run a query with the command that `tidegate dev` has printed."""
    command = ["sh", "-c", f'{dev.status()["psql"]} -XAtc "$0"', f"SELECT {what}"]
    return int(subprocess.check_output(command, env=dev.environment, timeout=60))


def pid_of(dev, name):
    return next(part["pid"] for part in dev.status()["parts"] if part["name"] == name)


@pytest.mark.peer("psql")
@pytest.mark.timeout(600)
def test_a_database_under_a_long_path_survives_kills_ignores_the_users_variables_and_is_reset(tmp_path):
    directory = tmp_path / f"it's a {'long ' * 25}path"
    directory.mkdir(mode=0o700)
    (mappings := directory / "mappings.toml").write_text('[[mapping]]\ntopic = "#"\nignore = ["value"]\n')
    edges = []
    for name in ("postgres", "b", "c"):
        (file := directory / f"{name}.toml").write_text(f'id = "{name}"\nlisten = "127.0.0.1:{free_port()}"')
        edges += ["--edge", str(file)]
    with Dev(directory) as dev:
        dev.environment |= {"PGHOSTADDR": "127.0.0.1", "PGPORT": str(free_port()), "PGUSER": "somebody"}
        dev.start_and_wait("--postgres", "--mappings", str(mappings), *edges, "--devices", "6")
        assert dev.status()["psql"] in dev.output()
        assert dev.status()["psql"] in dev.command("status").stdout
        wait_until(lambda: count(dev, "count(DISTINCT edge) FROM readings") == 3, 60, "all sites have rows")
        assert count(dev, "count(*) FROM readings_fields WHERE field = 'value'") == 0
        assert psutil.Process(pid_of(dev, "postgres")).net_connections("tcp") == []

        os.kill(pid_of(dev, "postgres"), signal.SIGKILL)
        wait_until(lambda: "postgres is up again" in dev.output(), 60, "the database is restarted")
        stored = count(dev)
        wait_until(lambda: count(dev) > stored, 120, "the sink continues")
        dev.kill()
        wait_until(lambda: dev.pids() == [], 60, "the parts die with it")
        # After a container's restart, another process has the pid of the killed server.
        (dev.data_dir / "postgres/postmaster.pid").write_text(f"{os.getpid()}\n/\n0\n5432\n\n\n\nready\n")

        dev.start_and_wait("--postgres", *edges[:-2])
        assert "an earlier run stay offline, until --reset deletes all data: edge-c\n" in dev.output()
        assert count(dev) > stored
        assert count(dev, "count(*) - count(DISTINCT id) FROM readings") == 0
        with psycopg.connect(dev.status()["postgres"], autocommit=True):  # an open session does not delay the stop
            assert dev.interrupt() == 0
        assert "is shut down" in (dev.data_dir / "logs/postgres.log").read_text().splitlines()[-1]

        dev.start_and_wait("--postgres", "--reset", "--yes", "--no-devices")
        assert count(dev) == 0
        assert dev.interrupt() == 0


@pytest.mark.parametrize(
    ("words", "content", "error"),
    [
        ("--alarms file", RULE.replace("below", "belo"), "belo"),
        ("--alarms missing", "", "missing"),
        ("--mappings file", '[[mapping]]\ntopic = "a/#/b"', "file, mapping 1"),
        ("--edge file", 'id = "a/b"', "is not an edge id"),
        ("--edge file", 'id = "a"\nlisten = "127.0.0.1:0"', "listen has the port 0"),
        ("--edge file", "", "file: edge: id is missing"),
        ("--edge file --edge file", 'id = "a"', "both have the id a"),
        ("--edge file --mqtt-port 1", 'id = "a"', "set `listen` there"),
        ("--alarms data/alarms.toml", "", "--reset would delete data/alarms.toml"),
        ("--alarms file --core CLUSTER", RULE, "--alarms can't be used with a running cluster"),
        ("--postgres --core CLUSTER", "", "--postgres can't be used with a running cluster"),
        ("--postgres", "", "initdb is not installed"),
    ],
)
def test_a_mistake_is_reported_before_anything_is_deleted_or_started(tmp_path, monkeypatch, words, content, error):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setattr("tidegate_admin.recovery.backup.database.programs._FOLDERS", ())
    (tmp_path / "file").write_text(content)
    (data := tmp_path / "data").mkdir()
    for name in ("alarms.toml", "core.toml"):
        (data / name).touch()
    with socket.create_server(("127.0.0.1", 0)) as cluster:
        words = words.replace("CLUSTER", f"127.0.0.1:{cluster.getsockname()[1]}")
        result = in_process("dev", "--data-dir", "data", "--reset", "--yes", *words.split())
    assert (result.exit_code, error in result.stderr) == (2, True), result.stderr
    assert sorted(file.name for file in data.iterdir()) == ["alarms.toml", "core.toml"]


def test_a_taken_port_is_reported_before_the_reset(tmp_path):
    (kept := tmp_path / "core.toml").touch()
    with socket.create_server(("127.0.0.1", 0)) as other:
        port = str(other.getsockname()[1])
        result = in_process("dev", "--data-dir", str(tmp_path), "--reset", "--yes", "--mqtt-port", port)
    assert f"port {port} of 127.0.0.1 is taken" in result.stderr
    assert kept.exists()


@pytest.mark.peer("psql")
@pytest.mark.timeout(300)
def test_the_remap_that_the_commands_print_can_be_pasted(tmp_path):
    with Dev(tmp_path) as dev:

        def run(command):
            environment = dev.environment | {"TIDEGATE_DEV_DATA_DIR": str(dev.data_dir)}
            environment["PATH"] = f"{Path(sys.executable).parent}:{environment['PATH']}"
            return subprocess.run(["sh", "-c", command], env=environment, capture_output=True, text=True, check=False)

        dev.start_and_wait("--postgres", "--devices", "1")
        wait_until(lambda: count(dev) > 0, 60, "the sink has stored events")
        remap = run("tidegate mapping set '#' --ignore value").stderr.splitlines()[-1].strip()
        assert "--dsn" in remap
        assert (done := run(remap)).returncode == 0, done.stderr
