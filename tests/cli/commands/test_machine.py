"""Tests a component on its machine: installation under a test root, systemd's watchdog, backup, and doctor."""

import json
import os
import socket
import subprocess
import sys

import pytest

from tests.cli.commands.tidegate import in_process, tidegate
from tests.observability.scrape import get
from tests.support.certificates import Authority, tls_options
from tests.support.peers import require_peer
from tests.support.ports import free_port
from tests.support.processes import Process, TidegatePart
from tidegate_admin.install.installation import Installation
from tidegate_admin.observe.doctor.running import Running, judge_card, judge_running
from tidegate_admin.trust.contexts.store import visible
from tidegate_core.settings import CoreSettings
from tidegate_wire.errors import RefusedError


def edge_words(directory):
    links = ["--listen", "127.0.0.1:0", "--uplink", f"mqtt://127.0.0.1:{free_port()}"]
    return ["edge", "--id", "plant-7", "--data-dir", str(directory / "data"), *links]


def failures(*words, env=None):
    findings = json.loads(tidegate("doctor", *words, "--json", env=env, timeout_s=90).stdout)["findings"]
    return [f"{one['check']}: {one['found']} -> {one['remedy']}" for one in findings if one["verdict"] == "failed"]


@pytest.mark.peer("systemd-analyze")
def test_upgrade_and_removal_keep_settings_and_data(tmp_path):
    root = ["--root", str(tmp_path)]
    config, unit = tmp_path / "etc/tidegate/core.toml", tmp_path / "etc/systemd/system/tidegate-core.service"
    wrong = tidegate("core", "install", *root, "--set", "lisen=x")
    assert (wrong.returncode, "did you mean listen" in wrong.stderr, config.exists()) == (2, True, False)
    assert tidegate("core", "install", *root, "--set", "listen=127.0.0.1:0").returncode == 0
    data = tmp_path / "var/lib/tidegate/core/mine"
    data.parent.mkdir(parents=True)
    data.write_text("events")

    identity = Authority(config.parent / "tls").identity("core-1")
    identity.key.parent.chmod(0o755)
    lines = [f'tls_{name} = "{getattr(identity, name)}" # mine\n' for name in ("certificate", "key", "authorities")]
    config.write_text(settings := config.read_text() + "".join(lines))
    (failure,) = failures("core", env={"TIDEGATE_ROOT": str(tmp_path)})
    assert f"may not read {identity.key}" in failure

    assert tidegate("core", "install", *root).returncode == 0
    assert f"LoadCredential=tls_key:{identity.key}\n" in unit.read_text()
    assert "Environment=TIDEGATE_CORE_TLS_KEY=%d/tls_key\n" in unit.read_text()
    assert failures("core", "--config", str(config)) == []
    verify = [require_peer("systemd-analyze"), "verify", "--man=no", str(unit)]
    assert subprocess.run(verify, capture_output=True, check=True).stderr == b""
    assert tidegate("core", "uninstall", *root).returncode == 0
    assert (unit.exists(), config.read_text(), data.read_text()) == (False, settings, "events")


def test_a_setting_of_several_lines_is_replaced_whole(tmp_path):
    installation = Installation("core", CoreSettings, tmp_path)
    installation.config.parent.mkdir(parents=True)
    installation.config.write_text('voters = [\n  "1@a:1", # old\n]\nnode_id = 1\ndata_dir = "/d" # mine\n')
    text = installation.settings_with({"voters": "2@127.0.0.1:9092", "node_id": "2"}, {})
    assert text == 'voters = "2@127.0.0.1:9092"\nnode_id = 2\ndata_dir = "/d" # mine\n'


def test_rules_and_dashboard_are_written_but_not_over_ones_own(tmp_path):
    assert len(tidegate("monitoring", str(tmp_path)).stdout.splitlines()) == 5
    assert "TidegateEdgeOffline" in (tmp_path / "alerts.yml").read_text()
    assert tidegate("monitoring", str(tmp_path)).returncode == 2


@pytest.mark.slow
def test_systemd_hears_that_a_part_is_ready_and_lives_and_its_certificate_is_watched(tmp_path):
    identity, metrics = Authority(tmp_path / "pki").identity("plant-7", age_days=27), f"127.0.0.1:{free_port()}"
    words = [*edge_words(tmp_path), *tls_options(identity), "--metrics-listen", metrics]
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as systemd:
        systemd.bind("")  # an abstract address that is free
        systemd.settimeout(60)
        environment = os.environ | {
            "NOTIFY_SOCKET": f"@{systemd.getsockname()[1:].decode()}",
            "WATCHDOG_USEC": "800000",
        }
        with Process([sys.executable, "-m", "tidegate", *words], tmp_path / "log", environment) as edge:
            while systemd.recv(100) != b"READY=1\nSTATUS=ready":
                pass
            assert [systemd.recv(100) for _ in range(3)].count(b"WATCHDOG=1") >= 2
            (sample,) = (line for line in get(metrics, "/metrics").body.splitlines() if b'name="plant-7"' in line)
            assert float(sample.split()[-1]) == identity.validity().ends.timestamp()
            edge.wait_for_log("certificate_ends_soon", 60)


