"""Runs the recipes for Telegraf and Kafka Connect as printed: `make site-programs`.

The first run builds Telegraf with Go and fetches Kafka Connect with Maven, both into build/. InfluxDB is Debian's.
"""

import json
import subprocess
import time
from pathlib import Path
from urllib.error import URLError
from urllib.parse import urlencode

import pytest

from tests.interop.site_programs import installed, telegraf_with
from tests.sinks.rig import page, produce_reading, running_core, tidegate
from tests.support.apache_kafka import BRIEF
from tests.support.commits import RELEASES, checkout_path, parts_of
from tests.support.gateway import Gateway
from tests.support.markdown import programs_of
from tests.support.pages import get
from tests.support.peers import require_peer
from tests.support.ports import free_port, free_ports
from tests.support.processes import Process, accepts_connections
from tests.support.waiting import wait_until

DEADLINE_S = 300
TIME_MS = 1_700_000_000_123
PAYLOADS = (b'{"celsius": 71.3}', b"not JSON", b'{"celsius": 72.5}')

pytestmark = pytest.mark.timeout(1800)


@pytest.fixture
def core(tmp_path):
    """A core whose stream has two readings, with a payload between them that is not JSON."""
    with running_core(tmp_path) as core:
        for number, payload in enumerate(PAYLOADS):
            produce_reading(core, payload, TIME_MS + number)
        yield core


def through_telegraf(core, tmp_path):
    """Return the first two points that Telegraf writes from a core into InfluxDB."""
    telegraf = telegraf_with("kafka", "inputs.kafka_consumer", "outputs.influxdb", "parsers.json")
    port, backup_port = free_ports(2)
    (tmp_path / "influxdb.conf").write_text(
        f'reporting-disabled = true\nbind-address = "127.0.0.1:{backup_port}"\n[meta]\ndir = "{tmp_path}/meta"\n'
        f'[data]\ndir = "{tmp_path}/points"\nwal-dir = "{tmp_path}/wal"\n[http]\nbind-address = "127.0.0.1:{port}"\n'
    )
    addresses = {"127.0.0.1:9092": core, "127.0.0.1:8086": f"127.0.0.1:{port}"}
    text = page("data/influxdb", addresses)
    (tmp_path / "telegraf.conf").write_text(*programs_of(text, "toml"))

    def points():
        question = urlencode({"db": "sensors", "epoch": "ms", "q": "SELECT edge, topic, celsius FROM readings"})
        try:
            return json.loads(get(f"http://127.0.0.1:{port}/query?{question}"))["results"][0]["series"][0]["values"]
        except URLError, KeyError:
            return []

    with Process([require_peer("influxd"), "-config", str(tmp_path / "influxdb.conf")], tmp_path / "influxd.log"):
        wait_until(lambda: accepts_connections(port), DEADLINE_S, "InfluxDB listens")
        with Process([str(telegraf), "--config", str(tmp_path / "telegraf.conf")], tmp_path / "telegraf.log") as agent:
            wait_until(lambda: len(points()) >= 2 or not agent.running(), DEADLINE_S, "the points are in InfluxDB")
            return points()


def test_telegraf_writes_readings_into_influxdb(core, tmp_path):
    assert through_telegraf(core.address, tmp_path) == [
        [TIME_MS, "plant-7", "sensors/boiler", 71.3],
        [TIME_MS + 2, "plant-7", "sensors/boiler", 72.5],
    ]


def fetch_connect(home):
    pom = Path(__file__).with_name("kafka_connect") / "pom.xml"
    command = [require_peer("mvn"), "--quiet", "--batch-mode", "--file", pom, "dependency:copy-dependencies"]
    subprocess.check_call([*command, f"-DoutputDirectory={home}"])


def through_connect(core, tmp_path, monkeypatch):
    """Return the two lines that Kafka Connect writes from a core into a file. It must set one payload aside."""
    (tmp_path / "libs").symlink_to(installed("kafka-connect-4.4.0", fetch_connect))
    addresses = {"127.0.0.1:9092": core, "127.0.0.1:8083": f"127.0.0.1:{free_port()}"}
    text = page("data/kafka-connect", addresses)
    files = ("worker.properties", "sink.properties")
    for name, content in zip(files, programs_of(text, "properties"), strict=True):
        (tmp_path / name).write_text(content)
    monkeypatch.chdir(tmp_path)
    command = [require_peer("java"), *BRIEF, "-cp", "libs/*", "org.apache.kafka.connect.cli.ConnectStandalone", *files]

    def lines():
        return Path("readings.txt").read_text().split() if Path("readings.txt").exists() else []

    with Process(command, tmp_path / "connect.log") as worker:
        wait_until(lambda: len(lines()) >= 2 or not worker.running(), DEADLINE_S, "the readings are in the file")
        set_aside = tidegate("tail", "events-not-json", "--core", core, "--from", "earliest", "--count", "1")
        assert "not JSON" in set_aside.stdout
        return lines()


def test_kafka_connect_writes_readings_and_sets_other_payloads_aside(core, tmp_path, monkeypatch):
    assert through_connect(core.address, tmp_path, monkeypatch) == ["{celsius=71.3}", "{celsius=72.5}"]


def test_both_tools_get_the_same_from_a_gateway_of_the_previous_release(tmp_path, monkeypatch):
    seen = {}
    for name, source in (("released", RELEASES[-1].python_path()), ("today", checkout_path())):
        (folder := tmp_path / name).mkdir()
        with parts_of(source), Gateway(folder) as gateway:
            gateway.start("core", "bridge", "edge")
            boiler = gateway.site.client("boiler")
            for payload in PAYLOADS:
                boiler.say("sensors/boiler", payload)
                time.sleep(0.01)  # InfluxDB keeps one point for each millisecond
            gateway.site.wait_drained()
            points = [point[1:] for point in through_telegraf(gateway.address("core"), folder)]
            seen[name] = points, through_connect(gateway.address("core"), folder, monkeypatch)
    assert seen["released"] == seen["today"]
    assert [point[-1] for point in seen["today"][0]] == [71.3, 72.5]
