"""Runs the sinks' how-to pages as printed, with only the addresses replaced."""

import os
import subprocess
import sys
import time
from pathlib import Path

import pytest

from tests.sinks.rig import DEADLINE_S, event, minio, page, produce_reading
from tests.support.markdown import programs_of
from tests.support.peers import require_peer
from tests.support.ports import free_ports
from tests.support.postgres import PASSWORD, query
from tests.support.processes import mosquitto_broker
from tidegate_sinks.parquet.files import encode_file


@pytest.fixture(scope="module")
def addresses(core):
    produce_reading(core, b'{"celsius": 71.3}', round(time.time() * 1000))
    return {"127.0.0.1:9092": core.address}


def run(command, directory, **variables):
    environment = os.environ | variables | {"PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"}
    done = subprocess.run(
        command, cwd=directory, env=environment, capture_output=True, text=True, check=False, timeout=DEADLINE_S
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def assert_prints_what_the_page_shows(text, directory, **variables):
    printed = run(["bash", "-ec", *programs_of(text, "sh")], directory, **variables)
    assert " ".join(programs_of(text, "text")[0].split()) in " ".join(printed.split())


@pytest.mark.peer("postgres")
def test_the_postgres_page(addresses, postgres, tmp_path):
    query(postgres.dsn(), "CREATE DATABASE sensors")
    text = page("postgres", addresses | {"127.0.0.1:5432": f"127.0.0.1:{postgres.port}"})
    assert_prints_what_the_page_shows(text, tmp_path, PGPASSWORD=PASSWORD)
    dsn, (plot, report, gaps) = postgres.dsn("sensors"), programs_of(text, "sql")
    assert [row[1:] for row in query(dsn, plot)] == [("plant-7/boiler", 71.3)]
    assert query(dsn, report) == query(dsn, gaps) == []
    query(dsn, "INSERT INTO readings_complete VALUES ('plant-7', '{events}', now() + interval '1 hour')")
    assert [row[2] for row in query(dsn, report)] == [71.3]


@pytest.mark.peer("minio")
def test_the_parquet_page(addresses, tmp_path):
    odd = tmp_path / "archive/events/written=2026-01-01/odd.parquet"
    odd.parent.mkdir(parents=True)
    odd.write_bytes(encode_file([event(0, b'{"celsius": "unavailable"}')]))
    ports = free_ports(2)
    text = page("parquet", addresses | {"127.0.0.1:9000": f"127.0.0.1:{ports[0]}"})
    run(["bash", "-ec", *programs_of(text, "sh")], tmp_path)
    assert "71.3" in run([sys.executable, "-c", *programs_of(text)], tmp_path)
    (tmp_path / "s3.secret").write_text("correct-horse\n")
    with minio(tmp_path, *ports) as s3:
        s3.create_dir("sensors")
        run(["bash", "-ec", *programs_of(text, "bash")], tmp_path)
    assert list((tmp_path / "minio/sensors/archive/events").rglob("*.parquet"))


@pytest.mark.peer("mosquitto")
def test_the_mqtt_page(addresses, tmp_path):
    with mosquitto_broker(require_peer("mosquitto"), tmp_path) as port:
        assert_prints_what_the_page_shows(page("mqtt-sink", addresses | {"1885": str(port)}), tmp_path)
