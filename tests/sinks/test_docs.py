"""Runs the sinks' pages as printed, without sudo and with the test's addresses."""

import os
import subprocess
import sys
import time
from pathlib import Path

import pytest

from tests.sinks.rig import DEADLINE_S, event, minio, page, produce_reading
from tests.support.markdown import manual, programs_of
from tests.support.peers import require_peer
from tests.support.ports import free_ports
from tests.support.postgres import PASSWORD, query, row_count
from tests.support.processes import mosquitto_broker
from tests.support.server import Machine
from tests.support.waiting import wait_until
from tidegate_sinks.parquet.files import encode_file
from tidegate_sinks.postgres.retention.guard import consequence

POSTGRES_PAGES = (
    "data/postgres",
    "data/grafana",
    "data/missing-data",
    "data/remap",
    "data/reload",
    "data/retention",
    "reference/postgres-administration",
)


@pytest.fixture(scope="module")
def reading(core):
    produce_reading(core, b'{"celsius": 71.3}', round(time.time() * 1000))


@pytest.fixture
def server(core, reading, tmp_path):
    """A machine whose current context is the core."""
    with Machine(tmp_path) as server:
        server.must("context", "add", "gateway", "--core", core.address)
        yield server


def run(server, *command):
    path = f"{Path(sys.executable).parent}:{server.env['PATH']}"
    environment = os.environ | server.env | {"PATH": path}
    done = subprocess.run(
        command, cwd=server.home, env=environment, capture_output=True, text=True, check=False, timeout=DEADLINE_S
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def shell(server, block):
    return run(server, "bash", "-ec", block.replace("sudo ", ""))


def assert_shown(printed, text):
    (shown,) = programs_of(text, "text")
    assert " ".join(shown.split()) in " ".join(printed.split())


@pytest.mark.peer("postgres")
def test_the_postgres_pages(server, postgres):
    query(postgres.dsn(), "CREATE DATABASE sensors")
    server.etc.mkdir(parents=True, exist_ok=True)
    (server.etc / "postgres.password").write_text(PASSWORD)
    addresses = {"@127.0.0.1/": f"@127.0.0.1:{postgres.port}/", "/etc/tidegate": str(server.etc)}
    text = "\n".join(page(name, addresses) for name in POSTGRES_PAGES)
    text += manual("data/completeness", "Report only on complete hours")
    text = text.replace("-iu postgres psql sensors", f"psql {postgres.dsn('sensors')}")
    # tests/machines runs --create-database.
    _, psql, install, dashboards, remap, reload, retention, confirmation, schema = programs_of(text, "sh")
    dsn = postgres.dsn("sensors")
    gaps, problems, report = programs_of(text, "sql")
    shell(server, f"{install.strip()} --set metrics_listen=127.0.0.1:0")
    wait_until(lambda: row_count(dsn, "readings_fields"), DEADLINE_S, "the reading is in the database")
    printed = [shell(server, psql), shell(server, remap)]
    *outputs, question = programs_of(text, "text")
    assert consequence("values", 36, "1,587") in question  # test_postgres_retention.py answers it at a terminal
    for output, shown in zip(printed, outputs, strict=True):
        assert " ".join(shown.split()) in " ".join(output.split())
    shell(server, dashboards)
    assert (server.home / "dashboards/readings.json").exists()
    query(dsn, "TRUNCATE readings_samples")
    shell(server, reload)
    assert row_count(dsn, "readings_fields") == 1
    shell(server, retention)
    shell(server, confirmation)
    assert "grafana" in shell(server, schema)
    server.kill()
    assert query(dsn, report) == query(dsn, gaps) == query(dsn, problems) == []
    query(dsn, "INSERT INTO readings_complete VALUES ('plant-7', '{events}', now() + interval '1 hour')")
    assert [row[2] for row in query(dsn, report)] == [71.3]


@pytest.mark.peer("minio")
def test_the_parquet_page(server, tmp_path):
    odd = server.home / "archive/events/written=2026-01-01/odd.parquet"
    odd.parent.mkdir(parents=True)
    odd.write_bytes(encode_file([event(0, b'{"celsius": "unavailable"}')]))
    ports = free_ports(2)
    text = page("data/parquet", {"127.0.0.1:9000": f"127.0.0.1:{ports[0]}"})
    to_folder, to_s3 = programs_of(text, "sh")
    shell(server, to_folder)
    assert "71.3" in run(server, sys.executable, "-c", *programs_of(text))
    (server.home / "s3.secret").write_text("correct-horse\n")
    with minio(tmp_path, *ports) as s3:
        s3.create_dir("sensors")
        shell(server, to_s3)
    assert list((tmp_path / "minio/sensors/archive/events").rglob("*.parquet"))


@pytest.mark.peer("mosquitto")
def test_the_mqtt_page(server, tmp_path):
    with mosquitto_broker(require_peer("mosquitto"), tmp_path) as port:
        text = page("data/republish", {"1885": str(port)})
        assert_shown(shell(server, *programs_of(text, "sh")), text)
