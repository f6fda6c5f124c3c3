"""An operator mutes an alarm, reads a site's log and restarts its edge in the real monitor, on an installed gateway."""

import json
import os
import sys

import pytest
from paho.mqtt import publish

from tests.e2e.terminal import Terminal
from tests.support.gateway import Gateway
from tests.support.server import PATIENCE_S
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.peer("tmux"), pytest.mark.timeout(900)]

RULES = 'status_after = "1h"\n[[alarm]]\nname = "too warm"\ntopic = "freezers/+"\nabove = -15\n'


def monitor(server, directory, *options):
    directory.mkdir()
    command = [sys.executable, "-m", "tidegate", "tui", "--write", "--screen=alarms", "--ascii", *options]
    return Terminal(command, directory, os.environ | server.env, columns=200)


def mute(terminal, until):
    terminal.wait_for_match(r"> .* too warm", "the alarm is selected", PATIENCE_S)
    terminal.press("m")
    terminal.wait_for("Mute freezers/1")
    terminal.press(until, "Enter")
    confirm(terminal, "Nobody will be notified of any alarm of freezers/1")


def confirm(terminal, question, answer=("plant-1", "Enter")):
    terminal.wait_for(question, PATIENCE_S)
    terminal.press(*answer)


def test_an_operator_mutes_unmutes_reads_a_log_and_restarts_with_the_rights_of_the_commands(tmp_path):
    def mutes():
        return [json.loads(line)["sensor"] for line in server.must("alarms", "mutes", "--json").stdout.splitlines()]

    def starts():
        return (plant.root / "tidegate-edge.log").read_text().count("edge.ready")

    with Gateway(tmp_path) as gateway:
        server = gateway.install().server
        (server.home / "alarms.toml").write_text(RULES)
        server.must("alarms", "install", "alarms.toml")
        plant = gateway.install_site("plant-1")
        (backups := server.root / "mnt/backup").mkdir(parents=True)
        server.must("server", "backup", backups)
        server.must("reader", "add", "viewer", "--stream=events")
        server.must("acl", "add", "viewer", "--role=monitor")
        publish.single("freezers/1", -3, 1, hostname="127.0.0.1", port=plant.ports["devices"], client_id="freezer")

        with monitor(server, tmp_path / "viewer", f"--client-properties={server.home}/viewer.properties") as terminal:
            mute(terminal, "2h")
            terminal.wait_for("Refused", PATIENCE_S)
            terminal.press("2")
            terminal.wait_for_match(r"> plant-1", "the site is selected")
            terminal.press("l")
            terminal.wait_for("--role commander", PATIENCE_S)
        assert mutes() == []

        with monitor(server, tmp_path / "operator") as terminal:
            change_sets = set(backups.rglob("later-files.*"))
            mute(terminal, "2h")
            terminal.wait_for("Muted freezers/1", PATIENCE_S)
            assert set(backups.rglob("later-files.*")) - change_sets, "the backup has it while the monitor runs"
            assert mutes() == ["freezers/1"]
            terminal.wait_for("muted: too warm", PATIENCE_S)
            terminal.press("u")
            confirm(terminal, "Every mute of freezers/1")
            terminal.wait_for("Ended the mute of freezers/1", PATIENCE_S)
            assert mutes() == []

            terminal.press("2")
            terminal.wait_for_match(r"> plant-1", "the site is selected")
            terminal.press("r")
            confirm(terminal, "The edge at plant-1 will restart", ["plant-2", "Enter"])
            terminal.wait_for("Nothing was changed")
            assert starts() == 1
            terminal.press("Escape")
            wait_until(lambda: "will restart" not in terminal.screen(), PATIENCE_S, "the dialog is closed")
            terminal.press("r")
            confirm(terminal, "The edge at plant-1 will restart")
            terminal.wait_for("The edge at plant-1 has restarted", PATIENCE_S)
            wait_until(lambda: starts() == 2, PATIENCE_S, "the edge has started again")
            terminal.press("l")
            terminal.wait_for_match(r'info +edge\.ready edge="plant-1"', "the log is shown", PATIENCE_S)
