"""The services of a gateway's containers, as plain processes. tests/containers/ runs them in real containers."""

import os
import signal
import subprocess
import time
from datetime import datetime
from itertools import pairwise
from pathlib import Path

import pytest

from tests.support.waiting import wait_until
from tidegate_admin.install.containers import requests
from tidegate_admin.install.containers.declared import Applied
from tidegate_admin.install.containers.jobs import is_backup_due
from tidegate_admin.install.server.layout import ServerLayout
from tidegate_admin.install.server.record import OuterPorts, ServerRecord
from tidegate_admin.recovery.backup.schedule import Schedule
from tidegate_devtools.local.processes import TIDEGATE
from tidegate_wire.errors import RefusedError


@pytest.fixture
def containers(tmp_path, monkeypatch):
    monkeypatch.setenv("TIDEGATE_CONTAINER", "compose")
    monkeypatch.setenv("TIDEGATE_ROOT", str(tmp_path))
    (found := requests.Containers(tmp_path)).folder.mkdir(parents=True)
    return found


@pytest.mark.slow
def test_a_service_restarts_in_its_own_process_and_exits_when_it_fails(containers, tmp_path):
    node, ready = ServerLayout(tmp_path).installation("core"), tmp_path / "ready.json"
    with subprocess.Popen([*TIDEGATE, "service", "core", f"--ready-file={ready}"]) as process:
        try:
            for address in ("127.0.0.1", "127.0.0.2"):
                node.install(node.settings_with({"listen": f"{address}:0"}, {}))
                node.start()
                assert node.confirm_work() == []
                assert address in ready.read_text()
                assert containers.state(node.unit.name).pid == process.pid
            node.stop()
            assert not containers.state(node.unit.name).pid
            wait_until(lambda: not ready.exists(), 60, "the stopped service is no longer healthy")
            node.config.write_text("lisen = 1")
            with pytest.raises(RefusedError, match=r"tidegate-core has exited: .*lisen"):
                node.start()
            assert process.wait(60) == 2
        finally:
            process.kill()


@pytest.mark.slow
def test_a_service_that_is_stopped_during_a_restart_exits(containers, tmp_path):
    node = ServerLayout(tmp_path).installation("core")
    with subprocess.Popen([*TIDEGATE, "service", "core", f"--ready-file={tmp_path}/ready.json"]) as process:
        try:
            node.install(node.settings_with({"listen": "127.0.0.1:0"}, {}))
            node.start()
            assert node.confirm_work() == []
            process.send_signal(signal.SIGSTOP)
            containers.files(node.unit.name).path("request").write_text("again")
            process.send_signal(signal.SIGTERM)
            process.send_signal(signal.SIGCONT)
            assert process.wait(60) == 0
        finally:
            process.kill()


@pytest.mark.slow
def test_a_waiting_service_stops_at_a_signal(containers, tmp_path):
    command = [*TIDEGATE, "service", "alarms", f"--ready-file={tmp_path}/ready.json"]
    with subprocess.Popen(command, stderr=subprocess.PIPE, text=True) as process:
        line = process.stderr.readline()
        process.send_signal(signal.SIGTERM)
    assert (line, process.returncode) == ("waiting until a command starts alarms\n", 0)


@pytest.mark.slow
def test_a_wrong_destination_ends_the_first_start_before_anything_is_installed(containers, tmp_path, monkeypatch):
    monkeypatch.setenv("TIDEGATE_SETUP_HOST", "localhost")
    monkeypatch.setenv("TIDEGATE_SETUP_NOTIFY", "http://127.0.0.1/alarms htp://s3cret@127.0.0.1")
    command = [*TIDEGATE, "service", "admin", f"--ready-file={tmp_path}/ready.json"]
    done = subprocess.run(command, capture_output=True, text=True, timeout=120, check=False)
    assert (done.returncode, ServerLayout(tmp_path).record.exists()) == (2, False)
    status = subprocess.run([*TIDEGATE, "status"], capture_output=True, text=True, check=False).stderr
    assert "last setup failed: URL 2 for alarms (--notify) can't be used" in status
    assert "s3cret" not in done.stderr + status


def test_a_service_without_a_container_is_not_reported_as_started(containers, monkeypatch):
    monkeypatch.setattr(requests, "_FIRST_SEEN_WITHIN_S", 0.2)
    with pytest.raises(RefusedError, match="no container has started tidegate-sink-mqtt") as raised:
        containers.start("tidegate-sink-mqtt.service")
    assert "`service sink-mqtt`" in raised.value.hint


def test_a_declared_value_is_applied_once_for_each_change(tmp_path):
    applied, secret = Applied(tmp_path / "setup.json"), tmp_path / "password"
    secret.write_text("first")
    values = {"dsn": "postgresql://me:hunter2@db", "dsn_password_file": str(secret), "table": "t"}
    assert applied.changes("sink", values) == values
    applied.save("sink", values)
    assert applied.changes("sink", values) == {}
    assert "hunter2" not in applied.file.read_text()
    secret.write_text("second")
    del values["table"]
    assert applied.changes("sink", values) == {"dsn_password_file": str(secret), "table": ""}


@pytest.mark.parametrize("zone", ["UTC", "CET-1CEST,M3.5.0,M10.5.0/3", "EST5EDT,M3.2.0,M11.1.0"])
def test_each_night_of_a_year_has_one_backup(zone):
    try:
        with pytest.MonkeyPatch.context() as patch:
            patch.setenv("TZ", zone)
            time.tzset()
            made = [first_s := 1_800_014_400]
            for now_s in range(first_s, first_s + 365 * 86_400, 1200):
                made += [now_s] if is_backup_due(1000 * made[-1], now_s) else []
            nights = [datetime.fromtimestamp(one) for one in made[1:]]  # noqa: DTZ006
    finally:
        time.tzset()
    assert len(nights) == 365
    assert {(later.date() - one.date()).days for one, later in pairwise(nights)} == {1}
    assert {one.hour for one in nights} <= {2, 3}


def test_a_backup_from_a_wrong_clock_does_not_end_the_backups():
    assert is_backup_due(1000 * 2_000_000_000, 1_800_000_000)


def test_the_nightly_backup_has_the_options_of_the_timer(tmp_path):
    schedule, folder = Schedule(tmp_path), Path('/back "ups"/100% $HOME\\x')
    assert schedule.arguments() == []
    schedule.install(schedule.service_text(folder, keep=3, with_ca_key=False))
    assert schedule.arguments() == ["server", "backup", os.fspath(folder), "--keep", "3", "--without-ca-key"]


def test_only_the_record_of_containers_has_a_key_that_earlier_versions_refuse(tmp_path):
    ServerRecord(["gw"], uses_kafka=False).write(file := tmp_path / "server.json")
    assert file.read_text() == '{"hosts": ["gw"], "uses_kafka": false}'
    (record := ServerRecord(["gw"], uses_kafka=False, outer_ports=OuterPorts(443, 2, 3))).write(file)
    assert ServerRecord.of_containers(file) == record