@pytest.mark.peer("mosquitto_pub")
def test_a_backup_of_an_edge_that_runs_is_put_back_and_stays_that_edges(tmp_path):
    backup, data, other = (str(tmp_path / name) for name in ("backup.db", "data", "other"))
    with TidegatePart(edge_words(tmp_path), tmp_path) as edge:
        port = edge.wait_ready()["listen"].split(":")[1]
        publish = [require_peer("mosquitto_pub"), "-h", "127.0.0.1", "-p", port, "-q", "1", "-t", "a", "-m", "1"]
        subprocess.run([*publish, "--repeat", "3"], check=True, timeout=60)
        assert "3 events of plant-7" in tidegate("edge", "backup", backup, "--data-dir", data).stderr
        assert "another edge runs" in tidegate("edge", "restore", backup, "--data-dir", data, "--replace").stderr
    (tmp_path / "edge.toml").write_text(f'data_dir = "{other}"\n')
    assert "3 events of plant-7" in tidegate("edge", "restore", backup, "--config", str(tmp_path / "edge.toml")).stderr
    (failure,) = failures("edge", "--data-dir", other, "--listen", "127.0.0.1:0", env={"TIDEGATE_EDGE_ID": "plant-8"})
    assert "belongs to the edge 'plant-7'" in failure


def test_a_core_without_a_place_for_its_data_is_a_mistake_and_no_bug(tmp_path):
    (tmp_path / "file").touch()
    done = tidegate("core", "--listen", "127.0.0.1:0", "--data-dir", str(tmp_path / "file/core"))
    assert (done.returncode, "hint: " in done.stderr, "Errno" in done.stderr) == (2, True, False)


def test_what_only_a_running_edge_knows_is_told():
    details = {"twin_address": "10.0.1.8:4711", "uplink_trouble": "thrown out", "clock_offset_ms": -3_600_000}
    metrics = 'tidegate_restart_pending{installed="9"} 1.0\ntidegate_edge_disk_write_bytes_per_day 1.27e+11\n'
    running = Running(missing=[], details=details, metrics=metrics)
    found = {one.check: one.found for one in judge_running(running, component="edge", uplink_answers=True)}
    assert found.keys() == {"running edge", "running version", "id", "clock offset"}
    assert ("10.0.1.8" in found["id"], "is 60 minutes off" in found["clock offset"]) == (True, True)
    for asked, verdict in ((running, "warning"), (None, "ok")):
        (card,) = judge_card(asked, budget_gb_day=4, card_bytes=32 * 10**9)
        assert card.verdict.value == verdict


def test_import_prints_settings_and_names_what_it_leaves_out(tmp_path):
    (tmp_path / "mosquitto.conf").write_text("listener 1999 127.0.0.1\nallow_anonymous true\nwhatever 3\n")
    done = tidegate("edge", "import", "mosquitto.conf", cwd=tmp_path)
    assert (done.returncode, "127.0.0.1:1999" in done.stdout, "whatever" in done.stderr) == (0, True, True)


@pytest.mark.parametrize("command", ["edge", "server"])
def test_a_token_can_come_from_a_file_or_from_stdin(tmp_path, monkeypatch, command):
    received = []

    def refuse(*arguments, **_):
        received.extend(one for one in arguments if isinstance(one, str))
        raise RefusedError("enough")

    monkeypatch.setattr("tidegate_cli.commands.edge_join.join_site", refuse)
    monkeypatch.setattr("tidegate_admin.trust.server.token.ServerToken.parse", refuse)
    (file := tmp_path / "token").write_bytes(f"sudo tidegate {command} join abc.def\r\n".encode("utf-16"))
    join = (command, "join", "--root", str(tmp_path))
    assert in_process(*join, "--token-file", str(file)).exit_code == in_process(*join, "-", typed="abc.def\n").exit_code
    assert received == ["abc.def", "abc.def"]
    assert "stdin has 2 lines" in in_process(*join, "-", typed="a\nb\n").stderr
    assert in_process(*join).exit_code == in_process(*join, "a", "--token-file", str(file)).exit_code == 2


@pytest.mark.slow
def test_the_journal_gets_the_priority_of_each_line(tmp_path):
    with (tmp_path / "journal").open("w+") as journal:
        status = os.fstat(journal.fileno())
        environment = os.environ | {"JOURNAL_STREAM": f"{status.st_dev}:{status.st_ino}"}
        program = """if True:
            import logging, structlog
            from tidegate_cli.commands.failures import say
            from tidegate_runtime.observability.logs import LogSettings, configure_logs
            configure_logs(LogSettings(log_level="debug"))
            log = structlog.get_logger()
            log.debug("a"), log.info("b"), log.warning("c"), log.exception("d"), logging.critical("e")
            say("error: f"), say("g")"""
        subprocess.run([sys.executable, "-c", program], env=environment, stderr=journal, check=True)
        journal.seek(0)
        assert [line[:3] for line in journal] == ["<7>", "<6>", "<4>", "<3>", "<2>", "<3>", "<6>"]
    elsewhere = subprocess.run([sys.executable, "-c", program], env=environment, capture_output=True, check=True)
    assert b"<" not in elsewhere.stderr


def test_contexts_can_be_looked_up_without_a_home_folder(monkeypatch):
    for name in ("HOME", "XDG_STATE_HOME", "XDG_CONFIG_HOME", "TIDEGATE_DEV_DATA_DIR"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setattr("pwd.getpwuid", {}.__getitem__)
    assert visible().contexts == {}
