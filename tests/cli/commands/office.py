"""A core with logins, and fixtures for the tests of `tidegate mapping`."""

import json
import shlex
from unittest.mock import patch

import pytest

from tests.cli.commands.tidegate import in_process
from tests.sdk.streams import Core
from tests.support.gateway import Gateway
from tests.support.markdown import manual, programs_of
from tests.support.ports import free_port
from tidegate import Login
from tidegate.reading import mapping_follower
from tidegate_admin.mappings import changes
from tidegate_wire.mappings import MAPPINGS_STREAM, READERS_STREAM

_REMOVAL = manual("data/mappings", "Remove a mapping")
_LATER = ("data/value-times", "data/field-meanings", "data/dated-mappings", "data/sensor-names", "data/mapping-files")
PAGE = "\n".join([manual("data/mappings").replace(_REMOVAL, ""), *map(manual, (*_LATER, "data/sensors")), _REMOVAL])
"""The pages on mappings, in the order in which their commands build on each other."""
PAYLOAD, METER, RADIO = programs_of(PAGE, "json")


class Office:
    """A core with an open listener for the operator, and one on which users log in."""

    def __init__(self, gateway, port):
        self.core, self.address = Core(f"127.0.0.1:{gateway.ports['core']}"), f"127.0.0.1:{port}"

    def run(self, line, *, typed="", answer=None, code=0):
        """With an `answer`, the command takes its input for a terminal."""
        with patch("typer.testing._NamedTextIOWrapper.isatty", lambda stream: bool(answer) and stream.mode == "r"):
            result = in_process(*shlex.split(line), "--core", self.core.address, typed=answer or typed)
        assert result.exit_code == code, result.output
        return result

    def produce(self, stream, value, key="plc", topic="plant/line-1/data"):
        producer = self.core.producer()
        headers = [("edge", b"plant-7"), ("topic", topic.encode())]
        producer.produce(stream, value, key, partition=0, headers=headers, timestamp=1_777_615_200_000)
        assert producer.flush(20) == 0

    def user(self, name):
        self.run(f"user add {name}", typed="secret\n")
        login = Login(protocol="SASL_PLAINTEXT", mechanism="SCRAM-SHA-512", username=name, password="secret")
        return {"core": self.address, "login": login}


@pytest.fixture(scope="module")
def running(tmp_path_factory):
    port = free_port()
    options = ["--listeners", f"office=sasl_plaintext://127.0.0.1:{port}", "--superusers", "admin"]
    with Gateway(tmp_path_factory.mktemp("core"), options={"core": options}) as gateway:
        gateway.start("core")
        office = Office(gateway, port)
        office.run("stream create events --partitions 1")
        office.produce("events", PAYLOAD)
        yield office


@pytest.fixture
def office(running, monkeypatch):
    for module in (mapping_follower, changes):
        monkeypatch.setattr(module, "NOTICED_S", 0.2)
    monkeypatch.setattr(mapping_follower, "_RETRY_S", 0.2)
    yield running
    for stream in running.core.producer().list_topics(timeout=10).topics:
        if stream.startswith((MAPPINGS_STREAM, READERS_STREAM)):
            running.core.delete(stream)
    for name in {acl["principal"] for acl in json.loads(running.run("acl list --json").stdout)["acls"]}:
        running.run(f"acl remove {shlex.quote(name)} --all")
