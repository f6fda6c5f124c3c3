"""`alarms install` and `alarms try` with rules about words that lack `normal` or `off`."""

import re

import pytest
from paho.mqtt import publish

from tests.alarms.receivers import webhook
from tests.support.gateway import Gateway
from tests.support.ports import free_port
from tests.support.processes import TidegatePart
from tests.support.server import Machine
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]

DRAIN = '[[alarm]]\nname = "drain"\ntopic = "drains/+"\nstate = "wet"\n'
PUMP = '[[alarm]]\nname = "pump"\ntopic = "pumps/+"\nfield = "flow"\nbelow = 1\n'
PUMP += '[alarm.while]\nfield = "state"\nstate = "RUN"\n'
DOOR = '[[alarm]]\nname = "door"\ntopic = "doors/+"\nstate = "open"\n'


@pytest.fixture
def machine(tmp_path):
    return Machine(tmp_path / "server", systemd=False)


def install(machine, text, core):
    (machine.home / "mine.toml").write_text(f'core = "{core}"\n{text}')
    return machine.run("alarms", "install", "mine.toml")


def test_the_refusal_has_the_stored_words_and_the_lines_that_complete_the_rules(machine, tmp_path):
    with Gateway(tmp_path) as gateway:
        gateway.start("core", "bridge", "edge")
        early = install(machine, DRAIN, core := gateway.address("core"))
        assert (early.returncode, "Could not read any words: no stored event" in early.stderr) == (2, True), (
            early.stderr
        )

        messages = [("drains/1", word, 1) for word in ("dry", "dry", "wet", "E01", "unavailable")]
        messages += [("pumps/1", f'{{"flow": 5, "state": "{word}"}}', 1) for word in ("RUN", "STOP")]
        publish.multiple(messages, "127.0.0.1", gateway.ports["edge"])
        wait_until(lambda: len(gateway.read("events")) == len(messages), 60, "the events are stored")
        refused = install(machine, DRAIN + PUMP, core)
        assert (refused.returncode, machine.installed()) == (2, {}), refused.stderr
        tried = machine.run("alarms", "try", "--config", "mine.toml")
        for done in (refused, tried):
            assert "Besides wet, it has seen 'dry' (2), 'E01' (1)." in done.stderr
            assert re.findall(r"Add `(.*?)`", done.stderr) == ['normal = ["dry"]', 'off = ["STOP"]']

        completed = install(machine, f'{DRAIN}normal = ["dry"]\n{PUMP}off = ["STOP"]\n', core)
        assert (completed.returncode, "lacks" in completed.stderr) == (0, False), completed.stderr


def test_only_a_new_or_changed_rule_is_refused_also_without_a_core(machine):
    core, config = f"127.0.0.1:{free_port()}", machine.etc / "alarms.toml"
    assert install(machine, DOOR, core).returncode == 0
    config.write_text(config.read_text() + DRAIN)  # as an earlier version has installed it
    for kept in (machine.run("alarms", "install"), install(machine, DRAIN + DOOR.replace("doors", "gates"), core)):
        assert (kept.returncode, "warning: The rule 'drain' lacks `normal`" in kept.stderr) == (0, True), kept.stderr

    before = machine.installed()
    refused = install(machine, f'{DRAIN}for = "1m"\n', core)
    assert (refused.returncode, machine.installed()) == (2, before)
    assert re.search(f"Could not read any words: .*{core}", refused.stderr), refused.stderr


def test_a_service_that_is_started_by_hand_notifies_of_each_return_and_reports_the_rule(machine, tmp_path):
    def send(*words):
        publish.multiple([("drains/1", word, 1) for word in words], "127.0.0.1", gateway.ports["edge"])

    def sent(rule):
        return [one for one in hook.records() if one["rule"] == rule]

    with Gateway(tmp_path) as gateway, webhook() as hook:
        gateway.start("core", "bridge", "edge")
        core, file = gateway.address("core"), machine.home / "mine.toml"
        file.write_text(f'core = "{core}"\nstatus_after = "2s"\n{DRAIN}[[notify]]\nurl = "{hook.url}"\n')
        with TidegatePart(["alarms", "--config", str(file)], tmp_path, name="alarms") as service:
            service.wait_ready()
            send("dry", "wet")
            wait_until(lambda: sent("drain") and sent("status"), 90, "the alarm and the notice")
            send("E01", "wet")
            wait_until(lambda: len(sent("drain")) == 3, 90, "the second alarm")
            first, second, closing = sorted(sent("drain"), key=lambda one: one["state"] == "cleared")
            assert (second["id"] != first["id"] == closing["id"], closing["ended_ms"]) == (True, None)
            assert "alarm (the rule lacks normal)" in machine.must("alarms", "sensors", "--core", core).stdout
            wait_until(lambda: "'dry', 'E01'" in machine.run("status", "--core", core).stdout, 90, "the status")
            assert [one["field"] for one in sent("status") if "drain" in one["field"]] == ["rule:drain is incomplete"]
