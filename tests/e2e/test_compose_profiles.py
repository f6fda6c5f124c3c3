"""Tests the profiles of compose.yaml, with Docker Compose and Apache Kafka's jars, but without a container engine."""

import json
import os
import re
import subprocess
from contextlib import ExitStack
from pathlib import Path

import pytest
import yaml
from paho.mqtt import publish

from tests.support.apache_kafka import DOWNLOAD_TIMEOUT_S, POM, RECOVERY_TIMEOUT_S, java_command, kafka_jars
from tests.support.netns import Network
from tests.support.peers import require_peer
from tests.support.processes import Process, TidegatePart
from tests.support.waiting import wait_until
from tidegate_devtools.local.apache_kafka import safe_settings
from tidegate_devtools.local.processes import TIDEGATE

COMPOSE_FILE = Path(__file__).parents[2] / "compose.yaml"
BUILT_IN = {"core", "bridge", "broker", "edge"}
NODES = ("kafka-1", "kafka-2", "kafka-3")
ON_KAFKA = (*NODES, "bridge-kafka", "edge-kafka")


def run(*command, **options):
    done = subprocess.run(command, capture_output=True, text=True, check=False, timeout=RECOVERY_TIMEOUT_S, **options)
    assert done.returncode == 0, f"{command}\n{done.stdout[-3000:]}\n{done.stderr[-3000:]}"
    return done.stdout


@pytest.mark.peer("docker-compose")
@pytest.mark.parametrize(
    ("profile", "expected"),
    [
        (None, BUILT_IN),
        ("core", BUILT_IN),
        ("postgres", {*BUILT_IN, "postgres", "sink-postgres"}),
        ("parquet", {*BUILT_IN, "sink-parquet"}),
        ("mqtt", {*BUILT_IN, "sink-mqtt"}),
        ("alarms", {*BUILT_IN, "alarms"}),
        ("kafka", {*ON_KAFKA}),
    ],
)
def test_each_profile_starts_its_services_and_no_others(profile, expected, monkeypatch):
    monkeypatch.delenv("COMPOSE_PROFILES", raising=False)
    monkeypatch.setenv("TIDEGATE_TRIAL", "test")
    chosen = ["--profile", profile] if profile else []
    config = run(require_peer("docker-compose"), "--file", COMPOSE_FILE, *chosen, "config", "--format=json")
    assert json.loads(config)["services"].keys() == expected


def test_the_kafka_nodes_have_the_tested_version_and_the_safe_settings():
    services = yaml.safe_load(COMPOSE_FILE.read_text())["services"]
    safe = {f"KAFKA_{name.upper().replace('.', '_')}": value for name, value in safe_settings(len(NODES)).items()}
    for node in map(services.get, NODES):
        assert f"<kafka.version>{node['image'].rpartition(':')[2]}<" in POM.read_text()
        assert safe.items() <= node["environment"].items()
        published, _, inside = node["ports"][0].rpartition(":")
        assert node["environment"]["KAFKA_ADVERTISED_LISTENERS"].endswith(f"HOST://{published}")
        assert node["environment"]["KAFKA_LISTENERS"].endswith(f"HOST://:{inside}")


@pytest.mark.long
@pytest.mark.peer("java")
@pytest.mark.timeout(DOWNLOAD_TIMEOUT_S + 300)
def test_an_event_travels_through_the_kafka_profile(tmp_path):
    """Each service runs in a network namespace, and its address takes the place of its host name."""
    kafka_jars()  # nothing can be downloaded inside the namespaces
    with Network(len(ON_KAFKA)) as network, network.inside(), ExitStack() as stack:
        places = {name: place for place, name in enumerate(ON_KAFKA, 1)}
        hosts = re.compile(rf"({'|'.join(ON_KAFKA)})(?=:\d)")
        text = hosts.sub(lambda name: network.hosts[places[name[0]]], COMPOSE_FILE.read_text())
        services = yaml.safe_load(text)["services"]
        for name in NODES:
            command = set_up_node(services[name]["environment"], tmp_path / name)
            stack.enter_context(Process([*network.wrapper(places[name]), *command], tmp_path / f"{name}.log"))
        for name in NODES:
            check = [*network.wrapper(places[name]), *services[name]["healthcheck"]["test"][1:]]
            wait_until(lambda: succeeds(check), RECOVERY_TIMEOUT_S, f"{name} is healthy")  # noqa: B023
        # The image's own settings file has these two.
        edge = {"TIDEGATE_EDGE_LISTEN": "0.0.0.0:1883", "TIDEGATE_EDGE_DATA_DIR": str(tmp_path / "edge")}
        for name in ("bridge-kafka", "edge-kafka"):
            part = TidegatePart(services[name]["command"], tmp_path, env=edge, wrapper=network.wrapper(places[name]))
            stack.enter_context(part).wait_ready()
        publish.single("sensors/boiler", "71.3", 1, hostname=network.hosts[places["edge-kafka"]], client_id="boiler")
        core = services["bridge-kafka"]["command"][-1]
        tail = [*TIDEGATE, "tail", "events", "--from=earliest", "--count=1", core]
        wait_until(lambda: succeeds([*TIDEGATE, "stream", "describe", "events", core]), RECOVERY_TIMEOUT_S, "a stream")
        assert "71.3" in run(*tail)
        assert run(*TIDEGATE, "cluster", "health", core).endswith("\nhealthy\n")
        assert "core_limit" not in (tmp_path / "bridge.log").read_text()


def succeeds(command):
    return subprocess.run(command, capture_output=True, check=False).returncode == 0


def set_up_node(variables, directory):
    """Run the program with which Apache's image writes a node's settings and formats its disk. Return its command."""
    for folder in ("default", "mounted", "final"):
        (directory / folder).mkdir(parents=True)
    for name in ("log4j2.yaml", "tools-log4j2.yaml"):
        (directory / "default" / name).write_text("Configuration: {Loggers: {Root: {level: WARN}}}\n")
    folders = [f"--{folder}-configs-dir={directory / folder}" for folder in ("default", "mounted", "final")]
    environment = os.environ | variables | {"KAFKA_LOG_DIRS": str(directory / "data")}
    run(*java_command("kafka.docker.KafkaDockerWrapper", "setup", *folders), env=environment)
    return java_command("kafka.Kafka", str(directory / "final" / "server.properties"))
