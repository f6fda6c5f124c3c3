"""What an operator has changed returns after a restore and after a rollback, with real services."""

import os
import re
import shlex
import shutil
import subprocess
import threading
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, HTTPServer

import pytest

from tests.e2e.servers import TWO_STREAMS, lose
from tests.support.gateway import Gateway
from tests.support.server import PATIENCE_S
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]

COMMAND = "sudo tidegate site sync --recover"


def start(server, *names):
    for name in names:
        subprocess.run([server.systemctl, "start", f"tidegate-{name}"], env=os.environ | server.env, check=True)


def test_the_changes_of_any_machine_are_in_force_as_soon_as_the_restored_core_serves(tmp_path):
    with Gateway(tmp_path) as gateway:
        gateway.install(TWO_STREAMS)
        server, laptop = gateway.server, gateway.machine("laptop")
        laptop.etc.mkdir(parents=True)
        shutil.copy(server.etc / "contexts.toml", laptop.etc)
        plant = gateway.machine("plant")
        plant.must(*plant.edge_join(server.token("plant")))
        plant.kill()
        server.must("command", "send", "plant", "valve", "open", "--id=c1", "--wait=0")
        for name in ("deleted", "shortened"):
            server.must("stream", "create", name)
        for topic in ("removed/#", "changed/#"):
            server.must("mapping", "set", topic, "--keep=a")
        server.must("server", "backup", tmp_path / "backups")

        with (server.etc / "core.toml").open("a") as file:
            file.write('topic_defaults = {"retention.ms" = "3600000", "segment.ms" = "7200000"}\n')
        server.must("stream", "delete", "deleted", "--yes")
        server.must("stream", "alter", "shortened", "--retention=10m", "--yes")
        server.must("group", "reset", "audit", "--stream=shortened", "--to=end", "--yes")
        server.must("mapping", "remove", "removed/#")
        laptop.must("command", "cancel", "c1")
        laptop.must("mapping", "set", "changed/#", "--keep=b")
        laptop.must("alarms", "mute", "plant", "--until=2h", "--force")
        laptop.must("site", "label", "plant", "region=south")
        server.must("server", "backup-changes")

        def state():
            listings = (("mapping", "list", "--toml"), ("alarms", "mutes", "--json"))
            return [server.must(*words).stdout for words in listings]

        before = state()
        lose(server)
        (booted := server.root / "run/systemd/system").rmdir()
        printed = server.must("server", "restore", tmp_path / "backups").stderr
        booted.mkdir()
        start(server, "core")
        assert state() == before
        assert any(b"south" in log.read_bytes() for log in server.root.glob("var/lib/*/core/tidegate.desired-0/*.log"))
        start(server, "bridge")
        server.must("site", "sync")
        wait_until(lambda: "cancelled" in server.must("command", "list").stdout, PATIENCE_S, "it stays cancelled")
        defaults = (server.etc / "core.toml").read_text()
        assert ("segment.ms" in defaults, "retention.ms" in defaults) == (True, False)
        commands = re.findall(r"(?m)^not repeated: .*`sudo tidegate (.*)`", printed)
        assert commands == [
            "group reset audit --to end --stream shortened",
            "core install",
            "stream delete deleted",
            "stream alter shortened --set retention.ms=600000",
        ]
        for command in commands[2:]:
            server.must(*shlex.split(command), "--yes")


@contextmanager
def webhook():
    messages = []

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self):
            messages.append(self.rfile.read(int(self.headers["Content-Length"])).decode())
            self.send_response(200)
            self.end_headers()

    with HTTPServer(("127.0.0.1", 0), Handler) as listener:
        threading.Thread(target=listener.serve_forever, daemon=True).start()
        try:
            yield f"json://127.0.0.1:{listener.server_port}/", messages
        finally:
            listener.shutdown()


@pytest.mark.long
@pytest.mark.parametrize("has_backup", [True, False], ids=["backup", "none"])
@pytest.mark.parametrize("folders", [("etc", "var"), ("var/lib/tidegate/core",)], ids=["server", "data"])
def test_a_closed_bridge_is_notified_with_the_one_command_that_opens_it(tmp_path, folders, has_backup):
    with Gateway(tmp_path) as gateway:
        gateway.install(TWO_STREAMS)
        url, messages = gateway.enter_context(webhook())
        server, plant = gateway.server, gateway.machine("plant")
        (server.home / "alarms.toml").write_text(f'status_after = "10s"\n[[notify]]\nurl = "{url}"\n')
        server.must("alarms", "install", "alarms.toml")
        server.must("reader", "add", "contractor", "--stream=events")
        server.token("stolen")
        if has_backup:
            server.must("server", "backup", tmp_path / "backups")
        server.kill()
        for name in folders:
            shutil.copytree(server.root / name, tmp_path / "snapshot" / name, symlinks=True)
        start(server, "core", "bridge")
        plant.must(*plant.edge_join(server.token("plant")))
        server.must("site", "revoke", "stolen")
        server.must("reader", "remove", "contractor")
        server.must("mapping", "set", "added/#", "--keep=a")
        server.must("bridge", "install", "--set=site_certificate_days=77")
        server.kill()
        for name in folders:
            shutil.rmtree(server.root / name)
            (tmp_path / "snapshot" / name).rename(server.root / name)
        start(server, "core", "bridge", "alarms")

        def about_bridge():
            return [one for one in messages if "refuses every site" in one]

        wait_until(about_bridge, PATIENCE_S, "the notification arrives")
        assert "rolled back" in about_bridge()[0]
        assert set(re.findall(r"`(.*?)`", about_bridge()[0])) == {COMMAND}
        for words in (["status"], ["doctor", "bridge"], ["doctor"]):
            assert COMMAND in server.run(*words).stdout, words
        printed = server.must(*COMMAND.split()[2:]).stderr
        if has_backup or "etc" not in folders:
            assert "revoked  stolen" in server.must("site", "list").stdout
            assert "contractor" not in server.must("reader", "list").stdout
            assert "added/#" in server.must("mapping", "list").stdout
            assert "= 77" in (server.etc / "bridge.toml").read_text()
        else:
            assert "repeat your changes" in printed
        wait_until(lambda: len(about_bridge()) > 1, PATIENCE_S, "the notification is cleared")
        wait_until(lambda: "1 of 1 online" in server.must("status").stdout, PATIENCE_S, "the site is back")
        assert COMMAND not in server.must("status").stdout
