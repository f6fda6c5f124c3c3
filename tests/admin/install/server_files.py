"""A server's files without running services, for the tests of backups."""

import time

import pytest

from tests.support.server import Machine
from tidegate_admin.install.server import install
from tidegate_admin.recovery.backup.report import backup_report
from tidegate_admin.trust.contexts.store import ContextFile


@pytest.fixture
def server(tmp_path, monkeypatch):
    """A gateway on Kafka, so that it has no core's data."""
    monkeypatch.setattr(install, "check_kafka", lambda _: None)
    server = Machine(tmp_path / "old", systemd=False)
    (server.home / "kafka.properties").write_text("bootstrap.servers=127.0.0.1:1\n")
    server.must(*server.server_install("--client-properties", "kafka.properties", core=False))
    server.token("plant-1", "--label", "region=north")
    return server


@pytest.fixture
def folder(tmp_path):
    return tmp_path / "backups"


@pytest.fixture
def new(tmp_path):
    return Machine(tmp_path / "new", systemd=False)


def contents(folder):
    return {path: path.read_bytes() for path in folder.rglob("*") if path.is_file()}


def alerts(server, monkeypatch, after_ms=0):
    monkeypatch.setenv("TIDEGATE_ROOT", str(server.root))
    report = backup_report(ContextFile.of_machine().read().contexts["localhost"])
    return [alert.kind for alert in report.alerts(round(time.time() * 1000) + after_ms)]
