"""Follows the pages on commands and on the ESP32, with their examples, on one secured gateway."""

import os
import shlex
import shutil
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest

from tests.e2e.valve import TIMEOUT_S
from tests.support.examples import EXAMPLES, example
from tests.support.machines import steps_of
from tests.support.markdown import manual, programs_of, section_of
from tests.support.peers import require_peer
from tests.support.ports import free_port
from tests.support.processes import Process
from tests.support.server import Machine
from tidegate_edge.settings import EdgeSettings

pytestmark = pytest.mark.slow

SETPOINT = manual("sites/commands", "Send a setpoint")
PAGE = manual("sites/commands").replace(SETPOINT, "") + manual("sites/command-programs")


@pytest.fixture(scope="module")
def gateway(tmp_path_factory):
    folder = tmp_path_factory.mktemp("gateway")
    with Machine(folder / "server") as server, Machine(folder / "plant-7") as plant:
        (server.home / "examples").symlink_to(EXAMPLES)
        server.must(*server.server_install())
        plant.ports["tls"] = free_port()
        tls = f"--set=tls_listen=127.0.0.1:{plant.ports['tls']}", "--set=tls_require_certificate=false"
        # The ESP32's account must not lock out the other test's valves.
        plant.must(*plant.edge_join(server.token("plant-7", "--host", "127.0.0.1")), *tls, "--set=allow_anonymous=true")
        yield server, plant


def test_the_page_on_commands_works_as_printed(gateway, tmp_path):
    def run(*command):
        return subprocess.check_output(command, cwd=server.home, text=True, timeout=TIMEOUT_S)

    require_peer("kcat")
    require_peer("mosquitto_sub")
    server, plant = gateway
    port, answers = str(plant.ports["devices"]), section_of(PAGE, "Get an answer from the device")
    subscribe, valve, with_python, with_kcat = programs_of(PAGE, "sh")
    with Process([*shlex.split(subscribe), "-p", port], tmp_path / "valve-3.log") as device:
        server.follow(PAGE.replace(answers, ""))
        assert [run(sys.executable, *with_python.split()[1:])] == programs_of(PAGE, "text")
        run("sh", "-ec", with_kcat)
        assert "order-17 - plant-7 valve-3 flush" in server.must("command", "list").stdout
        device.wait_for_log("flush\n", TIMEOUT_S)
        assert device.output() == '{"open": true}\n{"open":false}\nreport\nflush\n'
    _, program, host, _ = valve.split()
    with Process([sys.executable, str(server.home / program), host, port], tmp_path / "valve-4.log"):
        server.follow(answers)
    send = ("command", "send", "plant-7", "valve-3", "open")
    refused, pending = server.run(*send, "--topic", "other"), server.run(*send, "--wait", "0.1")
    assert (refused.returncode, "refused: no rule" in refused.stdout) == (4, True)
    assert (pending.returncode, pending.stdout) == (3, "")


def test_a_setpoint_is_refused_until_the_site_has_the_pages_rule(gateway):
    require_peer("mosquitto_sub")
    server, plant = gateway
    (rule,), (typed,) = programs_of(SETPOINT, "toml"), programs_of(SETPOINT, "console")
    restart, send = steps_of(typed)
    refused = server.run(*shlex.split(send.command)[2:])
    assert (refused.returncode, "refused: no rule" in refused.stdout) == (4, True)
    with (plant.etc / "edge.toml").open("a", encoding="utf-8") as settings:
        settings.write(rule)
    plant.must(*shlex.split(restart.command)[2:])
    assert server.must(*shlex.split(send.command)[2:]).stdout.splitlines() == list(send.quoted)
    later = ["mosquitto_sub", "-h", "127.0.0.1", "-p", str(plant.ports["devices"]), "-C", "1", "-t", "heating/setpoint"]
    assert subprocess.check_output(later, text=True, timeout=TIMEOUT_S) == "21.5\n"
    server.must("site", "logs", "plant-7")  # the rule still admits commands to the edge itself


def test_the_rules_for_channels_are_valid_and_keep_the_default_rule(tmp_path):
    rules = tomllib.loads(example("commands/channels.toml").read_text("utf-8"))
    settings = EdgeSettings(id="e", uplink="mqtt://127.0.0.1:1", data_dir=tmp_path, **rules)
    assert settings.commands[:1] == EdgeSettings.model_fields["commands"].default


@pytest.mark.peer("micropython")
def test_the_esp32_publishes_with_tls_and_a_password(gateway, tmp_path):
    server, plant = gateway
    add = [sys.executable, "-m", "tidegate", "device", "add", "plant-7/pump", "--password-stdin"]
    subprocess.run(add, input=b"wet and cold\n", env=os.environ | server.env, check=True, timeout=TIMEOUT_S)
    shutil.copy(server.etc / "pki/site-authority.crt", tmp_path)
    shutil.copytree(Path(__file__).parent / "micropython/umqtt", tmp_path / "umqtt")
    program = example("esp32/publish.py").read_text("utf-8")
    program = program.replace("10.0.1.2", "127.0.0.1").replace("8883", str(plant.ports["tls"]))
    assert 'HOST = "127.0.0.1"' in program
    command = [require_peer("micropython"), "-c", program]
    printed = subprocess.check_output(command, cwd=tmp_path, text=True, timeout=TIMEOUT_S)
    assert [printed] == programs_of(manual("sites/esp32"), "text")
    # The other event is the one with which `edge join` has tested the uplink.
    assert "pump sensors/pump" in server.must("tail", "events", "--from", "earliest", "--count", "2").stdout
